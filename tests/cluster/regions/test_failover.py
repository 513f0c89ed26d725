"""Real clients and proxies fail over between two real regions, and back, without knowing of regions."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import httpx
import pytest

from artemis.client import Check, Instance, ServiceTransport
from artemis.regions.failover import FAILBACK_AFTER_MS
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.regions import link
from jepsen_lite.registry import REGION, ZONE
from jepsen_lite.waiting import until, until_async
from tests.cluster.calls import checked
from tests.support import programs, spring
from tests.support.backends import REQUESTS, backend, checked_backend, through
from tests.support.java_sdk import HURRIED, Sdk
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_S = 60 + FAILBACK_AFTER_MS / 1000
BY = {"by": "ann", "reason": "a test"}


def instance(region, service_id, port, instance_id="db-1"):
    address = {"ip": HOST, "port": port, "url": f"http://{HOST}:{port}/"}
    return Instance(service_id=service_id, instance_id=instance_id, region_id=region, zone_id=ZONE, **address)


class Regions:
    """This region imports ``eu``. Each test has its own service."""

    def __init__(self, cluster, dns_port, plain_port, here, eu):
        self.cluster, self.dns_port, self.here, self.eu = cluster, dns_port, here, eu
        self.url = f"http://{HOST}:{plain_port}"
        """For the Java SDK, which supports neither TLS nor tokens."""

    def set_policy(self, service_id):
        self.cluster.manage("/api/failover", {"service_id": service_id, "regions": ["eu"], **BY})

    def place(self, directory):
        directory.mkdir()
        return programs.Place(self.cluster, self.dns_port, directory, *free_ports(1))


@pytest.fixture(scope="module")
def regions(tmp_path_factory):
    directory, (dns_port, plain_port) = tmp_path_factory.mktemp("regions"), free_ports(2)
    arguments = ["--dns-listen", f"{HOST}:{dns_port}", "--check-networks", "127.0.0.0/8"]
    arguments += [f"--plain-listen={HOST}:{plain_port}", f"--anonymous-read={HOST}"]
    with (
        checked(StandardCluster(directory / "eu", size=1, arguments=["--region", "eu"])) as exporter,
        checked(StandardCluster(directory / "here", size=1, arguments=arguments)) as importer,
        exporter.client() as eu,
        importer.client() as here,
    ):
        link(exporter, importer, REGION)
        yield Regions(importer, dns_port, plain_port, here, eu)


@contextlib.contextmanager
def envoy(regions, directory, service_name, settings=""):
    """Envoy with the configuration of the manual, for another resource name. Yields its port."""
    place = regions.place(directory)
    command = programs.envoy(place)
    config = Path(command[2])
    eds = "      eds_cluster_config:\n"
    config.write_text(config.read_text().replace(eds, f"{settings}{eds}        service_name: {service_name}\n"))
    with programs.running(directory, *command):
        yield place.port


def reached_through(port):
    """A function that returns the backends that a proxy uses now, or None while it fails."""

    def reached():
        with contextlib.suppress(OSError):
            return through(port)()

    return reached


def test_callers_move_to_the_other_region_when_checks_fail_or_instances_are_pulled_out_and_move_back(regions, tmp_path):
    programs.require_programs()
    haproxy = regions.place(tmp_path / "haproxy")
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(checked_backend()) for _ in range(2)]
        local = [instance(REGION, "orders", each.server_port, f"db-{n}") for n, each in enumerate(servers, 1)]
        for each in local:
            regions.here.register(each, checks=[Check(type="http", url="/health", interval_ms=1_000)])
        remote = stack.enter_context(backend())
        regions.eu.register(instance("eu", "orders", remote))
        regions.set_policy("orders")
        until(lambda: len(regions.here.lookup("orders").instances), equals=2)
        until(lambda: len(regions.here.lookup("orders@eu").instances), equals=1)

        http = stack.enter_context(httpx.Client(transport=ServiceTransport(regions.here), timeout=30))
        stack.enter_context(programs.running(haproxy.directory, *programs.haproxy(haproxy)))
        envoy_port = stack.enter_context(envoy(regions, tmp_path / "envoy", "orders"))
        callers = {
            # An error of this caller fails the test: the service is never empty in between.
            "ServiceTransport": lambda: {http.get("http://orders/").json() for _ in range(REQUESTS)},
            "HAProxy": reached_through(haproxy.port),
            "Envoy": reached_through(envoy_port),
        }

        def all_reach(*ports):
            expected = {name: set(ports) for name in callers}
            until(lambda: {name: reached() for name, reached in callers.items()}, equals=expected, seconds=SETTLE_S)

        first, second = (each.port for each in local)
        all_reach(first, second)
        servers[0].healthy = False
        all_reach(second)
        servers[1].healthy = False
        all_reach(remote)
        assert regions.here.lookup("orders").imports["eu"].state == "current"
        servers[0].healthy = servers[1].healthy = True
        all_reach(first, second)

        for each in local:
            regions.here.pull_out(each, **BY)
        all_reach(remote)
        for each in local:
            regions.here.bring_back(each, **BY)
        all_reach(first, second)


def test_envoy_reads_an_import_by_name_and_uses_a_lower_priority_before_the_registry_notices(regions, tmp_path):
    programs.require_programs()
    ejection = "      outlier_detection: {consecutive_5xx: 1, max_ejection_percent: 100, base_ejection_time: 600s}\n"
    with (
        backend() as remote,
        envoy(regions, tmp_path / "named", "stock@eu") as named,
        envoy(regions, tmp_path / "plain", "stock", ejection) as plain,
    ):
        with backend() as local:
            regions.here.register(instance(REGION, "stock", local))
            regions.eu.register(instance("eu", "stock", remote))
            regions.set_policy("stock")
            until(reached_through(named), equals={remote})
            until(reached_through(plain), equals={local})
        until(reached_through(plain), equals={remote})
        assert [each.port for each in regions.here.lookup("stock").instances] == [local]


@pytest.mark.repetition
def test_the_java_sdk_follows_an_import_and_a_failover(regions, class_path, tmp_path):
    local, sdk = instance(REGION, "billing", 1), Sdk(tmp_path / "sdk.log")
    regions.here.register(local)
    regions.set_policy("billing")

    async def hears(kind, *ids):
        def heard():
            return (kind, set(ids)) in [(event.type, event.ids) for event in sdk.events]

        await until_async(heard, f"it hears {kind} of {ids}", SETTLE_S)
        sdk.events.clear()

    async def follow():
        async with sdk.running(class_path, REGION, ZONE):
            await sdk.open("watcher", regions.url, HURRIED)
            await sdk.listen("watcher", "billing")
            await hears("reload", "db-1")
            await sdk.listen("watcher", "billing@eu")
            await hears("reload")
            await asyncio.to_thread(regions.eu.register, instance("eu", "billing", 2))
            await hears("new", "db-1@eu")
            assert await sdk.service("watcher", "billing") == {"db-1"}
            await asyncio.to_thread(regions.here.pull_out, local, **BY)
            await hears("new", "db-1@eu")
            assert await sdk.service("watcher", "billing") == {"db-1@eu"}
            await asyncio.to_thread(regions.here.bring_back, local, **BY)
            await hears("delete", "db-1")
            assert await sdk.service("watcher", "billing@eu") == {"db-1@eu"}

    asyncio.run(follow())
    assert sdk.unexpected_alarms() == []


@pytest.mark.repetition
def test_spring_fetches_a_remote_region_through_the_eureka_api(regions, tmp_path):
    properties = {
        "spring.application.name": "shop",
        "eureka.instance.hostname": HOST,
        "eureka.client.service-url.defaultZone": f"{regions.url}/eureka/",
        "eureka.client.register-with-eureka": "false",
        "eureka.client.registry-fetch-interval-seconds": 1,
        "eureka.client.fetch-remote-regions-registry": "eu",
        "eureka.client.availability-zones.eu": "eu-1a",
    }
    local = regions.here.register(instance(REGION, "users", 1))
    remote = regions.eu.register(instance("eu", "users", 2))
    regions.set_policy("users")
    with spring.running("eureka-client", *free_ports(1), tmp_path, properties) as application:

        def sees(*ports):
            until(
                lambda: application.instances("users"),
                equals=[f"http://{HOST}:{port}" for port in ports],
                seconds=SETTLE_S,
            )

        application.wait_until_serving()
        sees(1, 2)
        local.unregister()
        sees(2)  # once, although it is a failover record now too
        regions.eu.register(instance("eu", "users", 3, "db-2"))
        remote.unregister()
        sees(3)
