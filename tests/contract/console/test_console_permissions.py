"""The console offers the actions that the API would allow, and no others."""

import asyncio
from hashlib import sha256
from urllib.parse import urlencode

import pytest

from artemis.access.tokens import PrefixToken, PutPrefixToken
from artemis.api.config.settings import AccessSettings
from artemis.api.console.actions import ACTIONS
from artemis.api.console.permissions import OPERATIONS, Permissions
from artemis.api.console.viewer import COOKIE
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import ClientCredentials
from tests.support.console import Console
from tests.support.http import NOW_MS, snake_instance
from tests.support.loopback import LoopbackCluster

OF_SERVICE = {"pull-out", "bring-back", "unregister", "canary", "enable-primary"}


def secured(right, *services, mode="enforce"):
    console = Console(access=AccessSettings(mode=mode), consul=True)
    admin = {"authorization": f"Bearer {console.token('admin')}"}
    instances = [
        snake_instance(service, name, region_id="lab", ip="10.0.0.1", status="up")
        for service in ("orders", "cart")
        for name in "ab"
    ]
    assert console.api.post("/api/registry/register", {"instances": instances}, **admin).status_code == 200
    order = {"instance": {"service_id": "orders", "instance_id": "b"}, "by": "ann", "reason": "testing"}
    assert console.api.post("/api/pull-out", order, **admin).status_code == 200
    console.cookies[COOKIE] = console.token(right, *services)
    return console


def offered(console, page, **query):
    return {link.partition("?")[0] for link in console.get(page, **query).links()} & ACTIONS.keys()


def test_each_action_has_an_operation():
    assert {name for name in OPERATIONS if not name.startswith("view")} == ACTIONS.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("token", "of_orders", "of_cart", "of_cluster"),
    [
        (["read"], set(), set(), set()),
        (["register", "orders"], {"unregister"}, set(), set()),
        (["operate", "orders"], OF_SERVICE, set(), set()),
        (["operate"], OF_SERVICE, OF_SERVICE - {"bring-back"}, {"pull-out"}),
        (["admin"], OF_SERVICE, OF_SERVICE - {"bring-back"}, {"pull-out", "lead"}),
    ],
)
def test_pages_offer_what_the_token_may_do(token, of_orders, of_cart, of_cluster):
    console = secured(*token)
    assert offered(console, "service", id="orders") == of_orders
    assert offered(console, "service", id="cart") == of_cart
    assert offered(console, "instance", service="orders", instance="a") == of_orders - {"bring-back", "enable-primary"}
    assert offered(console, "traffic") == of_orders & {"bring-back"}
    assert offered(console, "machines") | offered(console, "members") == of_cluster


def test_a_viewer_without_a_token_is_offered_what_leads_to_the_login():
    assert offered(Console(), "members") == {"lead"}


@pytest.mark.slow
def test_a_mode_that_only_warns_offers_everything_and_logs_nothing(caplog):
    assert offered(secured("read", mode="warn"), "service", id="orders") == OF_SERVICE
    assert "refuse" not in caplog.text


@pytest.mark.slow
def test_a_token_for_registrations_unregisters_its_own_instance():
    console = secured("register", "orders")
    for name, is_last in (("b", False), ("a", True)):
        preview = console.get("unregister", service="orders", instance=name, region="lab")
        assert ("without an available instance" in preview.text) == is_last
        assert "Unregistered." in console.confirm("unregister", preview, sure="orders").text
    other = console.get("unregister", service="cart", instance="a", region="lab")
    assert "may not register" in console.confirm("unregister", other, status=403).text


@pytest.mark.anyio
async def test_keys_and_locks_follow_the_prefixes_of_the_token():
    node = LoopbackCluster()["n1"]
    for right in ("read", "operate"):
        token = PrefixToken(right, sha256(right.encode()).digest(), right, locks=("shop/",), write_keys=("shop/",))
        await node.propose(PutPrefixToken(token), timeout_ms=1_000)
    authorizer = Authorizer(node, AccessSettings(mode="enforce"), lambda: NOW_MS)
    reader, operator = (Permissions(authorizer, ClientCredentials("10.0.0.9", each)) for each in (b"read", b"operate"))
    assert [reader.allow("edit-key", name) for name in ("shop/a", "cart/a", None)] == [True, False, True]
    assert [operator.allow("revoke", name) for name in ("shop/a", "cart/a")] == [True, False]
    assert not reader.allow("revoke", "shop/a")
    assert [each.allow("dismiss", "orders") for each in (reader, operator)] == [False, True]
    assert not operator.allow("new-token", None)
    assert not authorizer.refused


