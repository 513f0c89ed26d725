"""``artemis bridge consul`` between the real Consul, with default deny, and a node. Most tests share one bridge."""

import base64
import contextlib
import os
import subprocess

import httpx
import pytest

from artemis.client import ArtemisClient, Instance, RetryPolicy
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.support import old_servers
from tests.support.migration import Procedure

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

KEYS = "Keys"
QUICK = ("--interval=0.2",)
PASSING = {"TTL": "1h", "Status": "passing"}


class Sides:
    """Both registries, through Consul's API, and Artemis also through its own."""

    def __init__(self, consul, new, client, procedure):
        self.consul, self.old, self.new, self.client, self.procedure = consul, consul.http, new, client, procedure

    def pass_through(self):
        """Wait until the bridge has made whole passes in both directions."""
        for side, other in ((self.old, self.new), (self.new, self.old)):
            put(side, "agent/service/register", Name="marker", Port=1)
            until(lambda other=other: len(health(other, "marker")), equals=1)
            put(side, "agent/service/deregister/marker")
            until(lambda other=other: health(other, "marker"), equals=[])


@contextlib.contextmanager
def both_sides(directory, rules=old_servers.BRIDGE_RULES):
    with (
        old_servers.consul(directory, persistent=False, admin_token=old_servers.ADMIN_TOKEN).running() as consul,
        Cluster(directory / "artemis", size=1, arguments=("--consul", "--no-rate-limiting")) as cluster,
        httpx.Client(base_url=(url := cluster.addresses["n1"].url), timeout=60, trust_env=False) as new,
        ArtemisClient([url], default_ttl_ms=600_000, policy=RetryPolicy(budget_s=60, read_timeout_s=30)) as client,
    ):
        sides = Sides(consul, new, client, Procedure("consul", consul.port, url, directory))
        token_flag, sides.policy = old_servers.create_bridge_token(consul, directory, rules)
        sides.procedure.credentials = [token_flag]
        yield sides


@pytest.fixture(scope="module")
def sides(tmp_path_factory):
    with both_sides(tmp_path_factory.mktemp("bridge")) as both, both.procedure.bridge(KEYS, *QUICK) as both.bridge:
        yield both


def put(http, path, **body):
    return http.put(f"/v1/{path}", json=body).raise_for_status()


def health(http, service, query=""):
    return http.get(f"/v1/health/service/{service}{query}").raise_for_status().json()


def passing(http, service):
    rows = health(http, service, "?passing")
    return sorted(row["Service"]["Address"] or row["Node"]["Address"] for row in rows)


def as_registered(http, service):
    """What a client can rely on. Consul's versions differ in the other fields."""
    names = ("ID", "Service", "Tags", "Address", "Port", "Meta", "Weights", "EnableTagOverride", "TaggedAddresses")
    return [{name: row["Service"].get(name) for name in names} for row in health(http, service)]


def directions(sides, direction):
    return (sides.old, sides.new) if direction == "in" else (sides.new, sides.old)


@pytest.mark.parametrize("direction", ["in", "out"])
def test_a_service_keeps_its_form_and_follows_its_health(sides, direction):
    (source, target), name = directions(sides, direction), f"form-{direction}"
    service = {
        "ID": f"{name}-1",
        "Name": name,
        "Tags": ["b", "a,c", "version=2"],
        "Address": "198.18.0.1",
        "Port": 8080,
        "Meta": {"team": "ü"},
        "Weights": {"Passing": 7, "Warning": 3},
        "TaggedAddresses": {"wan": {"Address": "198.18.9.9", "Port": 80}},
    }
    put(source, "agent/service/register", **service, Check=PASSING)
    until(lambda: as_registered(target, name), equals=as_registered(source, name))
    assert passing(target, name) == ["198.18.0.1"]

    def statuses():
        return {check["Status"] for row in health(target, name) for check in row["Checks"]} - {"passing"}

    for call, expected in (
        (f"agent/check/fail/service:{name}-1", {"critical"}),
        (f"agent/check/warn/service:{name}-1", {"warning"}),
        (f"agent/check/fail/service:{name}-1", {"critical"}),
        (f"agent/check/pass/service:{name}-1", set()),
        (f"agent/service/maintenance/{name}-1?enable=true", {"critical"}),
        (f"agent/service/maintenance/{name}-1?enable=false", set()),
    ):
        put(source, call)
        until(statuses, equals=expected)
        assert [each.status for each in sides.client.lookup(name).instances].count("up") == ("critical" not in expected)

    put(source, "agent/service/register", **service | {"Meta": {"team": "other"}}, Check=PASSING)
    until(lambda: [each["Meta"] for each in as_registered(target, name)], equals=[{"team": "other"}])
    put(source, f"agent/service/deregister/{name}-1")
    until(lambda: health(target, name), equals=[])
    sides.pass_through()
    assert health(source, name) == []
    assert not [node for node in sides.old.get("/v1/catalog/nodes").json() if name in node["Node"]]


