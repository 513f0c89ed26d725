"""A search by address finds exactly the instances that are or were there, also once the state has forgotten them."""

from random import Random
from urllib.parse import urlencode

import pytest

from artemis.api.config.settings import AccessSettings
from artemis.api.service.history import conversion
from artemis.catalog import tombstones
from artemis.part import StateLimits
from tests.support.console import Console
from tests.support.http import ADMIN, snake_instance

SHORT = StateLimits(changes_max=3)
HOSTS = {
    "10.0.0.1": ("10.0.0.1",),
    "10.0.0.10": ("10.0.0.10",),
    "[fd00::1]": ("[fd00::1]", "[FD00:0::0001]"),
    "web.example": ("web.example", "Web.Example."),
}
"""The spellings of each host."""
PORTS = (80, 8080)


def search(console, text, **headers):
    found = console.api.get(f"/api/why?{urlencode({'ip': text})}", **headers).json()["reasons"]
    return [each for each in found if each["code"] not in ("registration-warning", "omitted")]


def codes(console, text):
    return sorted((each.get("instance_id", ""), each["code"]) for each in search(console, text))


def forget_changes(console):
    for number in range(2 * SHORT.changes_max):
        console.register("busy", ip="10.9.9.9", url=None, lease_ttl_ms=600_000, metadata={"version": str(number)})


def random_address(random):
    """The fields of a registration, and the hosts and ports at which that instance is."""
    (host, port), (url_host, url_port) = [(random.choice(list(HOSTS)), random.choice(PORTS)) for _ in range(2)]
    ip = random.choice(HOSTS[host]).strip("[]")
    url = f"http://ann:secret@{random.choice(HOSTS[url_host])}:{url_port}/path?key=secret"
    return random.choice(
        [
            ({"ip": ip, "port": port, "url": None}, {(host, port)}),
            ({"ip": None, "port": 0, "url": url}, {(url_host, url_port)}),
            ({"ip": ip, "port": 0, "url": url}, {(host, url_port), (url_host, url_port)}),
            ({"ip": ip, "port": port, "url": url}, {(host, port), (url_host, url_port)}),
        ]
    )


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.repetition) for seed in range(2, 20))])
@pytest.mark.parametrize("source", ["history", "history without tombstones", "state"])
def test_exactly_the_instances_that_had_an_address_are_found(source, seed, monkeypatch):
    console = Console(None if source == "state" else SHORT)
    if source == "state":
        console.api.app.state.deps.layer.recorder._store = None
    elif source != "history":
        monkeypatch.setattr(tombstones, "ROWS_MAX", 1)
    random, now, ever = Random(seed), {}, {}
    for _ in range(30):
        name = random.choice("abcdefghijkl")
        if name in now and random.random() < 0.4:
            console.api.post("/api/instances/unregister", {"service_id": "orders", "instance_id": name})
            del now[name]
        else:
            fields, now[name] = random_address(random)
            console.register(name=name, **fields)
            ever.setdefault(name, set()).update(now[name])
    forget_changes(console)

    for host, spellings in HOSTS.items():
        for port in (None, *PORTS, 8):
            wanted = {(host, each) for each in PORTS if port in (None, each)}
            spelled = random.choice(spellings)
            texts = [f"{spelled}:{port}", f"http://{spelled}:{port}/other"] if port else [spelled.strip("[]")]
            for text in texts:
                found = {each["instance_id"]: each for each in search(console, text) if "instance_id" in each}
                assert set(found) == {name for name in ever if ever[name] & wanted}, text
                gone = {name for name in found if found[name]["code"] in ("unregistered", "removed")}
                assert gone == set(found) - set(now), text
                moved = {name for name in found if found[name]["text"].startswith("It was at")} - gone
                assert moved == {name for name in set(found) - gone if not now[name] & wanted}, text
    database = console.api.app.state.deps.layer.recorder._store
    assert database is None or "secret" not in "".join(database._writer.iterdump())


def with_expired():
    """``web-80`` has moved and expired, and ``web-81`` has expired. The state no longer has their changes."""
    console = Console(SHORT)
    console.register(name="web-80", ip="10.0.0.2", port=80, url=None)
    for port in (80, 81):
        console.register(name=f"web-{port}", port=port, url=f"http://web.example:{port}/")
    console.cluster.advance(61_000)
    forget_changes(console)
    return console


@pytest.mark.slow
def test_the_console_finds_an_expired_instance_by_each_address_that_it_had():
    console = with_expired()
    for text in ("10.0.0.1:80", "http://web.example/", "10.0.0.2:80", "10.0.0.2"):
        page = console.get("find", text=text)
        assert (page.text.count("Its lease expired"), "web-80" in page.text, "web-81" in page.text) == (1, True, False)
        assert ("It was at 10.0.0.2" in page.text) == text.startswith("10.0.0.2")


@pytest.mark.slow
def test_the_events_of_earlier_releases_tell_the_ports_of_removals(monkeypatch):
    monkeypatch.setattr(conversion, "public_addresses", lambda _instance: ())
    console = with_expired()
    assert codes(console, "10.0.0.1:80") == [("web-80", "expired")]
    assert codes(console, "10.0.0.1:9") == [("", "never-seen")]


@pytest.mark.slow
def test_without_a_history_a_port_is_not_guessed():
    console = with_expired()
    console.api.app.state.deps.layer.recorder._store = None
    assert codes(console, "10.0.0.1:80") == [("", "incomplete")] * 2
    assert "The port of 2 removed instances at 10.0.0.1" in console.get("find", text="10.0.0.1:80").text
    assert codes(console, "10.0.0.1") == [("", "incomplete"), ("web-80", "expired"), ("web-81", "expired")]


@pytest.mark.slow
def test_a_limited_token_finds_only_its_services():
    console = Console(SHORT, access=AccessSettings(mode="enforce"))
    for port in range(80, 86):
        instances = [snake_instance(name, name, region_id="lab", port=port, url=None) for name in ("orders", "secret")]
        console.api.post("/api/registry/register", {"instances": instances}, **ADMIN)
    console.log_in_to_read("orders")
    for text in ("192.168.1.100", "192.168.1.100:80"):
        page = console.get("why", ip=text)
        assert ("orders" in page.text, "secret" in page.text) == (True, False)


@pytest.mark.slow
def test_a_registered_instance_is_listed_for_any_spelling_of_its_ipv6_address():
    console = Console()
    for port in (80, 81):
        console.register(name=f"web-{port}", ip="fd00:0::1", port=port)
    assert console.get("find", text="[FD00::0001]:80").column("Instance") == ["web-80"]
    assert console.get("find", text="fd00::1").column("Instance") == ["web-80", "web-81"]


@pytest.mark.slow
def test_the_work_of_the_database_does_not_grow_with_the_events_of_other_addresses():
    console = with_expired()
    connection = console.api.app.state.deps.layer.recorder._store

    def steps():
        search(console, "10.0.0.1:80")  # writes what is queued
        counted = []
        connection._writer.set_progress_handler(lambda: counted.append(1), 10)
        assert codes(console, "10.0.0.1:80") == [("web-80", "expired")]
        connection._writer.set_progress_handler(None, 0)
        return len(counted)

    before = steps()
    others = [snake_instance("jobs", str(port), region_id="lab", port=port, lease_ttl_ms=5_000) for port in range(500)]
    console.api.post("/api/registry/register", {"instances": others})
    console.cluster.advance(6_000)
    assert steps() < 1.5 * before
