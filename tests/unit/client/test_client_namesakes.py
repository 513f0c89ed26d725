"""Servers with one host name and port: their default ids, and what an adapter does when another server has its id."""

import asyncio
import socket
from zlib import crc32

import pytest

from artemis.catalog.commands import Register, Registration, Unregister
from artemis.client import ArtemisClient, Instance
from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.gunicorn_master import Hook
from artemis.client.adapters.listings import SharedListing, WorkerListing
from artemis.client.adapters.serving import ServerOptions
from artemis.model import key_of
from tests.support.client_on_nodes import play

HOST = socket.gethostname()
OPTIONS = ServerOptions(0, 1_000, ())
OWN = Instance(service_id="orders", instance_id="web-80", region_id="lab", url="http://127.0.0.1:80/")
NAMESAKE = OWN.replace(url="http://127.0.0.2:80/")
ADAPTERS = pytest.mark.parametrize("kind", [SharedListing, WorkerListing])


@pytest.fixture
def client():
    with ArtemisClient(["http://127.0.0.1:1"]) as client:
        yield client


@pytest.fixture(autouse=True)
def own_lock_files(tmp_path, monkeypatch):
    """Keeps the claims of these tests from those of tests that run at the same time."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("artemis.client.adapters.claims._HAS_ABSTRACT_SOCKETS", False)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"port": 80}, f"{HOST}-80"),
        ({"port": 80, "ip": ""}, f"{HOST}-80"),
        ({"port": 80, "ip": "127.0.0.2"}, f"{HOST}-127.0.0.2-80"),
        ({"port": 80, "ip": "[0::1]"}, f"{HOST}-::1-80"),
        ({"url": "https://ann:pw@Web.test./a"}, f"{HOST}-Web.test-443"),
        ({"url": "http://proxy:81/", "ip": "127.0.0.2", "port": 82}, f"{HOST}-127.0.0.2-82"),
        ({"url": "unix:///run/a"}, f"{HOST}-{crc32(b'unix:///run/a'):08x}-0"),
        ({"port": 80, "ip": "127.0.0.2", "instance_id": "mine"}, "mine"),
    ],
)
def test_only_a_given_address_is_part_of_the_default_id(client, fields, expected):
    assert client.local_instance("orders", **fields).instance_id == expected


def test_a_process_without_a_port_keeps_its_process_id(client, monkeypatch):
    monkeypatch.setattr("os.getpid", lambda: 7)
    instance = client.local_instance("orders", ip="127.0.0.2")
    monkeypatch.undo()
    assert instance.instance_id == f"{HOST}-7"


@pytest.mark.parametrize(
    ("fields", "bind", "expected"),
    [
        ({}, "127.0.0.2", f"{HOST}-80"),
        ({}, "0.0.0.0", f"{HOST}-80"),
        ({"ip": "127.0.0.2"}, "0.0.0.0", f"{HOST}-127.0.0.2-80"),
        ({"instance_id": "mine"}, "127.0.0.2", "mine"),
    ],
)
def test_the_address_that_gunicorn_binds_is_not_a_given_one(client, fields, bind, expected):
    hook = Hook("orders", {"port": None, **fields}, OPTIONS, None)
    assert hook.instance(client, (bind, 80), is_tls=False).instance_id == expected


async def until(condition):
    while not condition():  # noqa: ASYNC110 - ``play`` has the deadline
        await asyncio.sleep(0.01)


async def start(kind, client):
    listing = kind(client, OWN, OPTIONS)
    await listing.register(None)
    assert await listing.registration.wait()
    return listing


async def register_from_elsewhere(cluster, instance):
    await cluster["n1"].propose(Register((Registration(instance, 1_000),)), timeout_ms=1_000)


def listed_url(cluster):
    record = cluster["n1"].registry.find(key_of(OWN))
    return record and record.instance.url


@ADAPTERS
def test_a_replaced_server_leaves_its_namesake_alone_and_returns_when_that_is_gone(kind):
    async def scenario(client, cluster, hosts):
        listing = await start(kind, client)
        await register_from_elsewhere(cluster, NAMESAKE)
        await until(lambda: "taken its place" in (listing.registration.last_error or ""))
        registry, asked = cluster["n1"].registry, len(hosts.asked)
        renewals = registry.lease_stats.renewals
        await until(lambda: len(hosts.asked) >= asked + 3)
        assert (listed_url(cluster), registry.lease_stats.renewals) == (NAMESAKE.url, renewals)

        await cluster["n1"].propose(Unregister((key_of(OWN),)), timeout_ms=1_000)
        await until(lambda: listing.registration.state == "active")
        assert listed_url(cluster) == OWN.url
        await listing.unregister()
        assert listed_url(cluster) is None

    play(scenario)


@ADAPTERS
def test_a_new_server_replaces_its_predecessor_and_a_replaced_one_removes_nothing(kind):
    async def scenario(client, cluster, hosts):
        await register_from_elsewhere(cluster, NAMESAKE)
        listing = await start(kind, client)
        assert listed_url(cluster) == OWN.url
        await register_from_elsewhere(cluster, NAMESAKE)
        await listing.unregister()
        assert listed_url(cluster) == NAMESAKE.url

    play(scenario)


def test_a_worker_renews_the_registration_of_another_worker_at_its_address():
    async def scenario(client, cluster, hosts):
        listing = await start(SharedListing, client)
        await register_from_elsewhere(cluster, OWN)
        registry = cluster["n1"].registry
        epoch, renewals = registry.find(key_of(OWN)).lease_id, registry.lease_stats.renewals
        await until(lambda: registry.lease_stats.renewals > renewals)
        assert registry.find(key_of(OWN)).lease_id == epoch
        await listing.unregister()

    play(scenario)


def test_a_server_whose_lease_has_expired_does_not_evict_a_namesake_that_came_first(monkeypatch):
    async def scenario(client, cluster, hosts):
        async def propose_second(command, **options):
            if isinstance(command, Register) and listed_url(cluster) is None:
                await propose(Register((Registration(NAMESAKE, 1_000),)), timeout_ms=1_000)
            return await propose(command, **options)

        listing = await start(SharedListing, client)
        propose = cluster["n1"].propose
        hosts.refusing = {"n2.test", "n3.test"}
        monkeypatch.setattr(cluster["n1"], "propose", propose_second)
        await propose(Unregister((key_of(OWN),)), timeout_ms=1_000)
        await until(lambda: listed_url(cluster))
        asked = len(hosts.asked)
        await until(lambda: len(hosts.asked) >= asked + 3)
        assert (listed_url(cluster), listing.registration.state) == (NAMESAKE.url, "lost")
        await listing.unregister()

    play(scenario)


def test_a_namesake_on_the_same_machine_does_not_share_the_claim(tmp_path):
    for instance in (OWN, OWN, NAMESAKE):
        ProcessClaim.to_serve(instance).has_other_holder()
    assert len(list(tmp_path.glob("*.lock"))) == 2