def test_a_failing_node_takes_its_copies_out_of_traffic(sides):
    node = {"Node": "failing", "Address": "198.18.1.1"}
    put(sides.old, "catalog/register", **node, Service={"Service": "on-node", "Port": 80})
    until(lambda: passing(sides.new, "on-node"), equals=["198.18.1.1"])
    put(sides.old, "catalog/register", **node, Check={"Name": "disk", "Status": "critical"})
    until(lambda: passing(sides.new, "on-node"), equals=[])
    put(sides.old, "catalog/register", **node | {"Address": "198.18.1.2"}, Check={"Name": "disk", "Status": "passing"})
    until(lambda: passing(sides.new, "on-node"), equals=["198.18.1.2"])
    assert [each.instance_id for each in sides.client.lookup("on-node").instances] == ["on-node"]


def test_replicas_with_the_same_id_move_one_by_one(sides):
    addresses = ["198.18.2.1", "198.18.2.2", "198.18.2.3"]
    for address in addresses:
        put(
            sides.old, "catalog/register", Node=f"vm-{address}", Address=address, Service={"Service": "web", "Port": 80}
        )
    until(lambda: passing(sides.new, "web"), equals=addresses)
    for number, address in enumerate(addresses, 2):
        transport = httpx.HTTPTransport(local_address=f"127.0.0.{number}")
        with httpx.Client(base_url=sides.new.base_url, transport=transport, timeout=60) as host:
            put(host, "agent/service/register", Name="web", Address=address, Port=80, Check=PASSING)
        assert passing(sides.new, "web") == addresses
        put(sides.old, "catalog/deregister", Node=f"vm-{address}")
        sides.pass_through()
        until(lambda: passing(sides.old, "web"), equals=addresses)
        assert passing(sides.new, "web") == addresses
    assert all(row["Node"]["Node"].startswith("artemis-") for row in health(sides.old, "web"))


def test_an_application_that_replaces_its_copy_inherits_none_of_its_checks(sides):
    """Both nodes are named n1, so the copy looks like an earlier registration of the same host."""
    put(sides.old, "agent/service/register", Name="heir", Port=80, Check={"CheckID": "old", "TTL": "1h"})
    until(lambda: len(health(sides.new, "heir")), equals=1)
    put(sides.new, "agent/service/register", Name="heir", Port=80, Check=PASSING)
    sides.pass_through()
    assert passing(sides.new, "heir") == ["127.0.0.1"]
    assert len(health(sides.new, "heir")) == 1


def test_a_service_moves_with_the_file_of_its_agent(sides, tmp_path):
    file = tmp_path / "db.hcl"
    file.write_text('service { name = "static" port = 5432 check { ttl = "1h" status = "passing" } }')

    def run(http, verb):
        command = ["consul", "services", verb, f"-http-addr={http.base_url}", f"-token={old_servers.ADMIN_TOKEN}", file]
        subprocess.run(command, check=True, capture_output=True, timeout=60, env={"PATH": os.environ["PATH"]})

    run(sides.old, "register")
    until(lambda: passing(sides.new, "static"), equals=["127.0.0.1"])
    run(sides.new, "register")
    run(sides.old, "deregister")
    sides.pass_through()
    until(lambda: [row["Node"]["Node"][:8] for row in health(sides.old, "static")], equals=["artemis-"])
    assert passing(sides.new, "static") == passing(sides.old, "static") == ["127.0.0.1"]


