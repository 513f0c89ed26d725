"""The simulated Spring applications send what the real ones send, and work with every registry. Speed is not tested."""

from __future__ import annotations

import asyncio
import re

import httpx
import orjson
import pytest

from benchmarks.large_lists import ListReport
from benchmarks.spring import consul_estate, eureka_estate
from benchmarks.spring.estate import Estate, Registry
from benchmarks.spring.figures import SpringReport
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import until_async
from tests.support import spring
from tests.support.benchmark import figures_of
from tests.support.recording_proxy import proxying

pytestmark = [pytest.mark.cluster, pytest.mark.repetition, pytest.mark.slow, pytest.mark.needs("java", "javac", "mvn")]

DISCOVERY = "spring.cloud.consul.discovery."
SETTINGS = {
    "defaults": {},
    # As in docs/sizing.md
    "lean": {
        DISCOVERY + "catalog-services-watch.enabled": "false",
        "management.health.consul.enabled": "false",
        "spring.cloud.discovery.client.health-indicator.enabled": "false",
    },
    # As in docs/consul.md and docs/eureka.md
    "recipe": {
        DISCOVERY + "query-passing": "true",
        DISCOVERY + "heartbeat.enabled": "true",
        DISCOVERY + "heartbeat.ttl": "10s",
        DISCOVERY + "health-check-critical-timeout": "1m",
        "spring.cloud.loadbalancer.cache.ttl": "1s",
    },
    "eureka": {
        "eureka.client.registry-fetch-interval-seconds": 1,
        "eureka.instance.lease-renewal-interval-in-seconds": 1,
    },
}


def kinds_of(proxy):
    """The distinct requests, without what differs between applications."""
    kinds = set()
    for packet in proxy.packets:
        if head := re.match(rb"(GET|PUT|POST|DELETE) (\S+) HTTP/1.1\r\n(.*?)\r\n\r\n", packet.data, re.DOTALL):
            path = re.sub(
                rb"(?<=service/)service-\d+|[^/]*service-\d+[^/?]*|SERVICE-\d+|(?<==)\d+(?=&|$)", b"*", head[2]
            )
            path = path.replace(b"status=DOWN", b"status=UP")  # a heartbeat may fall into the shutdown
            kinds.add((head[1], path, *sorted(re.findall(rb"(?i)^accept[^\r]*", head[3], re.MULTILINE))))
    return kinds


def checks_of(proxy):
    bodies = [orjson.loads(each.data[each.data.index(b'{"ID"') :]) for each in proxy.requests(b'{"ID"')]
    return {
        orjson.dumps({**body["Check"], "HTTP": "HTTP" in body["Check"]}, option=orjson.OPT_SORT_KEYS) for body in bodies
    }


async def run_simulated(name, proxy):
    registry = Registry("Artemis", [(HOST, proxy.port)], [])
    if name == "eureka":
        estate = eureka_estate.EurekaEstate(registry, 1, 1)
        await estate.register_all()
    else:
        estate = consul_estate.ConsulEstate(registry, 1, consul_estate.PROFILES[name], *free_ports(1))
    await estate.arrive(1_000)
    await until_async(lambda: estate.counts["ticks"] >= 2)
    if name in ("defaults", "lean"):
        await until_async(lambda: estate.counts["probes"])
    if name in ("defaults", "recipe"):
        await until_async(lambda: proxy.requests(b"&index="))
    await estate.stop(estate.applications[0])
    assert not estate.counts["failures"], estate.last_failure


async def run_real(name, proxy, directory):
    settings = {"spring.application.name": "service-0", **SETTINGS[name]}
    if name == "eureka":
        settings |= {"eureka.client.service-url.defaultZone": f"{proxy.url}/eureka/", "eureka.instance.hostname": HOST}
        awaited = [b"/delta", b"PUT "]
    else:
        settings |= {
            "spring.cloud.consul.host": HOST,
            "spring.cloud.consul.port": proxy.port,
            DISCOVERY + "hostname": HOST,
        }
        awaited = [b"/register", *([] if name == "lean" else [b"&index=", b"/status/leader"])]
    profile = "eureka-client" if name == "eureka" else "consul-client"
    with spring.running(profile, *free_ports(1), directory, settings) as program:
        await asyncio.to_thread(program.wait_until_serving)
        await until_async(lambda: all(map(proxy.requests, awaited)))
        async with httpx.AsyncClient(base_url=program.url, trust_env=False, verify=False, timeout=30) as client:
            await client.get("/actuator/health")
            await client.get("/call/service-0")
        await asyncio.to_thread(program.terminate, 60)


@pytest.mark.parametrize("name", SETTINGS)
def test_the_simulated_applications_send_what_spring_sends(name, tmp_path, monkeypatch):
    monkeypatch.setattr(Estate, "phase_s", lambda _estate, _period_s: 0)
    monkeypatch.setattr(eureka_estate, "SHUTDOWN_S", 0)

    async def compare(port):
        async with proxying(port) as real, proxying(port) as simulated:
            await run_real(name, real, tmp_path)
            await run_simulated(name, simulated)
        assert kinds_of(simulated) == kinds_of(real)
        assert checks_of(simulated) == checks_of(real)

    with Cluster(tmp_path / "cluster", size=1, arguments=["--consul", "--check-networks=127.0.0.0/8"]) as cluster:
        asyncio.run(compare(cluster.addresses["n1"].http_port))


@pytest.mark.needs("consul")
@pytest.mark.parametrize("estate", ["consul-recipe", "eureka-recipe"])
def test_a_small_estate_runs_against_all_three_registries(estate):
    spring.class_path("eureka-server")  # here, so that the deadline of the benchmark does not include the build
    options = ("--only", estate, "--applications", "20", "--seconds", "3", "--warm-up", "0", "--no-settle")
    rows = figures_of("spring", *options, kind=SpringReport).rows
    assert [row.registry.split()[0].lower() for row in rows] == ["artemis", "artemis", estate.partition("-")[0]]
    for row in rows:
        assert row.failures == 0
        assert min(row.rest.cpu_percent, row.rest.requests_per_s, row.deploy.requests_per_s) > 0


def test_the_large_lists_are_measured_at_each_size():
    rows = figures_of("large-lists", "--size", "10", "--size", "200", "--runs", "1", kind=ListReport).rows
    assert [row.instances for row in rows] == [10, 200]
    assert rows[0].full_list_bytes < rows[1].full_list_bytes
