"""Traefik's Consul provider with ``watch: true`` follows another region. It then never polls."""

import contextlib
import time

import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.regions import link
from jepsen_lite.waiting import eventually
from tests.cluster.calls import checked
from tests.support.backends import METADATA, backend, through
from tests.support.programs import CONSUL_PAGE, Place, _traefik, require_programs, running
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_traefik_follows_a_replacement_through_failover_and_in_a_datacenter(tmp_path):
    require_programs()
    with contextlib.ExitStack() as stack:
        eu, us = (
            stack.enter_context(
                checked(StandardCluster(tmp_path / name, size=1, arguments=["--region", name, "--consul"]))
            )
            for name in ("eu", "us")
        )
        steady, failing, starting = (stack.enter_context(backend()) for _ in range(3))

        def key(port):
            return {"region_id": "eu", "service_id": "orders", "instance_id": f"o-{port}"}

        def register(port):
            instance = {**key(port), "zone_id": "a", "ip": HOST, "port": port, "metadata": METADATA}
            eu.manage("/api/registry/register", {"instances": [{**instance, "lease_ttl_ms": 600_000}]})

        register(steady)
        register(failing)
        link(eu, us, "us")
        us.manage("/api/failover", {"service_id": "orders", "regions": ["eu"]})
        proxies = []
        for name, endpoint in (("failover", ""), ("datacenter", "      datacenter: eu\n")):
            place = Place(us, 0, tmp_path / name, *free_ports(1))
            place.directory.mkdir()
            (recipe,) = place.snippets("Traefik", CONSUL_PAGE)
            config = recipe.replace("    endpoint:\n", f"    endpoint:\n{endpoint}")
            stack.enter_context(running(place.directory, *_traefik(place, config)))
            proxies.append(through(place.port))

        def all_use(*ports):
            assert [look() for look in proxies] == [set(ports)] * 2

        eventually(lambda: all_use(steady, failing), "both proxies start")
        began = time.monotonic()
        eu.manage("/api/registry/unregister", {"instance_keys": [key(failing)]})
        register(starting)
        eventually(lambda: all_use(steady, starting), "both proxies follow")
        print(f"followed after {time.monotonic() - began:.1f} s")  # noqa: T201
