"""Real Consul clients register and discover instances: the command line, py-consul, Prometheus and Spring."""

import contextlib
import json
import os
import re
import subprocess

import consul
import httpx
import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.registry import REGION
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.differential.consul import servers
from tests.support import programs, recipe_tokens, spring
from tests.support.command_line import ARTEMIS
from tests.support.environment import require
from tests.support.standard_cluster import StandardCluster, java_options

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_S = 180
PROMETHEUS = "prometheus-with-consul"
"""The build from conda-forge, as ``.ci/install`` names it. Debian's has no ``consul_sd_configs``."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with servers.artemis(tmp_path_factory.mktemp("node")) as server, client_of(server) as client:
        yield client


@pytest.fixture(scope="module")
def standard(tmp_path_factory):
    flags = ["--consul", f"--check-networks={HOST}", "--request-timeout-ms=20000"]
    with checked(StandardCluster(tmp_path_factory.mktemp("standard"), size=1, arguments=flags)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def enforcing(standard):
    """A client with an admin token, for the node that requires TLS and tokens."""
    with standard.http() as client:
        yield client


def client_of(server):
    headers = {"connection": "close"}
    return httpx.Client(base_url=f"http://{HOST}:{server.port}", timeout=30, trust_env=False, headers=headers)


def in_traffic(node, service):
    """The URLs that load balancers get."""
    services = node.get(f"/api/discovery/traefik?services={service}").json().get("http", {}).get("services", {})
    return sorted(server["url"] for each in services.values() for server in each["loadBalancer"]["servers"])


def test_the_first_commands_of_the_manual(standard, tmp_path):
    require("consul")
    script = programs.CONSUL_PAGE.read_text("utf-8").partition("```sh\n")[2].partition("```")[0]
    (tmp_path / "report.sh").write_text("#!/bin/sh\necho reported\n")
    (tmp_path / "report.sh").chmod(0o755)
    variables = standard.variables | {"PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}", "CHECKPOINT_DISABLE": "1"}
    command = ["sh", "-ec", standard.adapt(script)]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert re.search(r"\n50\s*reported\n$", done.stdout), done.stdout


def test_the_command_line(standard, enforcing, tmp_path):
    require("consul")
    node, variables = enforcing, standard.consul_variables(standard.admin_token)
    environment = {"PATH": os.environ["PATH"], **variables}

    def command(*arguments):
        done = subprocess.run(["consul", *arguments], env=environment, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert command("members").splitlines()[1].split()[:4] == ["n1", node.base_url.netloc.decode(), "alive", "server"]
    assert {"agent:", "consul:", "\tleader = true", "raft:", "\tstate = Leader"} <= set(command("info").splitlines())
    command("services", "register", "-name=cli", "-port=81", "-tag=blue", "-meta=team=shop")
    file = tmp_path / "service.json"
    file.write_text(json.dumps({"service": {"name": "cli", "id": "filed", "port": 82, "check": {"ttl": "1h"}}}))
    command("services", "register", str(file))
    assert command("catalog", "datacenters").split() == [REGION]
    assert ["cli", "blue"] in [line.split() for line in command("catalog", "services", "-tags").splitlines()]
    assert "cli" in command("catalog", "services", "-node=n1").split()
    assert "n1" in command("catalog", "nodes", "-service=cli", "-detailed", "-filter=ServicePort == 81")
    assert in_traffic(node, "cli") == [f"http://{HOST}:81"]

    for scope in (["-service=cli"], []):
        command("maint", "-enable", "-reason=new kernel", *scope)
        assert "new kernel" in command("maint")
        assert in_traffic(node, "cli") == []
        command("maint", "-disable", *scope)
        assert (command("maint"), in_traffic(node, "cli")) == ("", [f"http://{HOST}:81"])

    assert "cli" in json.loads(command("watch", "-type=services"))
    assert [each["Node"] for each in json.loads(command("watch", "-type=nodes"))] == ["n1"]
    assert [each["CheckID"] for each in json.loads(command("watch", "-type=checks", "-service=cli"))] == [
        "service:filed"
    ]
    watch = ("consul", "watch", "-type=service", "-service=cli", "-passingonly=true", "cat")
    with programs.running(tmp_path, "env", *map("=".join, variables.items()), *watch) as watcher:

        def last_seen():
            lines = [line for line in watcher.log_path.read_text().splitlines(keepends=True) if line.endswith("]\n")]
            return [each["Service"]["ID"] for each in json.loads(lines[-1])] if lines else None

        until(last_seen, equals=["cli"])
        node.put("/v1/agent/check/pass/service:filed")
        until(last_seen, equals=["cli", "filed"])
        command("services", "deregister", "-id=cli@n1")
        command("services", "deregister", str(file))
        until(last_seen, equals=[])


def test_py_consul(node):
    with servers.check_target() as target, consul.Consul(host=HOST, port=node.base_url.port) as client:
        agent, health = client.agent, client.health
        ttl, http = consul.Check.ttl("1h"), consul.Check.http(f"http://{target}/200", "10s")
        assert agent.service.register("py", "py-1", port=81, tags=["env=a", "env=b"], meta={"v": "2"}, check=ttl)
        assert agent.check.register("page", http, service_id="py-1")
        index, passing = health.service("py", passing=True)
        assert passing == []
        assert agent.check.ttl_pass("service:py-1", notes="fine")
        while not passing:
            former, (index, passing) = index, health.service("py", index=index, wait="60s", passing=True, tag="env=b")
            assert index != former
        assert (passing[0]["Service"]["Tags"], passing[0]["Service"]["Meta"]) == (["env=a", "env=b"], {"v": "2"})
        assert {"page", "service:py-1"} <= agent.checks().keys()
        assert agent.service.maintenance("py-1", "true", "upgrade")
        assert in_traffic(node, "py") == []
        assert agent.service.deregister("py-1")
        assert "py-1" not in agent.services()

        assert client.catalog.register("ext", "127.0.0.5", service={"Service": "py", "Port": 82})
        assert [each["Node"] for each in client.catalog.service("py")[1]] == ["ext"]
        assert client.catalog.deregister("ext")
        assert client.catalog.node("ext")[1] is None
        assert client.kv.get("missing")[1] is None


def test_py_consul_with_a_token(standard, enforcing):
    """It sends no token to the routes that need none in Consul, and has an exception for each of 401 and 403."""
    token = standard.token("artemis token create py --read-keys config/")
    address = {"host": HOST, "port": enforcing.base_url.port, "scheme": "https", "verify": str(standard.ca_file)}
    with consul.Consul(token=token, **address) as client, consul.Consul(token="unknown", **address) as stranger:
        for each in client, stranger:
            assert [each.status.leader()] == each.status.peers() == [enforcing.base_url.netloc.decode()]
            assert each.catalog.datacenters() == [REGION]
        assert client.kv.get("config/missing")[1] is None
        for each, cause in (client, "Permission denied"), (stranger, "ACL not found"):
            with pytest.raises(consul.ACLPermissionDenied, match=cause):
                each.kv.get("secret/missing")


def test_prometheus_follows_instances_of_any_protocol(node, tmp_path):
    require(PROMETHEUS)
    port, first, second = free_ports(3)
    body = {"Name": "metrics", "Port": first, "Tags": ["blue"], "Meta": {"team": "shop"}}
    assert node.put("/v1/agent/service/register", json=body).is_success
    # Only the service of this test is kept, so that nothing else is scraped.
    keep = {"source_labels": ["__meta_consul_service"], "regex": "metrics", "action": "keep"}
    job = {
        "job_name": "all",
        "consul_sd_configs": [{"server": node.base_url.netloc.decode(), "refresh_interval": "1s"}],
        "relabel_configs": [keep],
    }
    config = tmp_path / "prometheus.yml"
    config.write_text(json.dumps({"scrape_configs": [job]}))

    def targets():
        with contextlib.suppress(httpx.TransportError, ValueError):
            found = node.get(f"http://{HOST}:{port}/api/v1/targets").json()["data"]["activeTargets"]
            labels = [each["discoveredLabels"] for each in found]
            return {each["__address__"]: each.get("__meta_consul_service_metadata_team") for each in labels}
        return None

    flags = (
        f"--config.file={config}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
        f"--web.listen-address={HOST}:{port}",
    )
    with programs.running(tmp_path, PROMETHEUS, *flags):
        until(targets, equals={f"{HOST}:{first}": "shop"}, seconds=SETTLE_S)
        fields = {"service_id": "metrics", "instance_id": "other", "ip": HOST, "port": second, "lease_ttl_ms": 600_000}
        node.post("/api/registry/register", json={"instances": [{"region_id": "", "zone_id": "", **fields}]})
        node.put("/v1/agent/service/deregister/metrics")
        until(targets, equals={f"{HOST}:{second}": None}, seconds=SETTLE_S)


@pytest.mark.repetition
def test_two_spring_replicas_are_checked_and_survive_a_pause_and_a_rolling_redeploy(standard, enforcing, tmp_path):
    """One replica has Spring's default, an HTTP check every 10 s. The other reports to a TTL check instead."""
    node = enforcing
    defaults = {
        "spring.cloud.consul.discovery.acl-token": standard.token(recipe_tokens.recipe("consul.md", "shop")),
        "spring.application.name": "shop",
        "spring.cloud.consul.scheme": "https",
        "spring.cloud.consul.host": HOST,
        "spring.cloud.consul.port": node.base_url.port,
        "spring.cloud.consul.discovery.hostname": HOST,  # the application listens only there
        "management.endpoints.web.exposure.include": "health,serviceregistry",
    }
    heartbeat = {
        "spring.cloud.consul.discovery.heartbeat.enabled": "true",
        "spring.cloud.consul.discovery.heartbeat.ttl": "6s",
    }
    properties = dict(zip(free_ports(2), (defaults, defaults | heartbeat), strict=True))

    def assert_serving(*serving):
        until(lambda: in_traffic(node, "shop"), equals=sorted(replica.url for replica in serving), seconds=SETTLE_S)

    with contextlib.ExitStack() as stack:

        def start(port):
            return stack.enter_context(
                spring.running("consul-client", port, tmp_path, properties[port], java_options(standard.ca_file))
            )

        replicas = probed, reporting = [start(port) for port in properties]
        for replica in replicas:
            replica.wait_until_serving()
        assert_serving(*replicas)
        assert probed.instances("shop") == reporting.instances("shop") == sorted(each.url for each in replicas)
        assert sorted(each["Type"] for each in node.get("/v1/health/checks/shop").json()) == ["http", "ttl"]

        node.put(f"{probed.url}/health/DOWN")
        assert_serving(reporting)
        node.put(f"{probed.url}/health/UP")
        assert_serving(*replicas)

        for replica in replicas:
            replica.pause()
        assert_serving()
        for replica in replicas:
            replica.resume()
        assert_serving(*replicas)

        drain = node.post(f"{probed.url}/actuator/serviceregistry", json={"status": "OUT_OF_SERVICE"})
        assert drain.status_code == 500, "Spring sends no token with that"
        for _ in range(2):
            old, other = replicas
            node.put(f"/v1/agent/service/maintenance/shop-{old.port}?enable=true").raise_for_status()
            assert_serving(other)
            old.terminate(SETTLE_S)
            # With the same port, it has the id of the instance that was drained.
            replicas = [other, start(old.port)]
            replicas[1].wait_until_serving()
            assert_serving(*replicas)
