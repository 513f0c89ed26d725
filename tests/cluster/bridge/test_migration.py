"""``docs/migration.md`` with the real Eureka and Consul servers, and Spring applications that call each other.

Two replicas of ``shop`` and the caller ``front`` move to Artemis one by one, and back. All three call ``shop`` through
Spring Cloud LoadBalancer, which neither caches nor retries here, so one gap in a registry is one failed call.
"""

import contextlib
import threading
from collections import Counter

import httpx
import pytest

from artemis.client import ArtemisClient, Instance, RetryPolicy
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.support import old_servers, spring
from tests.support.migration import Procedure

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_S = 240
PREVIEW, CHECK, CLEAN = "2. Preview", "5. Check", "6. Switch off"


def spring_properties(kind, name, registry_port):
    common = {
        "spring.application.name": name,
        "spring.cloud.loadbalancer.cache.enabled": "false",
        "management.endpoints.web.exposure.include": "health,serviceregistry",
    }
    if kind == "eureka":
        return common | {
            "eureka.client.service-url.defaultZone": f"http://{HOST}:{registry_port}/eureka/",
            "eureka.client.registry-fetch-interval-seconds": 1,
            "eureka.instance.hostname": HOST,
            "eureka.instance.ip-address": HOST,
            "eureka.instance.lease-renewal-interval-in-seconds": 2,
        }
    return common | {
        "spring.cloud.consul.host": HOST,
        "spring.cloud.consul.port": registry_port,
        "spring.cloud.consul.discovery.hostname": HOST,
        "spring.cloud.consul.discovery.query-passing": "true",
        "spring.cloud.consul.discovery.catalog-services-watch.enabled": "false",
        "spring.cloud.consul.discovery.health-check-interval": "1s",
        "spring.cloud.consul.discovery.health-check-timeout": "30s",
        # Otherwise an application fails its own check while its registry restarts.
        "management.health.consul.enabled": "false",
        "spring.cloud.discovery.client.health-indicator.enabled": "false",
    }


class Traffic(threading.Thread):
    """Has each caller call ``shop`` in turn, until it is stopped."""

    def __init__(self):
        super().__init__()
        self.callers = set()
        self.reached = Counter()
        """Successful calls, by the ports of the caller and the provider."""
        self.failures = []
        self.step = "the start"
        self._rounds = 0
        self._stopping = threading.Event()

    def run(self):
        with httpx.Client(timeout=60, trust_env=False, verify=False, headers={"connection": "close"}) as http:
            while not self._stopping.wait(0.1):
                for port in sorted(self.callers.copy()):
                    try:
                        provider = http.get(f"http://{HOST}:{port}/call/shop").raise_for_status().text
                        self.reached[port, int(provider)] += 1
                    except httpx.HTTPError as exc:
                        self.failures.append(f"during {self.step}: {exc}")
                self._rounds += 1

    def wait_for_rounds(self, count=2):
        """After two rounds, every call that had begun has ended."""
        target = self._rounds + count
        until(lambda: self._rounds >= target, "more calls", SETTLE_S)

    def stop(self):
        self._stopping.set()
        self.join()


class Applications:
    """The Spring programs, by port. One that restarts keeps its port, and so its instance id."""

    def __init__(self, kind, directory, stack, traffic):
        self._kind, self._directory, self._stack, self._traffic = kind, directory, stack, traffic
        *self.shops, self.front = free_ports(3)
        self._programs = {}

    def start(self, port, registry_port):
        properties = spring_properties(self._kind, "front" if port == self.front else "shop", registry_port)
        program = spring.running(f"{self._kind}-client", port, self._directory, properties)
        self._programs[port] = self._stack.enter_context(program)

    def wait_until_all_see(self, service, ports):
        """Each instance must be listed exactly once."""
        expected = sorted(f"http://{HOST}:{port}" for port in ports)
        for program in self._programs.values():
            program.wait_until_serving()
            until(lambda program=program: _instances(program, service), equals=expected, seconds=SETTLE_S)

    def settle(self):
        """Wait until everyone finds everyone, and has called every provider."""
        self.wait_until_all_see("shop", self.shops)
        self.wait_until_all_see("front", [self.front])
        traffic, before = self._traffic, self._traffic.reached.copy()
        traffic.callers |= self._programs.keys()
        pairs = [(caller, provider) for caller in self._programs for provider in self.shops]
        until(lambda: all(traffic.reached[pair] > before[pair] for pair in pairs), "all call all", SETTLE_S)
        assert traffic.failures == []

    def move(self, port, registry_port):
        """A rolling redeploy: drain at the registry that it uses, stop, and start with the address of the other."""
        self._traffic.step = f"the move of {port} to the registry at {registry_port}"
        self._traffic.callers.discard(port)
        program = self._programs.pop(port)
        if port in self.shops:
            drain = {"status": "OUT_OF_SERVICE"}
            url = f"{program.url}/actuator/serviceregistry"
            httpx.post(url, json=drain, timeout=60, trust_env=False, verify=False).raise_for_status()
            self.wait_until_all_see("shop", set(self.shops) - {port})
        self._traffic.wait_for_rounds()
        program.terminate(SETTLE_S)
        self.start(port, registry_port)
        self.settle()

    @contextlib.contextmanager
    def disruption(self, what):
        """Meanwhile only ``front`` calls. It uses the other registry, so it knows ``shop`` only by the copies."""
        self._traffic.step = what
        self._traffic.callers -= set(self.shops)
        self._traffic.wait_for_rounds()
        yield
        self._traffic.wait_for_rounds(20)
        self.settle()


