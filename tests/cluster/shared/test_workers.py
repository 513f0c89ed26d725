"""Worker processes share one instance, over real connections to real nodes."""

import asyncio
import multiprocessing
import subprocess
import sys
import time
from pathlib import Path

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

TTL_MS = 4_000


def blocking_worker(urls, instance):
    with ArtemisClient(urls) as client:
        client.register(instance, TTL_MS)


def asyncio_worker(urls, instance):
    async def main():
        async with AsyncArtemisClient(urls) as client:
            await client.register(instance, TTL_MS)

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("worker", [blocking_worker, asyncio_worker])
def test_the_instance_outlives_a_forked_worker_and_goes_with_the_last_one(cluster, service, worker):
    urls = [address.url for address in cluster.addresses.values()]
    instance = Instance(service_id=service, instance_id="a", url="http://127.0.0.1:9/")
    with ArtemisClient(urls) as observer:
        with ArtemisClient(urls) as first:
            registration = first.register(instance, TTL_MS)
            child = multiprocessing.get_context("fork").Process(target=worker, args=(urls, instance))
            child.start()
            child.join()
            assert child.exitcode == 0
            alone_at = time.monotonic() + 1.25 * TTL_MS / 1000
            until(lambda: registration.last_renewed > alone_at, "renewals for more than a TTL", 30)
            assert [event.event for event in observer.history(service)] == ["changed"] * 3 + ["registered"]
        assert observer.lookup(service).instances == ()


def test_the_command_line_shares_an_instance_with_a_running_program(cluster, service):
    urls = [address.url for address in cluster.addresses.values()]
    url = "http://localhost/"
    artemis = [Path(sys.executable).with_name("artemis")]
    options = ["--server", urls[0], "--url", url]
    with ArtemisClient(urls) as client:
        registration = client.register(Instance(service_id=service, instance_id="a", url=url), 9_000)
        program = ["--", sys.executable, "-c", "import time; time.sleep(1)"]
        subprocess.run([*artemis, "run", service, "--instance", "a", *options, *program], check=True, timeout=60)
        assert client.lookup(service).instances
        subprocess.run([*artemis, "register", service, "a", *options], check=True, timeout=60)
        (static,) = client.lookup(service, versions=True).versions
        until(lambda: registration.version == static, "the program shares the registration", 30)
        assert registration.state == "active"
        registration.unregister()
        assert client.lookup(service, versions=True).versions == (static,)
        assert "unregistered" not in [event.event for event in client.history(service)]
