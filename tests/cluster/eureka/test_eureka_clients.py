"""Real Eureka clients register and discover instances: Spring Cloud Netflix, fargo and Prometheus.

Spring's intervals are shortened, because its defaults make the test take several minutes. To run it with them, set
``SPRING_DEFAULT_TIMINGS=1``. ``tests/cluster/deploying`` counts failed requests with the manual's settings.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import httpx
import orjson
import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.environment import download_environment
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import programs, recipe_tokens, spring
from tests.support.environment import require
from tests.support.paths import ROOT
from tests.support.standard_cluster import StandardCluster, java_options

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FARGO = ROOT / "tests" / "fargo"
SHORT_INTERVALS = {
    "eureka.instance.lease-renewal-interval-in-seconds": 1,
    "eureka.instance.lease-expiration-duration-in-seconds": 8,
    "eureka.client.registry-fetch-interval-seconds": 1,
}
SETTLE_S = 300
"""With default timings, a client needs two heartbeats and a fetch, and backs off after a pause."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with checked(StandardCluster(tmp_path_factory.mktemp("node"), size=1)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def node(cluster):
    with cluster.http() as client:
        yield client


def eureka_url(cluster, service):
    """The URL with the manual's token for an application as its password."""
    token = cluster.token(recipe_tokens.recipe("eureka.md", "shop").replace("shop", service))
    return cluster.adapt(f"https://{service}:{token}@10.0.0.1:8443/eureka")


def in_traffic(node, service):
    """The URLs that load balancers get."""
    services = node.get(f"/api/discovery/traefik?services={service}").json().get("http", {}).get("services", {})
    return sorted(server["url"] for each in services.values() for server in each["loadBalancer"]["servers"])


@pytest.mark.repetition(
    of="cluster/eureka/test_eureka_clients.py::test_fargo_registers_changes_and_unregisters_an_instance"
)
def test_two_spring_replicas_survive_a_pause_and_a_restart_after_a_status_override(cluster, node, tmp_path):
    properties = {
        "spring.application.name": "shop",
        "eureka.client.service-url.defaultZone": eureka_url(cluster, "shop") + "/",
        "eureka.instance.hostname": HOST,
        "eureka.instance.ip-address": HOST,
        "management.endpoints.web.exposure.include": "serviceregistry",
        **({} if os.environ.get("SPRING_DEFAULT_TIMINGS") else SHORT_INTERVALS),
    }

    def assert_serving(serving, observers):
        expected = sorted(replica.url for replica in serving)
        until(lambda: in_traffic(node, "shop"), equals=expected, seconds=SETTLE_S)
        for observer in observers:
            until(lambda observer=observer: observer.instances("shop"), equals=expected, seconds=SETTLE_S)

    with contextlib.ExitStack() as stack:

        def start(port):
            return stack.enter_context(
                spring.running("eureka-client", port, tmp_path, properties, java_options(cluster.ca_file))
            )

        replicas = [start(port) for port in free_ports(2)]
        for replica in replicas:
            replica.wait_until_serving()
        assert_serving(replicas, replicas)

        for replica in replicas:
            replica.pause()
        until(lambda: node.get("/eureka/apps/SHOP").status_code, equals=404, seconds=SETTLE_S)
        for replica in replicas:
            replica.resume()
        assert_serving(replicas, replicas)

        old, other = replicas
        drain = {"status": "OUT_OF_SERVICE"}
        assert node.post(f"{old.url}/actuator/serviceregistry", json=drain).is_success
        assert_serving([other], [other])
        old.terminate(SETTLE_S)
        # With the same port, it has the id of the instance that was drained.
        replicas = [other, start(old.port)]
        replicas[1].wait_until_serving()
        assert_serving(replicas, replicas)


@pytest.fixture(scope="module")
def fargo():
    require("go")
    program = Path(sys.prefix) / "fargo"
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", program, "."],
        cwd=FARGO,
        env=download_environment(),
        check=True,
        timeout=900,
    )
    return program


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("wire_format", ["xml", "json"])
def test_fargo_registers_changes_and_unregisters_an_instance(cluster, node, fargo, wire_format, tmp_path):
    expected = {
        "register": ("STARTING", ""),
        "up": ("UP", ""),
        "heartbeat": ("UP", ""),
        "metadata": ("UP", "blue"),
        "drain": ("OUT_OF_SERVICE", "blue"),
        "deregister": (None, None),
    }
    log, command = (
        tmp_path / "fargo.log",
        ["env", f"SSL_CERT_FILE={cluster.ca_file}", fargo, eureka_url(cluster, "gopher"), wire_format],
    )
    with (
        log.open("wb") as errors,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, bufsize=0) as process,
    ):
        for step, (status, color) in expected.items():
            line = process.stdout.readline()
            assert line, log.read_text()[-2_000:]
            report = orjson.loads(line)
            assert report["step"] == step
            assert report["sees"].get("GOPHER") == (status and ["localhost", 9090, status, 90, color])
            assert in_traffic(node, "gopher") == [f"http://{HOST}:9090"] * (status == "UP")
            process.stdin.write(b"\n")
    assert process.returncode == 0


def test_prometheus_discovers_instances_of_any_protocol(cluster, node, tmp_path):
    require("prometheus")
    port, first, second = free_ports(3)
    fields = {
        "app": "METRICS",
        "hostName": HOST,
        "ipAddr": HOST,
        "port": {"$": first, "@enabled": "true"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 600},
        "metadata": {"team": "a"},
    }
    assert node.post("/eureka/apps/METRICS", json={"instance": fields}).status_code == 204
    other = {"service_id": "metrics", "instance_id": "m2", "region_id": "", "zone_id": "", "lease_ttl_ms": 600_000}
    other |= {"ip": HOST, "port": second, "metadata": {"team": "b"}}
    node.post("/api/registry/register", json={"instances": [other]}).raise_for_status()
    (recipe,) = programs.snippets("Other clients", programs.EUREKA_PAGE)
    snippet = cluster.adapt(recipe)
    only_these = "    relabel_configs: [{source_labels: [__meta_eureka_app_name], regex: METRICS, action: keep}]\n"
    config = tmp_path / "prometheus.yml"
    config.write_text(f"{snippet}        refresh_interval: 1s\n{only_these}")

    def targets():
        try:
            response = node.get(f"http://{HOST}:{port}/api/v1/targets")
        except httpx.TransportError:
            return None
        found = (
            [each["discoveredLabels"] for each in response.json()["data"]["activeTargets"]]
            if response.is_success
            else []
        )
        return {labels["__address__"]: labels["__meta_eureka_app_instance_metadata_team"] for labels in found}

    arguments = [f"--config.file={config}", f"--storage.tsdb.path={tmp_path}", f"--web.listen-address={HOST}:{port}"]
    with programs.running(tmp_path, "prometheus", *arguments):
        until(targets, equals={f"{HOST}:{first}": "a", f"{HOST}:{second}": "b"}, seconds=SETTLE_S)
        assert node.delete(f"/eureka/apps/METRICS/{HOST}").status_code == 200
        until(targets, equals={f"{HOST}:{second}": "b"}, seconds=SETTLE_S)
        node.post("/api/registry/unregister", json={"instances": [other]}).raise_for_status()
        until(targets, equals={}, seconds=SETTLE_S)
