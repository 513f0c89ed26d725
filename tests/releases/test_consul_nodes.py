"""Consul's nodes through an upgrade from version 0.3.0, which stores them as instances."""

import httpx
import pytest

from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FLAGS = ("--consul", "--consul-trusted-proxies=127.0.0.1", "--no-rate-limiting")
A, B, C = "127.0.0.11", "127.0.0.12", "127.0.0.13"


@pytest.mark.repetition
def test_nodes_keep_their_checks_and_maintenance_mode_and_can_be_written_at_any_member(comparisons, tmp_path):
    (old,) = [comparisons[release].old for release in releases() if release.version == "0.3.0"]
    cluster = Cluster(tmp_path, arguments=FLAGS, environment=old.environment, older=old.bin / "artemis-node")
    for node in cluster.ids:
        cluster.change_version(node)
    http = httpx.Client(trust_env=False, timeout=60, headers={"x-artemis-timeout-ms": "30000"})

    def put(node, host, path, body=None):
        url = f"{cluster.addresses[node].url}/v1/{path}"
        response = http.put(url, json=body, headers={"x-forwarded-for": host, "connection": "close"})
        assert response.status_code == 200, response.text

    def get(node, path):
        return http.get(cluster.addresses[node].url + path, headers={"connection": "close"})

    def expect(passing, listed):
        """The addresses of ``web`` for Consul's clients and for the others, at every member."""

        def seen(node):
            rows = get(node, "/v1/health/service/web?passing").json()
            service = get(node, "/api/discovery/service?service_id=web").json().get("service") or {}
            return {row["Node"]["Address"] for row in rows}, {each["ip"] for each in service.get("instances") or ()}

        for node in cluster.ids:
            until(lambda node=node: seen(node), equals=(passing, listed))

    with checked(cluster), http:
        for host in (A, B):
            put("n1", host, "agent/service/register", {"Name": "web", "Port": 80})
        put("n1", A, "agent/check/register", {"Name": "disk", "TTL": "1h", "Status": "passing"})
        put("n1", A, "catalog/register", {"Node": "ext", "Address": "127.0.0.99", "Service": {"Service": "web"}})

        put("n1", A, "catalog/register", {"Node": "ext", "Address": C})
        put("n1", B, "agent/maintenance?enable=true")
        put("n1", A, "agent/check/fail/disk")

        cluster.kill(*cluster.ids)
        for node in cluster.ids:
            cluster.change_version(node)
            cluster.restart(node, "--readers=1")  # not for 0.3.0, whose workers do not run on every Python
        cluster.wait_ready(timeout_s=60)
        expect({C}, {C})
        put("n2", A, "agent/check/pass/disk")
        put("n3", B, "agent/maintenance?enable=false")
        put("n1", A, "catalog/deregister", {"Node": "ext"})
        expect({A, B}, {A, B})
        until(lambda: all(map(cluster.is_ready, cluster.ids)), "no member has diverged")
