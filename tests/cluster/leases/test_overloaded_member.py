"""A follower lacks CPU or disk space, and serves no heartbeat in time. Exactly its instances stay listed."""

import os
import resource
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from benchmarks.fleet.scenarios import with_children
from jepsen_lite.cluster import Cluster
from jepsen_lite.registry import HEARTBEAT, REGISTER, instance
from jepsen_lite.waiting import until
from tests.support import eureka
from tests.support.processes import signal_unless_gone

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

TTL_S = 8
NATIVE = {"instances": [instance("orders", "a", ttl_ms=TTL_S * 1000)]}
EUREKA = {"instance": {**eureka.INSTANCE, "leaseInfo": {"durationInSecs": TTL_S, "renewalIntervalInSecs": 1}}}
CONSUL = {"Name": "orders", "Address": "10.0.0.9", "Port": 80, "Check": {"TTL": f"{TTL_S}s", "Status": "passing"}}
REQUESTS = {
    "artemis": [("POST", REGISTER, NATIVE), ("POST", HEARTBEAT, NATIVE)],
    "eureka": [("POST", eureka.ORDERS, EUREKA), ("PUT", f"{eureka.ORDERS}/{eureka.ID}", None)],
    "consul": [("PUT", "/v1/agent/service/register", CONSUL), ("PUT", "/v1/agent/check/pass/service:orders", None)],
}


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(("protocol", "workers"), [("artemis", 0), ("eureka", 1), ("consul", 0)])
def test_an_instance_is_held_while_its_heartbeats_fail_and_expires_afterwards(tmp_path, protocol, workers):
    registration, heartbeat = REQUESTS[protocol]
    with (
        Cluster(tmp_path, arguments=["--consul", f"--readers={workers}"]) as cluster,
        httpx.Client(timeout=30) as http,
        ThreadPoolExecutor(8) as pool,
    ):
        leader, slow = cluster.leader(), cluster.followers()[0]
        pids = with_children([cluster.nodes[slow].pid])

        def send(method, path, body, timeout_ms):
            headers = {"x-artemis-timeout-ms": str(timeout_ms)}
            return http.request(method, cluster.addresses[slow].url + path, json=body, headers=headers)

        def held_marks():
            url = f"{cluster.addresses[leader].url}/api/discovery/service?serviceId=orders"
            service = http.get(url, headers={"x-artemis-consistency": "stale"}).json().get("service") or {}
            return [each.get("held", False) for each in service.get("instances") or ()]

        send(*registration, 10_000).raise_for_status()
        until(held_marks, equals=[False])
        deadline = time.monotonic() + 120
        while (marks := held_marks()) == [False] and time.monotonic() < deadline:
            try:
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                pool.submit(send, *heartbeat, 200)
                time.sleep(0.4)  # the heartbeat has outlived its timeout when the node reads it
            finally:
                for pid in pids:
                    signal_unless_gone(pid, signal.SIGCONT)
            time.sleep(0.1)
        assert marks == [True]
        metrics = cluster.text(slow, "/metrics", 30)
        assert 'artemis_overloaded{cause="cpu"} 1.0' in metrics
        assert f'artemis_finding{{code="overloaded",member="{slow}"' in metrics
        until(held_marks, equals=[])


def test_a_follower_with_a_full_disk_holds_only_what_it_missed_and_is_named_for_as_long(tmp_path):
    with Cluster(tmp_path) as cluster, httpx.Client(timeout=30) as http:
        leader = cluster.leader()
        broken, healthy = cluster.followers()

        def send(member, path, name):
            body = {"instances": [instance("orders", name, ttl_ms=TTL_S * 1000)]}
            headers = {"x-artemis-timeout-ms": "300" if member == broken else "10000"}
            http.post(cluster.addresses[member].url + path, json=body, headers=headers)

        def listed():
            service = http.get(f"{cluster.addresses[leader].url}/api/discovery/service?serviceId=orders").json()
            return len((service.get("service") or {}).get("instances") or ())

        def overloads(member):
            findings = http.get(f"{cluster.addresses[member].url}/api/status/report").json()["findings"]
            return [(each["member"], "lags" in each["message"]) for each in findings if each["code"] == "overloaded"]

        def listed_after_heartbeat(name):
            send(broken, HEARTBEAT, name)
            return listed()

        resource.prlimit(cluster.nodes[broken].pid, resource.RLIMIT_FSIZE, (0, 0))
        send(leader, REGISTER, "dead")
        until(lambda: listed_after_heartbeat("unknown"), equals=0)
        assert overloads(leader) == overloads(broken) == []

        # The follower never learns of these instances.
        send(leader, REGISTER, "alive")
        send(leader, REGISTER, "dead")
        until(lambda: listed_after_heartbeat("alive"), equals=1)

        # The hold outlasts the heartbeats by a TTL.
        def listed_with_finding():
            found = overloads(leader), overloads(healthy)
            count = listed()
            assert count == 0 or found == ([(broken, True)],) * 2
            return count

        until(listed_with_finding, equals=0)
        assert overloads(leader) == []