def test_a_token_for_keys_only_sees_when_its_page_may_be_out_of_date():
    console = Console(access=AccessSettings(mode="enforce"))
    token = PrefixToken("keys", sha256(b"keys").digest(), "none", read_keys=("shop/",))
    asyncio.run(console.node.propose(PutPrefixToken(token), timeout_ms=1_000))
    console.cookies[COOKIE] = "keys"
    assert "may be out of date" not in console.get("keys").text
    console.node.cut_off = True
    page = console.get("keys", prefix="shop/")
    assert "No quorum. This page may be out of date." in page.text
    assert "n2" not in page.text  # the members are in the report, which it may not read
    console.node.cut_off, console.node.apply_lag_ms = False, 60_000
    assert "not ready. This page may be out of date." in console.get("keys", prefix="other/").text


class Team:
    """A team's token in the console of a registry that it shares with others."""

    def __init__(self):
        console = self.console = secured("operate", "orders")
        self.admin = {"authorization": "Bearer admin"}
        prefixes = {"read_keys": ("",), "write_keys": ("shop/", "shared/shop/")}
        token = PrefixToken("team", sha256(b"team").digest(), "operate", ("orders",), **prefixes)
        asyncio.run(console.node.propose(PutPrefixToken(token), timeout_ms=1_000))
        console.cookies[COOKIE] = "team"

        self.post("pull-out", machine={"ip": "10.0.0.1"}, by="ann", reason="r")
        session = self.post("sessions/create", ttl_ms=60_000)["session"]["id"]
        for key, owner in ("shop/plain", None), ("shop/ephemeral", session), ("cart/a", None), ("shared/a", None):
            self.post("keys/put", key=key, value="", session=owner)
        holder = console.api.send("PUT", "/v1/session/create", headers=self.admin).json()["ID"]
        assert console.api.send("PUT", f"/v1/kv/shop/lock?acquire={holder}", headers=self.admin).json() is True

    def post(self, path, **body):
        response = self.console.api.post(f"/api/{path}", body, **self.admin)
        assert response.status_code == 200, response.text
        return response.json()

    def entry(self, key):
        return self.console.api.get(f"/api/keys/get?key={key}", **self.admin).json()["entry"]


@pytest.mark.slow
def test_every_form_that_a_team_reaches_by_links_opens():
    console = Team().console
    pages, forms = ["service?id=orders", "service?id=cart", "traffic", "machines", "find?machine=10.0.0.1"], set()
    pages += ["keys", *(f"keys?prefix={each}" for each in ("shop/", "cart/", "shared/"))]
    while pages:
        links = {each for each in console.get(pages.pop()).links() if "?" in each and each.split("?")[0] in ACTIONS}
        pages += links - forms
        forms |= links
    assert any(each.startswith("bring-back?") for each in forms)
    assert not [each for each in forms if "ip=" in each or "cart" in each]
    assert {each for each in forms if each.startswith("edit-key")} == {
        f"edit-key?{urlencode([parameter])}"
        for parameter in (("key", "shop/plain"), ("key", "shop/lock"), ("prefix", "shop/"), ("prefix", "shared/"))
    }


@pytest.mark.slow
def test_a_team_edits_a_key_that_a_consul_session_holds():
    team = Team()
    before = team.entry("shop/lock")
    fields = {**team.console.get("edit-key", key="shop/lock").hidden_fields(), "encoding": "lf", "value": "new"}
    form = "".join(f"{name}={text}\r\n" for name, text in fields.items()).encode()
    assert team.console.send("edit-key", form, **{"content-type": "text/plain"}).status_code == 303
    after = team.entry("shop/lock")
    assert (after["value"], after["session"], after["lock_index"]) == ("bmV3", before["session"], before["lock_index"])
