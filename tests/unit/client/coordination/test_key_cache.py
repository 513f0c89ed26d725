"""``keys.follow(persist=True)``: an application starts during an outage with the keys that it last saw."""

import asyncio
import os
import time

import httpx
import pytest

from artemis.client import ArtemisClient, InvalidInput, Refused, RetryPolicy, Unavailable
from artemis.client.coordination import key_cache
from artemis.client.testing import registry
from jepsen_lite.waiting import until

QUICK = RetryPolicy(budget_s=0.2, backoff_max_s=0.01)


@pytest.fixture
def running():
    with registry() as running:
        with running.client() as client:
            client.keys.put("shop/color", b"\xffblue")
            client.keys.put("mail/password", "secret")
        yield running


def values(view):
    return {name: entry.value for name, entry in view.items()}


def store(running, directory, *prefixes):
    with running.client(cache_dir=directory) as client:
        for prefix in prefixes:
            client.keys.follow(prefix, persist=True)


def responding(status):
    """Return a transport that always responds with ``status``, and the list of its requests."""
    requests = []
    return httpx.MockTransport(lambda request: requests.append(request) or httpx.Response(status)), requests


def during_an_outage(directory, prefix="shop/"):
    with ArtemisClient(["n1"], transport=responding(503)[0], policy=QUICK, cache_dir=directory) as client:
        return values(client.keys.follow(prefix, persist=True))


def test_an_application_starts_from_disk_and_catches_up(running, tmp_path):
    store(running, tmp_path, "shop/")
    (path,) = tmp_path.iterdir()
    os.utime(path, (time.time() - 600,) * 2)
    with running.client() as writer:
        writer.keys.delete("shop/color")
        writer.keys.put("shop/size", "9")
    running.available = False
    with running.client(cache_dir=tmp_path, policy=QUICK) as client:
        settings = client.keys.follow("shop/", persist=True)
        assert (values(settings), settings.stale) == ({"color": b"\xffblue"}, True)
        assert settings.age_s >= 600
        assert path.stat().st_mtime < time.time() - 599
        running.available = True
        until(lambda: not settings.stale)
        assert values(settings) == {"size": b"9"}
        until(lambda: during_an_outage(tmp_path), equals={"size": b"9"})


def test_the_asyncio_client_shares_the_file(running, tmp_path):
    async def follow():
        async with running.async_client(cache_dir=tmp_path, policy=RetryPolicy(attempts_max=1)) as client:
            return values(await client.keys.follow("shop/", persist=True))

    assert asyncio.run(follow()) == during_an_outage(tmp_path) == {"color": b"\xffblue"}
    running.available = False
    assert asyncio.run(follow()) == {"color": b"\xffblue"}


def test_only_the_chosen_prefixes_are_stored_and_only_their_owner_can_read_them(running, tmp_path):
    with running.client(cache_dir=tmp_path) as client:
        client.keys.follow("mail/")
        client.keys.follow("shop/")
        assert list(tmp_path.iterdir()) == []
        client.keys.follow("shop/", persist=True)
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600]
    with pytest.raises(Unavailable):
        during_an_outage(tmp_path, "mail/")


def test_persist_requires_a_directory(running):
    with running.client() as client, pytest.raises(InvalidInput, match="persist: requires a client with cache_dir"):
        client.keys.follow("shop/", persist=True)


def test_a_refused_token_is_no_outage(running, tmp_path):
    store(running, tmp_path, "shop/")
    with ArtemisClient(["n1"], transport=responding(403)[0], policy=QUICK, cache_dir=tmp_path) as client:
        with pytest.raises(Refused):
            client.keys.follow("shop/", persist=True)


def test_only_the_first_prefix_waits_for_the_nodes(running, tmp_path, monkeypatch):
    store(running, tmp_path, "shop/", "mail/")
    with ArtemisClient(["n1"], transport=responding(503)[0], policy=QUICK, cache_dir=tmp_path) as client:
        client.keys.follow("shop/", persist=True)
        monkeypatch.setattr("artemis.client.coordination.key_view.read_keys", None)
        mail = client.keys.follow("mail/", persist=True)
        assert (values(mail), mail.stale) == ({"password": b"secret"}, True)


@pytest.mark.sample(1)
@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[:-1], lambda data: data.replace(b"lo", b"LO")])
def test_a_damaged_file_is_never_used_and_is_replaced(running, tmp_path, damage, caplog):
    store(running, tmp_path, "shop/")
    (path,) = tmp_path.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(Unavailable):
        during_an_outage(tmp_path)
    assert "ignored the cached keys 'shop/'" in caplog.text
    store(running, tmp_path, "shop/")
    assert during_an_outage(tmp_path) == {"color": b"\xffblue"}


def test_what_a_lagging_process_has_written_is_not_confirmed(running, tmp_path):
    with running.client() as client:
        old = client.keys.list("shop/")
        client.keys.put("shop/color", "green")
        new = client.keys.list("shop/")
    current = key_cache.KeyCache(tmp_path, "shop/")
    current.save(new, 2, None)
    key_cache.KeyCache(tmp_path, "shop/").save(old, 1, None)
    current.save(new, 2, None)
    assert during_an_outage(tmp_path) == {"color": b"green"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("cause", ["directory", "size"])
def test_keys_that_cannot_be_stored_are_still_followed(running, tmp_path, monkeypatch, caplog, cause):
    if cause == "size":
        monkeypatch.setattr(key_cache, "FILE_BYTES_MAX", 10)
    else:
        (tmp_path / "cache").touch()
    with running.client(cache_dir=tmp_path / "cache") as client:
        settings = client.keys.follow("shop/", persist=True)
        client.keys.put("shop/color", "green")
        until(lambda: values(settings), equals={"color": b"green"})
    assert caplog.text.count("cannot write the keys 'shop/' to disk") == 1