def _instances(program, service):
    with contextlib.suppress(AssertionError):  # Spring Cloud Consul fails while its registry does
        return program.instances(service)


def kill_and_restart(bridge, procedure, traffic):
    bridge.strike()
    bridge.reap()
    traffic.wait_for_rounds(10)
    bridge.start_ready(procedure.reaper)
    # It is a standby until the lock of its predecessor has expired.
    until(lambda: bridge.is_ready() and bridge.metric("artemis_bridge_synced"), equals=3, seconds=SETTLE_S)


@pytest.mark.repetition(of="cluster/bridge/test_bridge_java.py::test_applications_move_from_the_java_server_and_back")
@pytest.mark.parametrize("kind", ["eureka", "consul"])
def test_spring_applications_move_one_by_one_and_back_without_a_failed_call(kind, tmp_path):
    with contextlib.ExitStack() as stack:
        # Spring sends no token when it drains, so the applications use the agent's default. The bridge has its own.
        options = {"admin_token": old_servers.ADMIN_TOKEN, "is_default_token": True} if kind == "consul" else {}
        old = stack.enter_context(getattr(old_servers, kind)(tmp_path, **options).running())
        flags = ("--consul", "--check-networks", HOST)
        cluster = stack.enter_context(Cluster(tmp_path / "artemis", size=1, arguments=flags))
        new = cluster.addresses["n1"]
        procedure, traffic = Procedure(kind, old.port, new.url, tmp_path), Traffic()
        if kind == "consul":
            procedure.credentials = [old_servers.create_bridge_token(old, tmp_path)[0]]
        applications = Applications(kind, tmp_path, stack, traffic)
        for port in (*applications.shops, applications.front):
            applications.start(port, old.port)
        traffic.start()
        try:
            applications.settle()

            preview = procedure.run(PREVIEW)
            assert preview.returncode == 0, preview.stderr
            assert all(str(port) in preview.stdout for port in (*applications.shops, applications.front))
            assert listed(new.url) == []

            with procedure.bridge() as bridge:
                for port in applications.shops:
                    applications.move(port, new.http_port)
                with applications.disruption("the restart of Artemis"):
                    cluster.kill("n1")
                    traffic.wait_for_rounds(20)
                    cluster.restart("n1")
                with applications.disruption("the restart of the bridge"):
                    kill_and_restart(bridge, procedure, traffic)

                check = procedure.run(CHECK)
                assert check.returncode == 1, check.stdout + check.stderr
                assert str(applications.front) in check.stdout
                assert not any(str(port) in check.stdout for port in applications.shops)
                applications.move(applications.front, new.http_port)
                until(lambda: procedure.run(CHECK).returncode, equals=0, seconds=SETTLE_S)

                for port in applications.shops:
                    applications.move(port, old.port)
                with applications.disruption(f"the restart of {kind}"):
                    old.kill()
                    old.start()
                    old.wait_until_serving()
                applications.move(applications.front, old.port)
                until(lambda: listed(new.url), equals=["front", "shop", "shop"], seconds=SETTLE_S)
                assert bridge.terminate(SETTLE_S) == 0

            # Giving up the migration leaves Artemis empty, and the applications as they were.
            assert listed(new.url) == ["front", "shop", "shop"]
            traffic.step = "the removal of the copies"
            cleaned = procedure.run(CLEAN)
            assert cleaned.returncode == 0, cleaned.stderr
            assert listed(new.url) == []
            applications.settle()
        finally:
            traffic.stop()
    assert traffic.failures == []


def listed(url):
    """The service of each instance in Artemis."""
    rows = httpx.get(f"{url}/api/instances", timeout=60, trust_env=False, verify=False).json()["instances"]
    return sorted(row["service_id"].lower() for row in rows)


def test_the_commands_for_the_java_server_work_against_its_api(tmp_path):
    """A second node stands in for the old server. ``test_bridge_java.py`` has the real one."""
    with Cluster(tmp_path / "old", size=1) as old, Cluster(tmp_path / "new", size=1) as new:
        old_url, new_url = old.addresses["n1"].url, new.addresses["n1"].url
        procedure = Procedure("artemis", old.addresses["n1"].http_port, new_url, tmp_path)
        policy = RetryPolicy(budget_s=60, read_timeout_s=30)
        stock = Instance(service_id="stock", instance_id="stock-1", url=f"http://{HOST}:9000/", status="up")
        with ArtemisClient([old_url], policy=policy) as before, ArtemisClient([new_url], policy=policy) as after:
            registration = before.register(stock, ttl_ms=600_000)
            assert "stock-1" in procedure.run(PREVIEW).stdout
            with procedure.bridge() as bridge:
                until(lambda: listed(new_url), equals=["stock"], seconds=SETTLE_S)
                check = procedure.run(CHECK)
                assert (check.returncode, "stock-1" in check.stdout) == (1, True)
                registration.unregister()
                after.register(stock, ttl_ms=600_000)
                until(lambda: listed(old_url), equals=["stock"], seconds=SETTLE_S)
                assert procedure.run(CHECK).returncode == 0
                assert bridge.terminate(SETTLE_S) == 0
            assert procedure.run(CLEAN).returncode == 0
            assert (listed(old_url), listed(new_url)) == ([], ["stock"])
