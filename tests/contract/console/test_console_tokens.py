"""Creating and revoking tokens in the console."""

import asyncio
import logging
import re

import pytest

from artemis.access.tokens import PutToken, Token, UseTokens
from artemis.api.config.settings import AccessSettings
from artemis.api.console import tokens
from artemis.api.console.formatting import last_use
from tests.support.console import HOSTILE, Console, Elements, assert_command_exists
from tests.support.http import ADMIN

HOUR_MS = 3_600_000
LOCK = HOSTILE.replace("*", "")


@pytest.fixture
def console():
    """The viewer has the node's own admin token."""
    console = Console(access=AccessSettings(mode="enforce"))
    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    return console


def create(console, name, right="read", **fields):
    response = console.post("new-token", {"name": name, "right": right, **fields})
    assert response.status_code == 200, response.text
    (secret,) = re.findall(r"artemis_[\w-]+", response.text)
    return secret


def replacement(console, name, right="read"):
    """The form as it is sent with the choice to replace the token ``name``."""
    form = {"name": name, "right": right}
    response = console.post("new-token", form)
    assert (response.status_code, "artemis_" in response.text) == (409, False)
    (choice,) = [each for _, each in Elements(response.text).found if each.get("name") == "replace"]
    return {**form, "replace": choice["value"]}


def works(console, secret):
    return console.api.get("/api/services", authorization=f"Bearer {secret}").status_code == 200


def test_a_secret_is_shown_once_and_its_token_works_until_it_is_revoked(console, caplog):
    caplog.set_level(logging.DEBUG)
    form = {"name": "shop", "right": "operate", "services": "cart*\r\n\r\n Orders* ", "read_keys": "*", "days": "30"}
    response = console.post("new-token", {**form, "locks": f"{LOCK}*"})
    (secret,) = re.findall(r"artemis_[\w-]+", response.text)
    assert response.headers["cache-control"] == "no-store"
    assert "data-state" not in response.text  # a live update would replace it
    assert works(console, secret)
    page = console.get("tokens")
    assert page.rows("Name", "Permission", "Services", "Keys and locks") == [
        ("shop", "operate", "cart*, orders*", f"reads *; locks {LOCK}*")
    ]
    assert page.column("Expires (UTC)") != ["never"]
    elsewhere = [caplog.text, str(response.headers), *map(console.source, ("tokens", "new-token", "api/tokens"))]
    assert not [text for text in elsewhere if secret in text]

    preview = console.get(page.link("revoke-token"))
    assert_command_exists(preview)
    assert "To confirm" not in preview.text
    assert "The token was revoked. Tokens" in console.confirm("revoke-token", preview).text
    assert not works(console, secret)
    assert "Nothing changed." in console.confirm("revoke-token", preview).text


@pytest.mark.slow
def test_a_token_is_replaced_only_on_request_and_only_once(console):
    first = create(console, "shop")
    form = replacement(console, "shop", "operate")
    assert works(console, first)
    second = create(console, **form)
    assert console.post("new-token", form).status_code == 409  # as when the result is reloaded
    assert (works(console, first), works(console, second)) == (False, True)


def test_whoever_replaces_their_own_token_sees_the_new_secret(console):
    console.cookies["artemis-token"] = create(console, "ann", "admin")
    assert works(console, create(console, **replacement(console, "ann", "admin")))


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"name": HOSTILE}, "The name must have 1 to 64 letters"),
        ({"right": "root"}, "right"),
        ({"right": "none"}, "none requires a prefix"),
        ({"services": "orders-"}, "limited to services"),
        ({"right": "register", "services": "pay"}, "write 'pay*'"),
        ({"read_keys": "a/\nconfig/pay"}, "write 'config/pay*'"),
        ({"locks": "a/, b/"}, "not a list"),
        ({"right": "register", "exact_services": "pay*"}, "not a list or a pattern"),
        ({"right": "register", "services": "shop-, cart-"}, "not a list"),
        ({"days": "0"}, "days"),
        ({"days": "soon"}, "days: must be a number"),
    ],
)
def test_a_wrong_field_is_named_and_the_input_is_kept(console, fields, problem):
    form = {"name": "shop", "right": "read", **fields}
    response = console.post("new-token", form)
    assert response.status_code == 400
    assert problem in Elements(re.search(r'id="failure"[^>]*>([^<]*)</p>', response.text)[1]).text
    assert form["name"] in [each.get("value") for _, each in Elements(response.text).found]
    assert not len(console.node.registry.tokens)


def test_a_certificate_token_has_no_secret(console):
    response = console.post("new-token", {"name": "gateway", "right": "read", "certificate": "on"})
    assert "It has no secret." in response.text
    assert console.get("tokens").column("Name") == ["gateway certificate"]


@pytest.mark.slow
def test_revoking_ones_own_or_the_last_admin_token_needs_its_name(console):
    own, other = create(console, "ann", "admin"), create(console, "bob", "admin")
    asyncio.run(console.node.propose(PutToken(Token("expired", b"x" * 32, "admin", ends_at_ms=1)), timeout_ms=1_000))
    console.cookies["artemis-token"] = own
    assert console.get("tokens").column("Name") == ["ann yours", "bob", "expired"]
    mine = console.get("revoke-token", name="ann")
    assert ("that you are using" in mine.text, "the last admin token" in mine.text) == (True, False)
    console.confirm("revoke-token", console.get("revoke-token", name="bob"))
    assert not works(console, other)

    again = console.confirm("revoke-token", mine, 409, sure="ann")
    assert "the last admin token" in again.text
    console.confirm("revoke-token", again, 400)
    assert works(console, own)
    done = console.post("revoke-token", {**again.hidden_fields(), "sure": "ann"})
    assert "The token was revoked. Log in" in console.get(done.headers["location"], 401).text


def test_only_an_administrator_creates_and_revokes_tokens(console):
    console.cookies["artemis-token"] = console.token("operate")
    for action in ("new-token", "revoke-token"):
        assert "requires the admin permission" in console.get(action, 403, name="operate").text
        assert console.post(action, {"name": "operate", "right": "admin", "replace": "operate"}).status_code == 403
    assert [token.right for token in console.node.registry.tokens] == ["operate"]


@pytest.mark.slow
def test_tokens_come_in_pages_and_are_searched(console, monkeypatch):
    monkeypatch.setattr(tokens, "PAGE_ROWS", 2)
    for name in ("c-bot", "ann", "b-bot"):
        create(console, name)
    first = console.get("tokens")
    assert (first.column("Name"), console.get(first.link("after=")).column("Name")) == (["ann", "b-bot"], ["c-bot"])
    assert console.get("tokens", text="BOT").column("Name") == ["b-bot", "c-bot"]


def test_the_last_use_is_no_more_precise_than_its_record(console):
    create(console, "shop", days="1")
    assert console.get("tokens").column("Last used") == ["not yet"]
    now_ms = console.node.registry.tokens.get("shop").ends_at_ms - 24 * HOUR_MS
    asyncio.run(console.node.propose(UseTokens(("shop",), now_ms - 5_000), timeout_ms=1_000))
    assert console.get("tokens").column("Last used") == ["in the last 24 hours"]
    # The token may have been used for another day without a new record.
    assert [last_use(1, hours * HOUR_MS) for hours in (25, 100)] == ["in the last 2 days", "about 4 days ago"]
