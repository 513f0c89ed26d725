"""Builds an aged cluster through the HTTP API, and keeps a record of what it has written."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import NamedTuple

from jepsen_lite.cluster import REGION, Cluster
from jepsen_lite.waiting import until
from tests.support.sample_writes import issuer

LARGE = "large"
"""A service that has more instances than any page, none of them available."""
DAY_MS = 86_400_000
BY = {"by": "ann", "reason": "a test"}
FAR_MACHINE = {"ip": "10.99.0.1", "region_id": "far"}
"""The oldest pull-out. Its machine has no instances, and is not in the default region."""


class Scale(NamedTuple):
    members: int
    services: int
    instances: int
    keys: int
    value_bytes: int
    rules: int
    tokens: int
    rows: int = 1_050
    """Of each other kind: pull-outs, checks, locks, primaries, failover policies, teams and lost services."""
    tail: int = 4_300
    """Log entries after the last snapshot."""

    @property
    def team_names(self):
        return 3 * self.rows

    @property
    def key_bytes(self):
        return self.keys * self.value_bytes

    @property
    def log_bytes(self):
        """A lower bound: the keys, and then as much again or 16 MiB, so that a snapshot follows them."""
        return self.key_bytes + max(self.key_bytes, 16 * 2**20)

    @property
    def operation_rows(self):
        """A lower bound: a rule with three groups logs itself, and each group and its weight."""
        return self.rows + 7 * self.rules


REDUCED = Scale(members=1, services=2_100, instances=10_500, keys=10_500, value_bytes=120, rules=1_010, tokens=520)
REAL = Scale(members=3, services=5_000, instances=50_000, keys=40_000, value_bytes=1_000, rules=3_000, tokens=2_000)


@dataclass
class Record:
    """What the cluster must contain."""

    instances: dict = field(default_factory=dict)
    """The address of each (service, instance)."""
    permanent: set = field(default_factory=set)
    unhealthy: set = field(default_factory=set)
    checked: set = field(default_factory=set)
    keys: dict = field(default_factory=dict)
    key_writes: int = 0
    tokens: set = field(default_factory=set)
    teams: dict = field(default_factory=dict)
    """The one service that each team owns."""
    pulled_out: set = field(default_factory=set)
    """Addresses of machines."""
    ruled: set = field(default_factory=set)
    primaries: set = field(default_factory=set)
    policies: set = field(default_factory=set)
    locks: set = field(default_factory=set)
    lost: set = field(default_factory=set)
    members: list = field(default_factory=list)

    @property
    def services(self):
        return {service for service, _ in self.instances}


def batches(items, size):
    items = list(items)
    return [items[start : start + size] for start in range(0, len(items), size)]


def address_of(number):
    return f"10.1.{number // 250}.{number % 250 + 1}"


class Builder:
    def __init__(self, http, scale, data_dir):
        self._http, self._scale, self._data_dir = http, scale, data_dir
        self.record = Record(members=[f"n{number + 1}" for number in range(scale.members)])

    def post(self, path, **body):
        response = self._http.post(f"/api/{path}", json=body)
        assert response.is_success, response.text
        assert response.json().get("response_status", {}).get("status", "success") == "success", response.text
        return response.json()

    def post_all(self, path, bodies):
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda body: self.post(path, **body), bodies))

    def build(self):
        self._instances()
        self._traffic()
        self._coordination()
        self._access()
        self._losses()
        snapshots = self._force_snapshot()
        self._tail()
        assert self._snapshots() == snapshots, "the tail must stay in the log"
        return self.record

    def _register(self, rows, **fields):
        for batch in batches(rows, 500):
            instances = [
                {"region_id": REGION, "service_id": service, "instance_id": name, "url": f"http://{ip}:80/", "ip": ip}
                | {"zone_id": "z1", "port": 80, "status": "up", "group_id": "a", **fields}
                for service, name, ip in batch
            ]
            self.post("registry/register", instances=instances)

    def _add(self, rows, *kinds, **fields):
        self._register(rows, **fields)
        for service, name, ip in rows:
            self.record.instances[service, name] = ip
            for kind in kinds:
                kind.add((service, name))

    def _instances(self):
        scale, record = self._scale, self.record
        machines = scale.instances // 5
        rows = [(f"s{n % scale.services}", f"i{n}", address_of(n % machines)) for n in range(scale.instances)]
        self._add(rows, lease_ttl_ms=DAY_MS)
        down = [(f"s{n}", "down", address_of(n)) for n in range(scale.rows)]
        self._add(down, record.permanent, record.unhealthy, permanent=True, status="down")
        starting = [(LARGE, f"i{n}", address_of(n % 5)) for n in range(2 * scale.rows)]
        checks = [{"type": "ttl", "ttl_ms": DAY_MS}]
        self._add(starting, record.permanent, record.unhealthy, record.checked, permanent=True, checks=checks)

    def _pull_out(self, *machines):
        self.post_all("pull-out", [{"machine": machine, "strict": False, **BY} for machine in machines])
        self.record.pulled_out.update(machine["ip"] for machine in machines)

    def _traffic(self):
        scale, record = self._scale, self.record
        self._pull_out(FAR_MACHINE)
        drained = [(f"drained{n}", "a", f"10.2.{n // 250}.{n % 250}") for n in range(scale.rows)]
        self._add(drained, lease_ttl_ms=DAY_MS)
        self._pull_out(*({"ip": ip} for _, _, ip in drained))
        self._register([("retired", "a", "10.3.0.1")], lease_ttl_ms=DAY_MS)
        record.ruled = {f"s{n}" for n in range(scale.rules)}
        groups = [{"group_id": name, "zone_id": "z1", "weight": 1} for name in "abc"]
        rule = {"rule": "colors", "groups": groups, "force": True, **BY}  # only the first group has instances
        rules = [{"service_id": each, **rule} for each in (*record.ruled, "retired")]
        self.post_all("rules/set", rules)
        self.post("rules/delete", service_id="retired", rule="colors", **BY)
        retired = {"region_id": REGION, "service_id": "retired", "instance_id": "a"}
        self.post("registry/unregister", instance_keys=[retired])
        self._import_region()
        record.policies = {f"s{n}" for n in range(scale.rows)}
        self.post_all("failover", [{"service_id": each, "regions": ["eu"], **BY} for each in record.policies])

    def _import_region(self):
        """Import the empty region ``eu``, which failover policies can then name. It is gone afterwards."""
        with Cluster(self._data_dir.with_name("eu"), size=1, arguments=["--region=eu"]) as exporter:
            created = json.loads(exporter.manage("/api/regions/export", {"name": REGION, "all": True}))
            invitation = {name: created[name] for name in ("region", "urls", "token")}
            until(lambda: self._http.post("/api/regions/import", json=invitation).is_success, "eu is imported")

    def put(self, keys):
        operations = [{"op": "put", "key": key, "value": base64.b64encode(value).decode()} for key, value in keys]
        self.post("keys/transaction", operations=operations)
        self.record.keys.update(keys)
        self.record.key_writes += len(keys)

    def _coordination(self):
        scale, record = self._scale, self.record
        keys = [(f"config/{n % 7}/{n}", f"{n} ".encode().ljust(scale.value_bytes, b"v")) for n in range(scale.keys)]
        for batch in batches(keys, 128):
            self.put(batch)
        record.primaries = {f"s{n}" for n in range(scale.rows)}
        self.post_all("primaries/enable", [{"service_id": each} for each in record.primaries])
        sessions = [self.post("sessions/create", ttl_ms=DAY_MS)["session"]["id"] for _ in range(2)]
        record.locks = {f"jobs/{n}" for n in range(scale.rows)}
        self.post_all("locks/acquire", [{"name": f"jobs/{n}", "session": sessions[n % 2]} for n in range(scale.rows)])

    def _access(self):
        self.record.tokens = {f"t{n}" for n in range(self._scale.tokens)}
        self.post_all("tokens/create", [{"id": name, "right": "read"} for name in self.record.tokens])
        self.post("issuers/add", **issuer("corp"))
        self.record.teams = {f"team{n}": f"s{n}" for n in range(self._scale.rows)}
        teams = [
            {"name": name, "services": [f"{name}-"], "exact_services": [service], "keys": [f"{name}/"], "share": "50%"}
            for name, service in self.record.teams.items()
        ]
        while self.post("apply", set="teams", objects={"teams": teams}, by="ann")["result"]["more"]:
            pass

    def _losses(self):
        self.record.lost = {f"gone{n}" for n in range(self._scale.rows)}
        self._register([(service, "a", "10.3.0.1") for service in self.record.lost], lease_ttl_ms=1_000)
        until(lambda: not self._http.get("/api/services?text=gone").json()["services"], "the leases expire")

    def _snapshots(self):
        return {path.name for path in self._data_dir.glob("snapshot-*.bin")}

    def _force_snapshot(self):
        """Fill the log with registrations whose condition fails, until a snapshot has begun after the last write."""
        instance = {"region_id": REGION, "service_id": "pad", "url": "http://10.3.0.1/", "expected_revision": 1}
        padding = [{**instance, "instance_id": str(n), "metadata": {"pad": "x" * 60_000}} for n in range(10)]
        last_index = self._http.get("/api/status/report").json()["applied_index"]

        def is_covered():
            if any(int(name.removesuffix(".bin").split("-")[1]) > last_index for name in self._snapshots()):
                return True
            self._http.post("/api/registry/register", json={"instances": padding})
            return False

        until(is_covered, "a snapshot", 600)
        until(lambda: len(self._snapshots()) == 1, "the earlier snapshot is deleted")
        return self._snapshots()

    def _tail(self):
        """One log entry for each write. The last ones are of the kinds whose loss does the most harm."""
        for number in range(self._scale.tail):
            self.put([(f"tail/{number}", b"%d" % number)])
        self.post("tokens/delete", id="t0")
        self.record.tokens.remove("t0")
        self._pull_out({"ip": "10.99.0.2"})
        self._add([("latest", "a", "10.4.0.1")], self.record.permanent, permanent=True)