def test_instances_of_other_protocols_arrive_and_a_bad_one_is_named(sides):
    metadata = {"management.port": "9090", "team": "a"}
    instances = [
        Instance(service_id="native", instance_id="same", url="https://198.18.3.1/", metadata=metadata),
        Instance(service_id="native-2", instance_id="same", url="http://198.18.3.1:81/"),
        Instance(service_id="native", instance_id="nowhere", url="urn:nowhere"),
        Instance(service_id="consul", instance_id="impostor", url="http://198.18.3.2/"),
    ]
    sides.client.register_all([each.replace(status="up") for each in instances], shared=True)
    until(lambda: passing(sides.old, "native") + passing(sides.old, "native-2"), equals=["198.18.3.1"] * 2)
    (service,) = as_registered(sides.old, "native")
    assert (service["Port"], service["Meta"]) == (443, {"secure": "true", "team": "a"})
    assert "management.port=9090" in service["Tags"]
    until(lambda: all(name in sides.bridge.get("/readyz").text for name in ("nowhere", "impostor")), "both are named")
    assert sides.bridge.is_ready()


@pytest.mark.parametrize("name", ["a/b", "a//b", "..", "sp ace?#%", "Upper"])
def test_an_odd_service_name_stops_nothing(sides, name):
    put(sides.old, "catalog/register", Node="odd", Address="198.18.4.1", Service={"Service": name, "Port": 80})
    sides.pass_through()
    assert sides.client.lookup(name).instances or name in sides.bridge.get("/readyz").text
    put(sides.old, "catalog/deregister", Node="odd")


def test_a_copy_that_was_altered_in_consul_heals_and_is_not_copied_back(sides):
    put(sides.new, "agent/service/register", Name="healed", Address="198.18.5.1", Port=80, Check=PASSING)
    until(lambda: len(health(sides.old, "healed")), equals=1)
    put(sides.new, "agent/check/fail/service:healed")
    until(lambda: passing(sides.old, "healed"), equals=[])
    node = health(sides.old, "healed")[0]["Node"]
    put(sides.old, "catalog/deregister", Node=node["Node"], CheckID="artemis-bridge")
    until(lambda: passing(sides.old, "healed"), equals=[])
    put(sides.old, "catalog/register", Node=node["Node"], Address=node["Address"], NodeMeta={"wiped": "yes"})
    put(sides.new, "agent/service/deregister/healed")
    until(lambda: health(sides.old, "healed"), equals=[])
    sides.pass_through()
    assert health(sides.new, "healed") == []


def keys_of(sides, prefix):
    return {each.key: (each.value, each.flags) for each in sides.client.keys.list(prefix)}


def put_key(sides, key, value, query=""):
    assert sides.old.put(f"/v1/kv/{key}{query}", content=value).json() is True


def test_keys_are_copied_and_kept_current(sides):
    put_key(sides, "other/a", b"not selected")
    put_key(sides, "config/current/a", b"\x00\xff", f"?flags={2**64 - 1}")
    put_key(sides, "config/current/folder/", b"")
    put_key(sides, "config/current/" + "k" * 2000, b"its name is too long for Artemis")
    expected = {"config/current/a": (b"\x00\xff", 2**64 - 1), "config/current/folder/": (b"", 0)}
    until(lambda: keys_of(sides, "config/current/"), equals=expected)
    until(lambda: "kkkk" in sides.bridge.get("/readyz").text, "the refused key is named")
    put_key(sides, "config/current/a", b"2")
    sides.old.delete("/v1/kv/config/current/folder/")
    until(lambda: keys_of(sides, "config/current/"), equals={"config/current/a": (b"2", 0)})
    sides.old.delete("/v1/kv/config/current/?recurse")
    until(lambda: keys_of(sides, "config/current/"), equals={})
    assert keys_of(sides, "other/") == {}


def test_many_and_large_keys_take_several_transactions(sides):
    expected = {f"config/many/{number}": (bytes([number]) * (400_000 if number < 4 else 1), 0) for number in range(250)}
    for key, (value, _) in expected.items():
        put_key(sides, key, value)
    until(lambda: keys_of(sides, "config/many/") == expected, "all keys arrive")
    sides.old.delete("/v1/kv/config/many/?recurse")
    until(lambda: len(keys_of(sides, "config/many/")), equals=0)


