"""A filter that finds nothing says why, and one that is right gets no hint."""

import re
from html import unescape

import pytest

from artemis.api.config.settings import AccessSettings
from tests.support.console import HOSTILE, Console
from tests.support.http import ADMIN, snake_instance

SERVICE_PAGES = ("history", "outages", "checks", "traffic", "listeners", "primaries")
INSTANCE_PAGES = {"services": {}, "find": {}, "service": {"id": "orders"}}
METADATA = {"Version": "1.2-RC", "image": "shop:7", "tags": "edge"}


def post(console, path, **body):
    return console.api.post(f"/api/{path}", body, **ADMIN).raise_for_status().json()


def filled(console):
    instances = [
        snake_instance("orders", "web-1", region_id="lab", zone_id="north", group_id="blue", metadata=METADATA),
        snake_instance("secret", "db-1", region_id="lab", zone_id="vault", metadata={"Owner": "x", "note": HOSTILE}),
    ]
    post(console, "registry/register", instances=instances)
    post(console, "pull-out", instance={"service_id": "secret", "instance_id": "db-1"}, by="Ann", reason="testing")
    for key in ("App/Conf/db", "Vault/key"):
        post(console, "keys/put", key=key, value="")
    post(console, "locks/acquire", name="Jobs/nightly", session=post(console, "sessions/create")["session"]["id"])
    return console


@pytest.fixture
def console():
    return filled(Console())


def hints(console, page, **query):
    found = re.findall(r'<p class="note hint">([^<]*)</p>', console.source(page, **query))
    return unescape(" ".join(found))


def test_an_unknown_service_is_named_on_every_page(console):
    for page, name in [("service", "id"), *((page, "service") for page in SERVICE_PAGES)]:
        assert hints(console, page, **{name: "ordres"}) == "No service named 'ordres'. Did you mean 'orders'?", page
        assert hints(console, page, **{name: "zzz"}) == "No instance of 'zzz' has registered.", page
        assert hints(console, page, **{name: "ORDERS"}) == "", page
    assert "Did you mean 'orders'?" in hints(console, "services", text="ordres")
    assert "Did you mean 'web-1'?" in hints(console, "history", service="orders", instance="web1")


@pytest.mark.slow
def test_a_service_that_is_gone_is_not_unknown(console):
    console.register("order")
    console.cluster.advance(61_000)
    assert [hints(console, page, service="order") for page in SERVICE_PAGES] == [""] * len(SERVICE_PAGES)


@pytest.mark.slow
def test_each_filter_of_instances_that_matches_nothing_is_named(console):
    for filters, expected in [
        ({"metadata": "version=1.2-rc"}, "case-sensitive. Did you mean 'Version=1.2-RC'?"),
        ({"metadata": "version"}, "case-sensitive. Did you mean 'Version'?"),
        ({"metadata": "1.2-RC"}, "A value needs its name. Did you mean 'Version=1.2-RC'?"),
        ({"metadata": "shop:7"}, "A value needs its name. Did you mean 'image=shop:7'?"),
        ({"metadata": "Version=1.3-RC"}, "'Version=1.3-RC'. Did you mean 'Version=1.2-RC'?"),
        ({"zone": "nort", "group": "BLUE"}, "No instance is in the zone 'nort'. Did you mean 'north'?"),
        ({"zone": "NORTH", "group": "green"}, "No instance is in the group 'green'."),
        ({"tag": "edeg"}, "No instance has the tag 'edeg'. Did you mean 'edge'?"),
        ({"team": "shop"}, "No service belongs to the team 'shop'."),
        ({"machine": "10.9.9.9"}, "No instance is on the machine '10.9.9.9'."),
    ]:
        for page, query in INSTANCE_PAGES.items():
            text = hints(console, page, **query, **filters)
            assert text.endswith(expected), (page, text)
            assert text.count("No ") == 1, (page, text)
    for page, query in INSTANCE_PAGES.items():
        assert hints(console, page, **query, metadata="Version=1.2-RC", tag="EDGE", health="down") == ""
    assert "Did you mean 'north'?" in hints(console, "machines", zone="nort")
    assert "team 'shop'" in hints(console, "outages", team="shop")
    assert "<script>" in hints(console, "find", metadata=f"NOTE={HOSTILE}")
    assert "hints" not in console.api.get("/api/instances?zone=nort").json()


@pytest.mark.slow
def test_a_name_in_another_case_is_suggested(console):
    for page, name, typed, meant in [
        ("keys", "prefix", "app/conf/", "App/Conf/"),
        ("keys", "prefix", "App/CONF/D", "App/Conf/d"),
        ("keys", "prefix", "aP", "Ap"),
        ("locks", "prefix", "jobs/N", "Jobs/n"),
        ("history", "actor", "ann", "Ann"),
    ]:
        assert hints(console, page, **{name: typed}).endswith(f"case-sensitive. Did you mean '{meant}'?")
        assert hints(console, page, **{name: meant}) == ""
        assert "Did you mean" not in hints(console, page, **{name: f"{typed}zzz"})


@pytest.mark.parametrize("page", ["history", "outages"])
def test_an_impossible_period_is_named(console, page):
    moment = "2023-11-14T22:13:20"
    assert "Since is after Until" in console.get(page, 400, since="2023-11-14T22:13:21", until=moment).text
    assert hints(console, page, since=moment, until=moment) == ""
    assert "in the future" in hints(console, page, service="orders", since="2023-11-14T23:13:20")


@pytest.mark.slow
def test_hints_name_nothing_that_the_token_may_not_read():
    console = filled(Console(access=AccessSettings(mode="enforce")))
    console.log_in_to_read("orders", "secrez", keys=("App/", "vault/"))
    for page, query in [
        *((page, {"service": "secrez"}) for page in SERVICE_PAGES),
        ("services", {"text": "secrez"}),
        ("find", {"zone": "vaul", "metadata": "owner"}),
        ("find", {"metadata": "x"}),
        ("machines", {"zone": "vaul"}),
        ("history", {"actor": "ann"}),
        ("keys", {"prefix": "vault/"}),
    ]:
        text = hints(console, page, **query)
        assert text, page
        assert "Did you mean" not in text, page
    assert hints(console, "find", zone="vault") == "No instance is in the zone 'vault'."
    assert "Did you mean 'App/Conf'?" in hints(console, "keys", prefix="App/conf")
