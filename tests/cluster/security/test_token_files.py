"""A token file that changes while its client holds a lock, against a node that enforces permissions."""

import asyncio
import time

import orjson
import pytest

from artemis.api.programs.mirror.connections import artemis_client
from artemis.api.programs.mirror.registry import Registry, Write
from artemis.client import ArtemisClient, Instance
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1, arguments=["--access=enforce"])) as cluster:
        yield cluster


def new_token(cluster, name, **limits):
    request = {"id": name, "right": "register", "locks": [""], "write_keys": [""], "read_keys": [""]}
    return orjson.loads(cluster.manage("/api/tokens/create", request | limits))["token"]


def wait_for_renewals(lock):
    deadline = lock.deadline
    until(lambda: lock.deadline > deadline + 2 or not lock.held)
    assert lock.held


def test_a_lock_keeps_its_token_and_other_calls_use_the_new_one(cluster, tmp_path):
    path = tmp_path / "token"
    path.write_text(new_token(cluster, "old"))
    with ArtemisClient([cluster.addresses["n1"].url], token_file=path) as client:
        registration = client.register(Instance(service_id="orders", instance_id="1", url="http://a/"), ttl_ms=3000)
        with client.lock("job", ttl_ms=6000) as lock, client.session() as session:
            path.write_text(new_token(cluster, "new"))
            wait_for_renewals(lock)
            client.keys.put("owned", "", session=session, lock=lock)
        assert client.keys.get("owned") is None

        cluster.manage("/api/tokens/delete", {"id": "old"})
        with client.lock("job", timeout_s=0):
            renewed = registration.last_renewed
            until(lambda: registration.last_renewed > renewed)


def test_a_lock_survives_a_new_secret_for_its_token(cluster, tmp_path):
    path = tmp_path / "token"
    path.write_text(new_token(cluster, "replaced"))
    with ArtemisClient([cluster.addresses["n1"].url], token_file=path) as client:
        with client.lock("other", ttl_ms=6000) as lock:
            with client._parts.runtime.lock:  # the client sees the refusal only after the file has changed
                path.write_text(new_token(cluster, "replaced", force=True))
            wait_for_renewals(lock)


def instance_of(service_id):
    return Instance(service_id=service_id, instance_id="1", url="http://a/")


def test_a_registration_keeps_its_token_when_the_file_is_reused(cluster, tmp_path):
    path = tmp_path / "token"
    path.write_text(new_token(cluster, "first", services=["first"]))
    with ArtemisClient([cluster.addresses["n1"].url], token_file=path) as client:
        registration = client.register(instance_of("first"), ttl_ms=3000)
        path.write_text(new_token(cluster, "second", services=["second"]))
        written_at = time.monotonic()
        until(lambda: registration.last_renewed > written_at)
        registration.unregister()
        assert not client.lookup("first").instances
        client.register(instance_of("second"))


def test_a_command_uses_the_new_token_for_what_its_own_does_not_cover(cluster, tmp_path):
    async def main():
        urls = [cluster.addresses["n1"].url]
        async with artemis_client(urls, None, token_file=path, cacert=None, cert=None, key=None) as client:
            path.write_text(new_token(cluster, "b", services=["b"], locks=["b"]))
            registry = Registry(client)
            instances = [instance_of("a"), instance_of("b")]
            results = await registry.register([Write(each, 0) for each in instances], 60_000)
            assert [result.error for result in results.values()] == [None, None]
            assert not await registry.renew(Write(each, results[each.key].epoch) for each in instances)
            async with client.lock("b") as new, client.lock("a") as own:
                assert (new.held, own.held) == (True, True)

    path = tmp_path / "token"
    path.write_text(new_token(cluster, "a", services=["a"], locks=["a"]))
    asyncio.run(main())
