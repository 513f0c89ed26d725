"""On real nodes, one team runs away in every resource while another deploys."""

import contextlib
import itertools
import shlex
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient, Instance
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import spring

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_S = 180
QUOTAS = ["--quota-instances=20000", "--quota-bytes=4000000", "--quota-keys=300", "--quota-key-bytes=1000000"]
RUNAWAYS = {
    "instances": "instances",
    "bytes": "bytes of instances",
    "checks": "checks",
    "probes": "probes per second",
    "keys": "keys",
    "key_bytes": "bytes of keys",
}
"""For each runaway team, what its refusals must name."""


def run(cluster, line):
    node = cluster.ids[0]
    options = ["--server", cluster.addresses[node].url, "--token-file", str(cluster.data_dir(node) / "admin-token")]
    return tools.main([*shlex.split(line), *options])


def write_of(team, number, closed_port):
    """A write of the team that fills one resource, always under a new name."""
    if team.startswith("key"):
        return "PUT", f"/v1/kv/{team}/{number}", {"content": b"v" * (20_000 if team == "key_bytes" else 1)}
    probe = {"type": "tcp", "address": f"{HOST}:{closed_port}", "interval_ms": 1_000}
    fields = {
        "instances": {},
        "bytes": {"metadata": {"text": "x" * 20_000}},
        "checks": {"checks": [{"type": "ttl", "ttl_ms": 600_000, "name": name} for name in "abcd"]},
        "probes": {"checks": [probe]},
    }[team]
    ids = {"region_id": "local", "zone_id": "z", "service_id": f"{team}-job", "instance_id": str(number)}
    instance = {**ids, "url": f"http://{HOST}:1/", "lease_ttl_ms": 600_000, **fields}
    return "POST", "/api/registry/register", {"json": {"instances": [instance]}}


def test_runaway_teams_do_not_disturb_a_deploy(tmp_path):
    arguments = ["--consul", "--check-networks=127.0.0.0/8", *QUOTAS]
    closed_port, spring_port = free_ports(2)
    stop, refusals, written = Event(), {}, []

    def run_away(url, numbers):
        with httpx.Client(base_url=url, timeout=30, trust_env=False) as http:
            for number, team in zip(numbers, itertools.cycle(RUNAWAYS)):
                method, path, options = write_of(team, number, closed_port)
                response = http.request(method, path, **options)
                if "x-artemis-outcome" in response.headers:
                    refusals[team] = response.text
                else:
                    written.append(team)
                if stop.wait(0.02 if len(refusals) == len(RUNAWAYS) else 0):
                    return

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(checked(Cluster(tmp_path / "cluster", arguments=arguments)))
        urls = [address.url for address in cluster.addresses.values()]
        http = stack.enter_context(httpx.Client(base_url=urls[0], timeout=30, trust_env=False))
        client = stack.enter_context(ArtemisClient(urls))
        # The bounds of checks are fixed and large, so the teams that run away in them need small shares.
        for team in RUNAWAYS:
            share = {"instances": "0.5%", "checks": "0.1%", "probes": "0.1%"}.get(team, "20%")
            assert run(cluster, f"team set {team} --service {team}- --keys {team}/ --share {share}") == 0
        assert run(cluster, "team set shop --service shop* --keys config/shop/ --share 20%") == 0
        client.register(Instance(service_id="instances-api", instance_id="old", url=f"http://{HOST}:1/"), ttl_ms=10_000)
        (old,) = http.get("/api/instances?service=instances-api").json()["instances"]

        pool = stack.enter_context(ThreadPoolExecutor(len(urls)))
        stack.callback(stop.set)
        jobs = [pool.submit(run_away, url, range(first, 10**6, len(urls))) for first, url in enumerate(urls)]
        until(lambda: set(refusals), equals=set(RUNAWAYS), seconds=SETTLE_S)
        for team, noun in RUNAWAYS.items():
            assert f"the share of team '{team}' is full" in refusals[team]
            assert f"its limit of {noun}, which is" in refusals[team]

        def passing(service):
            return sorted(each["Service"]["ID"] for each in http.get(f"/v1/health/service/{service}?passing").json())

        properties = {
            "spring.application.name": "shop-spring",
            "spring.cloud.consul.host": HOST,
            "spring.cloud.consul.port": cluster.addresses["n2"].http_port,
            "spring.cloud.consul.discovery.hostname": HOST,
            "spring.cloud.consul.discovery.health-check-interval": "1s",
        }
        application = stack.enter_context(spring.running("consul-client", spring_port, tmp_path, properties))
        for version in range(5):
            name = f"v{version}"
            deployed = client.register(Instance(service_id="shop-python", instance_id=name, url=f"http://{HOST}:1/"))
            assert passing("shop-python") == [name]
            deployed.unregister()
            client.keys.put(f"config/shop/{name}", b"v" * 20_000)
            service = {"Name": "shop-consul", "ID": name, "Check": {"TTL": "60s"}}
            http.put("/v1/agent/service/register", json=service).raise_for_status()
            http.put(f"/v1/agent/check/pass/service:{name}").raise_for_status()
            assert passing("shop-consul") == [name]
            http.put(f"/v1/agent/service/deregister/{name}").raise_for_status()
        until(lambda: passing("shop-spring"), seconds=SETTLE_S)
        application.wait_until_serving()
        assert application.instances("shop-spring") == [application.url]

        stop.set()
        for job in jobs:
            job.result()
        # The first instance of the full team was renewed throughout, and all that was accepted is still there.
        (kept,) = http.get("/api/instances?service=instances-api").json()["instances"]
        assert kept["lease_epoch"] == old["lease_epoch"]
        cluster.kill("n1")
        cluster.restart("n1")
        cluster.wait_ready()
        for url in urls:
            for row in http.get(f"{url}/api/teams").json()["teams"][:-1]:
                used = {each["quota"]: each["used"] for each in row["usage"]}
                assert all(each["used"] <= each["limit"] for each in row["usage"])
                if row["name"] in RUNAWAYS:
                    assert used["instances"] + used["keys"] == written.count(row["name"]) + (row["name"] == "instances")
