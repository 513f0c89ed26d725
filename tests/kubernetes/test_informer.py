"""The paths of list-and-watch that a running sync takes only every minute or so, with shorter intervals."""

import asyncio

import pytest

from artemis.api.programs.kubernetes import api_server
from artemis.api.programs.kubernetes import informer as informers
from jepsen_lite.waiting import until_async
from tests.kubernetes.watching import assert_a_deletion_is_found_after_a_watch_from, following

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_watch_is_reopened_without_a_gap_and_notices_a_server_that_hangs(plane, namespace, monkeypatch):
    monkeypatch.setattr(informers, "WATCH_LIMIT_S", 0.2)
    monkeypatch.setattr(api_server, "PAGE_SIZE", 1)

    async def scenario():
        for name in ("a", "b"):
            namespace.service(name)
        async with following(namespace) as (informer, versions):
            await until_async(lambda: len(versions) >= 3)
            assert set(informer.objects) == {"a", "b"}
            plane.delete(namespace.name, "services/a")
            created = namespace.service("c")["metadata"]["resourceVersion"]
            await until_async(lambda: set(informer.objects) == {"b", "c"} and int(versions[-1]) >= int(created))
            plane.api_server.pause()
            try:
                await until_async(lambda: informer.outage_s > 0)
                assert set(informer.objects) == {"b", "c"}
            finally:
                plane.api_server.resume()
            await until_async(lambda: informer.outage_s == 0)

    asyncio.run(scenario())


def test_a_watch_from_a_future_version_stays_silent_until_the_periodic_list(namespace, monkeypatch):
    monkeypatch.setattr(informers, "WATCH_LIMIT_S", 0.5)
    monkeypatch.setattr(informers, "RELIST_S", 0.1)
    assert_a_deletion_is_found_after_a_watch_from("999999999", namespace)