def test_a_key_that_was_written_in_artemis_is_neither_replaced_nor_deleted(sides):
    for name in "abc":
        put_key(sides, f"config/own/{name}", b"old")
    until(lambda: len(keys_of(sides, "config/own/")), equals=3)
    for name in "abd":
        sides.client.keys.put(f"config/own/{name}", b"mine")
    put_key(sides, "config/own/a", b"newer")
    for name in "bc":
        sides.old.delete(f"/v1/kv/config/own/{name}")
    until(lambda: keys_of(sides, "config/own/"), equals={f"config/own/{name}": (b"mine", 0) for name in "abd"})
    until(lambda: "config/own/a" in sides.bridge.get("/readyz").text, "the conflict is named")
    sides.client.keys.delete("config/own/a")
    put_key(sides, "config/own/a", b"newest")
    until(lambda: keys_of(sides, "config/own/a"), equals={"config/own/a": (b"newest", 0)})


def test_a_key_is_not_copied_while_a_session_holds_it(sides):
    put_key(sides, "config/lock", b"free")
    until(lambda: len(keys_of(sides, "config/lock")), equals=1)
    session = put(sides.old, "session/create").json()["ID"]
    put_key(sides, "config/lock", b"mine", f"?acquire={session}")
    until(lambda: keys_of(sides, "config/lock"), equals={})
    assert "'config/lock': a session holds it" in sides.procedure.run("5. Check", "--keys=config/").stdout
    put(sides.old, f"session/destroy/{session}")
    until(lambda: keys_of(sides, "config/lock"), equals={"config/lock": (b"mine", 0)})


def test_restarts_change_nothing_a_consul_without_its_data_removes_nothing_and_clean_removes_the_copies(tmp_path):
    def consul_index():
        return sides.old.get("/v1/health/service/moved").headers["x-consul-index"]

    with both_sides(tmp_path) as sides:
        put(sides.old, "agent/service/register", Name="kept", Port=80)
        put(sides.new, "agent/service/register", Name="moved", Port=80)
        value = base64.b64encode(b"1").decode()
        sides.old.put(
            "/v1/txn", json=[{"KV": {"Verb": "set", "Key": f"config/{name}", "Value": value}} for name in "ab"]
        )
        preview = sides.procedure.run(KEYS, "--dry-run").stdout
        assert all(text in preview for text in ("kept", "moved", "create the key 'config/a'"))
        assert (health(sides.new, "kept"), health(sides.old, "moved"), keys_of(sides, "")) == ([], [], {})

        with sides.procedure.bridge(KEYS, *QUICK) as bridge:
            until(lambda: (len(keys_of(sides, "config/")), len(health(sides.old, "moved"))), equals=(2, 1))
            assert bridge.terminate(60) == 0
            before = health(sides.new, "kept"), consul_index(), sides.client.keys.get("config/a").revision
            sides.old.delete("/v1/kv/config/b")
            bridge.start_ready(sides.procedure.reaper)
            until(lambda: list(keys_of(sides, "config/")), equals=["config/a"])
            sides.pass_through()
            assert (health(sides.new, "kept"), consul_index(), sides.client.keys.get("config/a").revision) == before

            sides.consul.kill()
            until(lambda: not bridge.is_ready(), "the bridge reports the outage")
            sides.consul.start()
            sides.consul.wait_until_serving()
            old_servers.create_bridge_token(sides.consul, tmp_path)
            until(lambda: len(health(sides.old, "moved")), equals=1)
            until(lambda: "seems to have lost" in bridge.get("/readyz").text, "the bridge reports the lost key")
            # Whole passes, shown by registrations alone: so soon after an outage, a removal may wait for --settle.
            for name in "first", "second":
                put(sides.old, "agent/service/register", Name=name, Port=1)
                until(lambda name=name: len(health(sides.new, name)), equals=1)
            assert (len(health(sides.new, "kept")), list(keys_of(sides, "config/"))) == (1, ["config/a"])
            assert bridge.terminate(60) == 0

        put(sides.old, "agent/service/register", Name="own", Port=80)
        assert sides.procedure.run("6. Switch off").returncode == 0
        assert [node["Node"] for node in sides.old.get("/v1/catalog/nodes").json()] == ["n1"]
        assert [len(health(sides.new, name)) for name in ("kept", "moved")] == [0, 1]
        assert (len(health(sides.old, "own")), list(keys_of(sides, "config/"))) == (1, ["config/a"])


def test_the_permissions_of_the_manual_suffice_and_losing_them_removes_nothing(tmp_path):
    with both_sides(tmp_path, old_servers.BRIDGE_RULES + 'service "forbidden" { policy = "read" }') as sides:
        put(sides.old, "agent/service/register", Name="kept", Port=80)
        put_key(sides, "config/a", b"1")
        for name in ("allowed", "forbidden"):
            put(sides.new, "agent/service/register", Name=name, Port=80)

        def copies():
            return len(health(sides.new, "kept")), len(keys_of(sides, "config/a")), len(health(sides.old, "allowed"))

        with sides.procedure.bridge(KEYS, *QUICK) as bridge:
            until(copies, equals=(1, 1, 1))
            until(lambda: "forbidden" in bridge.get("/readyz").text, "the refused instance is named")
            sides.pass_through()
            put(sides.old, f"acl/policy/{sides.policy}", Name="bridge", Rules='operator = "read"')
            put_key(sides, "config/b", b"ends the blocking query")
            until(lambda: all(text in bridge.get("/readyz").text for text in ("all services", "the keys")), "reports")
            check = sides.procedure.run("5. Check")
            assert (check.returncode, "may not read all services" in check.stdout) == (1, True)
            assert (copies(), bridge.get("/readyz").status_code) == ((1, 1, 1), 503)
            put(sides.old, f"acl/policy/{sides.policy}", Name="bridge", Rules=old_servers.BRIDGE_RULES)
            until(lambda: bridge.is_ready() and "config/b" in keys_of(sides, "config/"), "it recovers")


def test_a_declared_host_keeps_its_name_beside_the_copies_of_its_node(sides):
    """Of two services on one of Consul's nodes, one moves to Artemis, and the other stays a copy."""
    address, node = "127.0.0.77", {"Node": "db-host-1", "Address": "127.0.0.77", "NodeMeta": {"rack": "r7"}}
    for name in "moving", "staying":
        put(sides.old, "catalog/register", **node, Service={"Service": name, "Port": 5432})

    def located(side, service):
        return [(row["Node"]["Node"], row["Node"]["Meta"].get("rack")) for row in health(side, service)]

    def instances():
        rows = [sides.new.get(f"/api/instances?service={name}").json()["instances"] for name in ("moving", "staying")]
        return [[(row["instance_id"], row["lease_epoch"]) for row in each] for each in rows]

    until(lambda: all(instances()), "both are copied")
    declaration = {"name": "db-host-1", "address": address, "metadata": node["NodeMeta"]}
    sides.new.post("/api/hosts/declare", json=declaration).raise_for_status()
    with httpx.Client(base_url=sides.new.base_url, transport=httpx.HTTPTransport(local_address=address)) as host:
        assert host.get("/v1/agent/services").json() == {}, "a copy is not the host's registration"
        put(host, "agent/service/register", Name="moving", Port=5432, Check=PASSING)
        put(sides.old, "catalog/deregister", Node="db-host-1", ServiceID="moving")
        until(lambda: [name.startswith("artemis-") for name, _ in located(sides.old, "moving")], equals=[True])
        sides.pass_through()
        settled = instances()
        assert [[instance_id for instance_id, _ in each] for each in settled] == [["moving"], ["staying"]]
        assert located(sides.new, "moving") == located(sides.new, "staying") == [("db-host-1", "r7")]
        assert list(host.get("/v1/agent/services").json()) == ["moving"]
        sides.pass_through()
        assert instances() == settled, "the bridge and the node do not keep rewriting the copy"

        # The end of the node in Consul removes its copies, but neither the declaration nor the moved service.
        put(sides.old, "catalog/deregister", Node="db-host-1")
        until(lambda: health(sides.new, "staying"), equals=[])
        assert located(sides.new, "moving") == [("db-host-1", "r7")]
    sides.new.post("/api/hosts/undeclare", json={"name": "db-host-1"}).raise_for_status()
    put(sides.new, "catalog/deregister", Node="db-host-1")
    until(lambda: health(sides.old, "moving"), equals=[])
