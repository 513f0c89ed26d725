"""The console's pages for locks, primaries and keys, as a browser without scripts uses them."""

from __future__ import annotations

import html
import json
import logging
import re
from base64 import b64decode, b64encode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.common.coordination.limits import KEY_VALUE_BYTES_MAX
from artemis.api.config.settings import AccessSettings
from artemis.api.console import coordination_pages, key_versions, values
from tests.support import loopback
from tests.support.console import HOSTILE, Console, Elements, assert_command_exists
from tests.support.http import ADMIN, NOW_MS


def call(console, path, **body):
    response = console.api.post(f"/api/{path}", body, **ADMIN)
    assert response.status_code == 200, response.text
    return response.json()


def put(console, key, value, **fields):
    return call(console, "keys/put", key=key, value=b64encode(value).decode(), **fields)["revision"]


def entry(console, key):
    return console.node.registry.keys.by_name.get(key)


def new_session(console, name="worker"):
    return call(console, "sessions/create", name=name)["session"]["id"]


def acquire(console, lock, session_name, **fields):
    return call(console, "locks/acquire", name=lock, session=new_session(console, session_name), **fields)["claim"]


def hidden_fields(page):
    return {each["name"]: each["value"] for tag, each in page.found if tag == "input" and each.get("type") == "hidden"}


def follow(console, response):
    assert response.status_code == 303, response.text
    return console.get(response.headers["location"])


def as_sent_by_a_browser(text):
    return re.sub(r"\r\n|\r|\n", "\r\n", text).replace("\0", "\ufffd")


class Editor:
    """The form for a key, as it was when it was opened."""

    def __init__(self, console, response=None, **query):
        self.console = console
        source = console.source("edit-key", **query) if response is None else response.text
        self.page = Elements(source)
        selected = [("encoding", each["value"]) for _, each in self.page.found if "selected" in each]
        self.fields = hidden_fields(self.page) | dict(selected)
        self.text = html.unescape(re.search(r"<textarea[^>]*>\n?(.*)</textarea>", source, re.DOTALL)[1])

    def save(self, text=None, headers=None, **fields):
        sent = {**self.fields, **fields, "value": self.text if text is None else text}
        body = "".join(f"{name}={as_sent_by_a_browser(value)}\r\n" for name, value in sent.items())
        return self.console.send("edit-key", body.encode(), **{"content-type": "text/plain", **(headers or {})})


# Locks


def test_holders_and_waiters_are_listed_in_order():
    console = Console()
    holder, *_ = (acquire(console, "reports", name, value="aMO2") for name in ("first", "second", "third"))
    for name in "ab":
        acquire(console, "pool", name, limit=3)
    listing = console.get("locks")
    assert listing.rows("Lock", "Fencing token", "Waiters") == [
        ("pool", "", "0"),
        ("reports", str(holder["token"]), "2"),
    ]
    assert "2 of at most 3" in listing.text
    assert console.get("locks", prefix="rep").column("Lock") == ["reports"]
    page = console.get(listing.link("name=reports"))
    assert page.rows("Holder", "State", "Value") == [(f"first {holder['session'][:8]}", "held", "hö")]
    assert [(position, name.split()[0]) for position, name in page.rows("Position", "Waiter")] == [
        ("1", "second"),
        ("2", "third"),
    ]
    assert page.column("Event") == ["granted"]


@pytest.mark.slow
def test_a_revocation_waits_for_the_holder_unless_it_is_forced():
    console = Console()
    acquire(console, "reports", "first"), acquire(console, "reports", "second")
    confirm = console.get(console.get("locks").link("revoke?"))
    assert "The first waiter is second" in confirm.text
    page = follow(console, console.post("revoke", hidden_fields(confirm)))
    assert "Revoked. The lock passes on when" in page.text
    assert [(name.split()[0], state) for name, state in page.rows("Holder", "State")] == [
        ("first", "revoked (operator)")
    ]
    page = follow(console, console.post("revoke", {**hidden_fields(confirm), "force": "on"}))
    assert "The former holder may still be working" in page.text
    assert page.column("Holder")[0].startswith("second")


def test_a_lock_on_hold_is_shown_and_ends_with_its_revocation():
    console = Console()
    first, _ = acquire(console, "reports", "first"), acquire(console, "reports", "second")
    call(console, "locks/hold", name="reports", session=first["session"], hold_ms=300_000)
    assert console.get("locks").column("State") == ["on hold, 5m left"]
    confirm = console.get(console.get("locks").link("revoke?"))
    assert "passes on at once" in confirm.text
    page = follow(console, console.post("revoke", hidden_fields(confirm)))
    assert "no longer has the lock" in page.text
    assert page.column("Holder")[0].startswith("second")


def test_an_old_form_does_not_revoke_the_next_holder():
    console = Console()
    first, _ = acquire(console, "reports", "first"), acquire(console, "reports", "second")
    link = console.get("locks").link("revoke?")
    form = hidden_fields(console.get(link))
    call(console, "locks/release", name="reports", session=first["session"])
    page = follow(console, console.post("revoke", {**form, "force": "on"}))
    assert "Nothing changed." in page.text
    assert page.column("State") == ["held"]
    assert "no longer holds this lock" in console.get(link).text
    assert console.post("revoke", {"name": "reports"}).status_code == 400


def consul_lock(console, key, token=None, session=None, **terms):
    """Acquire ``key`` through Consul's API, and return the session."""
    headers = {"authorization": f"Bearer {token}"} if token else ADMIN
    if session is None:
        body = {"Name": "patroni", "LockDelay": "0s", **terms}
        session = console.api.send(
            "PUT", "/v1/session/create", content=json.dumps(body).encode(), headers=headers
        ).json()["ID"]
    assert console.api.send("PUT", f"/v1/kv/{key}?acquire={session}", content=b"x", headers=headers).json() is True
    return session


@pytest.mark.slow
def test_consul_locks_come_in_pages_and_their_keys_say_what_ends_with_the_session(monkeypatch):
    monkeypatch.setattr(coordination_pages, "PAGE_ROWS", 1)
    console = Console(consul=True)
    for key in "dcb":
        consul_lock(console, f"db/{key}")
    consul_lock(console, "db/a", Behavior="delete")
    put(console, "db/ephemeral", b"", session=new_session(console))
    put(console, "db/plain", b"")
    pages = [console.get("locks")]
    while "Next page" in pages[-1].text:
        pages.append(console.get(pages[-1].link("after_key=")))
    assert [page.column("Key") for page in pages] == [["db/a"], ["db/b"], ["db/c"], ["db/d"]]
    assert console.get("locks", prefix="db/c").column("Key") == ["db/c"]
    for key, fate in ("a", "is deleted"), ("b", "is released, and keeps its value"), ("ephemeral", "is deleted"):
        page = console.get("keys", key=f"db/{key}")
        assert f"When that session ends, the key {fate}." in page.text
        assert ("Release" in page.text) == (key != "ephemeral")


@pytest.mark.slow
def test_releasing_a_consul_lock_needs_force_and_spares_a_successor_and_unseen_locks():
    console = Console(consul=True)
    first = consul_lock(console, "db/leader")
    link = console.get("locks").link("release-lock")
    preview = console.get(link)
    assert "Select Force" in console.confirm("release-lock", preview, 400).text
    consul_lock(console, "db/other", session=first)
    current = console.confirm("release-lock", preview, 409, force="on")
    assert current.column("Key of the session") == ["db/leader", "db/other"]
    assert "The session was destroyed" in console.confirm("release-lock", current, force="on").text
    assert entry(console, "db/leader").session_id is None
    second = consul_lock(console, "db/leader")
    assert "Nothing changed." in console.confirm("release-lock", current, force="on").text
    assert "no longer holds this lock" in console.get(link).text
    assert entry(console, "db/leader").session_id == second


@pytest.mark.slow
def test_consul_locks_are_seen_by_key_prefix_and_released_only_by_their_token_or_an_admin():
    console = Console(consul=True, access=AccessSettings(mode="enforce"))
    own, other = (call(console, "tokens/create", id=name, right="none", write_keys=["db/"])["token"] for name in "ab")
    session = consul_lock(console, "db/leader", own)
    consul_lock(console, "pay/leader")
    console.cookies["artemis-token"] = other
    page = console.get("locks")
    assert (page.rows("Key", ""), "patroni" in page.text) == ([("db/leader", "")], False)
    assert "pay/leader" not in console.get("locks", 403, prefix="pay/").text
    form = {"key": "db/leader", "session": session, "force": "on"}
    assert "another token has created" in console.post("release-lock", form).text
    assert entry(console, "db/leader").session_id == session
    console.cookies["artemis-token"] = own
    console.confirm("release-lock", console.get(console.get("locks").link("release-lock")), force="on")
    assert entry(console, "db/leader").session_id is None


@pytest.mark.parametrize(("field", "home"), [("read_keys", "keys"), ("write_keys", "keys"), ("locks", "locks")])
def test_a_token_for_keys_or_locks_starts_at_their_page(field, home):
    console = Console(access=AccessSettings(mode="enforce"))
    secret = call(console, "tokens/create", id="a", right="none", **{field: ["db/"]})["token"]
    for wanted, shown in ("", home), ("services", home), ("locks?prefix=db/", "locks?prefix=db%2F"):
        assert console.post("log-in", {"token": secret, "next": wanted}).headers["location"] == shown
    assert console.api.get("/ui/", cookie=f"artemis-token={secret}").headers["location"] == home
    console.cookies["artemis-token"] = secret
    console.get(home)


# Primaries


@pytest.mark.slow
def test_both_kinds_of_primary_are_listed_and_moved():
    console = Console()
    for name in "abc":
        console.register("proxy", name)
        console.register("orders", name)
        acquire(console, "primary/orders", name, instance={"service_id": "orders", "instance_id": name})
    call(console, "primaries/enable", service_id="proxy")
    assert console.get("primaries").rows("Service", "Primary", "Chosen by", "Next candidates") == [
        ("orders", "a", "a lock", "b, c"),
        ("proxy", "a", "the cluster", "b, c"),
    ]
    form = hidden_fields(console.get("move-primary", service="proxy"))
    assert follow(console, console.post("move-primary", {**form, "to": "c"})).column("Primary") == ["c"]
    follow(console, console.post("move-primary", {"service": "orders", "to": "c"}))
    lock = console.get("locks", name="primary/orders")
    assert lock.column("State") == ["revoked (moved)"]
    assert lock.rows("Position", "Instance") == [("1", "c"), ("2", "b")]
    console.get("move-primary", 404, service="unknown")


# Keys


@pytest.mark.slow
def test_keys_are_browsed_by_folder_and_in_pages():
    console = Console()
    puts = [{"op": "put", "key": f"config/orders/k{number:03}", "value": "c2VjcmV0"} for number in range(101)]
    call(console, "keys/transaction", operations=puts)
    put(console, "config/motd", b"hello")
    root = console.get("keys")
    assert root.column("Key") == ["config/"]
    config = console.get(root.link("prefix=config"))
    assert config.rows("Key", "Size") == [("orders/", ""), ("motd", "5 B")]
    first = console.get(config.link("orders"))
    assert len(first.column("Key")) == 100
    assert "secret" not in first.text
    assert console.get(first.link("after=")).column("Key") == ["k100"]
    assert "hello" in console.get(config.link("key=config%2Fmotd")).text


def test_a_key_is_created_only_if_it_does_not_exist():
    console = Console()
    first, second = Editor(console, prefix="config/"), Editor(console, prefix="config/")
    assert "Saved." in follow(console, first.save("one\ntwo", key="config/a=b ")).text
    assert second.save("other", key="config/a=b ").status_code == 409
    assert entry(console, "config/a=b ").value == b"one\ntwo"


@pytest.mark.parametrize(
    ("value", "encoding"),
    [
        (b"", "lf"),
        (b"\nfirst\n\tsecond \n\n", "lf"),
        (b"\r\nfirst\r\nsecond\r\n", "crlf"),
        ("\ufeffgröße \u2028 &amp; </textarea>\r\nvalue=x".encode(), "crlf"),
        (b"mixed\r\nendings\n", "base64"),
        (b"lone\rreturn", "base64"),
        (b"nul\0", "base64"),
        (bytes(range(256)), "base64"),
        pytest.param(b"\n" * KEY_VALUE_BYTES_MAX, "lf", id="largest text"),
        pytest.param(b"\xff" * KEY_VALUE_BYTES_MAX, "base64", id="largest binary"),
    ],
)
def test_saving_keeps_every_byte_that_was_not_edited(value, encoding):
    console = Console()
    revision = put(console, "k", value)
    editor = Editor(console, key="k")
    assert editor.fields["encoding"] == encoding
    follow(console, editor.save())
    assert entry(console, "k").revision > revision
    assert entry(console, "k").value == value


@pytest.mark.slow
@given(st.binary() | st.text().map(str.encode) | st.text("a\r\n\0\x85").map(str.encode))
def test_every_value_survives_a_text_area(value):
    text, encoding = values.editable(b64encode(value).decode())
    assert b64decode(values.submitted(as_sent_by_a_browser(text), encoding)) == value


@pytest.mark.parametrize("ending", [b"\n", b"\r\n"])
def test_an_edit_keeps_line_endings_flags_and_session(ending):
    console = Console()
    session = new_session(console)
    put(console, "k", b"a" + ending, flags=2**64 - 1, session=session)
    editor = Editor(console, key="k")
    follow(console, editor.save(editor.text + "b\n"))
    saved = entry(console, "k")
    assert (saved.value, saved.flags, saved.session_id) == (b"a" + ending + b"b" + ending, 2**64 - 1, session)


def test_a_binary_value_is_shown_with_escapes():
    console = Console()
    put(console, "k", b"\x00\\x00\xff\x1b[2J\r" + "ö\x85".encode())
    assert r"\x00\\x00\xff\x1b[2J\x0dö\xc2\x85" in console.get("keys", key="k").text


def test_a_conflict_changes_nothing_and_keeps_the_draft():
    console = Console()
    put(console, "k", b"old")
    editor = Editor(console, key="k")
    put(console, "k", b"theirs", flags=7)
    response = editor.save("mine")
    assert (response.status_code, entry(console, "k").value) == (409, b"theirs")
    again = Editor(console, response)
    assert "Changes since you opened it" in again.page.text
    assert "- old + theirs" in again.page.text
    follow(console, again.save())
    assert (entry(console, "k").value, entry(console, "k").flags) == (b"mine", 7)


@pytest.mark.slow
def test_a_draft_outlives_its_login_and_is_never_submitted_by_the_next():
    console = Console(access=AccessSettings(mode="enforce"))
    secret = console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    put(console, "k", b"old")
    editor, draft = Editor(console, key="k"), "\n" * (KEY_VALUE_BYTES_MAX - 1) + "x"
    console.cookies.clear()
    assert 'name="value"' not in editor.save(draft, {"sec-fetch-site": "cross-site"}).text
    carried = hidden_fields(Elements(editor.save(draft).text))

    def send(page, typed, **headers):
        body = "".join(f"{name}={value}\r\n" for name, value in {"secret": typed, **carried}.items())
        return console.send(page, body.encode(), **{"content-type": "text/plain", **headers})

    wrong = send("log-in?form=edit-key", "artemis_wrong")
    assert (wrong.status_code, "artemis_wrong" in wrong.text) == (401, False)
    assert hidden_fields(Elements(wrong.text)) == carried
    accepted = send("log-in?form=edit-key", secret)
    assert (accepted.status_code, accepted.headers["location"]) == (307, "resume?form=edit-key")
    console.cookies["artemis-token"] = secret
    assert send("resume?form=edit-key", secret, **{"sec-fetch-site": "cross-site"}).status_code == 403
    resumed = send("resume?form=edit-key", secret)
    assert (secret in resumed.text, entry(console, "k").value) == (False, b"old")
    follow(console, Editor(console, resumed).save())
    assert entry(console, "k").value == draft.encode()


def test_a_deleted_key_is_not_brought_back_unasked():
    console = Console()
    put(console, "k", b"old")
    editor = Editor(console, key="k")
    call(console, "keys/delete", key="k")
    assert "the key was deleted after you opened it" in editor.save().text
    assert entry(console, "k") is None


@pytest.mark.slow
def test_a_failed_save_says_why_and_keeps_the_draft():
    console = Console()
    put(console, "k", b"old")
    editor = Editor(console, key="k")
    failures = [
        (editor.save("not base64 ö", encoding="base64"), 400, "not valid base64", "not base64 ö"),
        (editor.save("x" * (KEY_VALUE_BYTES_MAX + 1)), 400, "value:", "x" * (KEY_VALUE_BYTES_MAX + 1)),
    ]
    console.cluster.leader_id = None
    failures.append((editor.save("new"), 503, "no leader", "new"))
    for response, status, message, draft in failures:
        shown = Editor(console, response)
        assert (response.status_code, shown.text) == (status, draft)
        assert message in shown.page.text
    assert editor.save("x" * 3 * KEY_VALUE_BYTES_MAX).status_code == 413
    assert editor.save("new", {"sec-fetch-site": "cross-site"}).status_code == 403
    assert console.post("edit-key", {**editor.fields, "value": "new"}).status_code == 400
    assert entry(console, "k").value == b"old"


def test_a_key_is_deleted_only_as_it_was_shown():
    console = Console()
    put(console, "a/k", b"old")
    outdated = hidden_fields(console.get("delete-key", key="a/k"))
    put(console, "a/k", b"new")
    assert "Nothing was deleted" in follow(console, console.post("delete-key", outdated)).text
    current = hidden_fields(console.get("delete-key", key="a/k"))
    assert "Deleted." in follow(console, console.post("delete-key", current)).text
    assert entry(console, "a/k") is None


def test_values_are_in_no_url_command_or_log(caplog):
    caplog.set_level(logging.DEBUG)
    console = Console()
    put(console, "k", b"hunter2")
    editor = Editor(console, key="k")
    saved, conflict = editor.save("hunter2!"), editor.save("hunter2?")
    pages = [follow(console, saved), Elements(conflict.text), editor.page, console.get("delete-key", key="k")]
    exposed = [caplog.text, str(saved.headers), *(link for page in pages for link in page.links())]
    exposed += [page.text.partition("Command:")[2] for page in pages]
    assert not re.search("hunter2|aHVudGVy", " ".join(exposed))


# All pages


@pytest.fixture
def hostile():
    """A console with ``HOSTILE`` as every name and value, and the query of each page."""
    console = Console()
    name = HOSTILE.lower()
    for instance_id in (name, f"{name}2"):
        console.register(name, instance_id)
    call(console, "primaries/enable", service_id=name)
    value = b64encode(name.encode()).decode()
    token = acquire(console, name, name, value=value)["token"]
    acquire(console, name, name, value=value)
    put(console, name, name.encode() * 2)
    revision = put(console, name, name.encode())
    pages = [("locks", {}), ("locks", {"name": name}), ("revoke", {"name": name, "token": token}), ("primaries", {})]
    pages += [("move-primary", {"service": name}), ("keys", {"prefix": name})]
    pages += [("key-version", {"key": name, "revision": revision}), ("keys", {"history": 1})]
    pages += [("keys", {"history": 1, "prefix": name}), ("restore-keys", {"prefix": name, "to": revision - 1})]
    return console, pages + [(page, {"key": name}) for page in ("keys", "edit-key", "delete-key")]


@pytest.mark.slow
def test_names_and_values_stay_text(hostile):
    console, pages = hostile
    for name, query in pages:
        page = console.get(name, **query)
        assert "<img src=x onerror=alert(2)>" in page.text, name
        assert [each["src"][:7] for tag, each in page.found if tag in ("script", "img")] == ["static/"] * 4


@pytest.mark.parametrize(
    ("page", "query"),
    [
        ("services", {"health": "odd", "zone": "typed"}),
        ("service", {"id": "orders", "health": "odd", "zone": "typed"}),
        ("find", {"health": "odd", "text": "typed"}),
        ("machines", {"sort": "odd", "text": "typed"}),
        ("checks", {"verdict": "odd", "text": "typed"}),
        ("history", {"since": "noon", "actor": "typed"}),
        ("outages", {"until": "noon", "service": "typed"}),
        ("locks", {"before": "odd", "prefix": "typed"}),
        ("keys", {"history": "1", "before": "odd", "prefix": "typed"}),
    ],
)
def test_a_refused_filter_is_shown_in_its_form(page, query):
    console = Console()
    console.register()
    found = [attributes for _, attributes in console.get(page, 400, **query).found]
    assert [each for each in found if each.get("id") == "failure"]
    assert [each for each in found if each.get("value") == "typed"]


@pytest.mark.slow
def test_the_footers_name_commands_and_requests_that_work(hostile):
    console, pages = hostile
    for name, query in pages:
        page = console.get(name, **query)
        assert_command_exists(page)
        for link in page.links():
            if link.startswith("api/"):
                console.get(link)


@pytest.mark.slow
def test_the_pages_show_and_do_only_what_the_token_covers():
    console = Console(access=AccessSettings(mode="enforce"))
    for name in ("shop/a", "shop/rw/b", "pay/c"):
        put(console, name, b"value of " + name.encode())
        acquire(console, name, "worker")
    console.get("keys", 401)
    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    revocation = console.get("locks", name="pay/c").link("revoke?")
    console.cookies["artemis-token"] = console.token("operate")
    assert "value of" not in console.get("keys", 403, key="shop/a").text
    console.get("locks", 403)

    prefixes = {"read_keys": ["shop/"], "write_keys": ["shop/rw/"], "locks": ["pay/"]}
    console.cookies["artemis-token"] = call(console, "tokens/create", id="shop", right="none", **prefixes)["token"]
    assert "Enter a prefix that your token covers" in console.get("keys", prefix="pay/").text
    assert console.get("keys").column("Key") == ["shop/"]
    assert console.get("keys", prefix="shop/").column("Key") == ["rw/", "a"]
    console.get("keys", 403, key="pay/c")
    console.get("edit-key", 403, key="pay/c")
    assert Editor(console, key="shop/a").save("new").status_code == 403
    assert "Saved." in follow(console, Editor(console, key="shop/rw/b").save("new")).text
    locks = console.get("locks")
    assert locks.column("Lock") == ["pay/c"]
    assert "shop/a" not in locks.text
    for prefix, offered in (("shop/", {"keys"}), ("shop/rw/", {"keys", "edit-key", "delete-key"})):
        links = console.get("keys", prefix=prefix).links()
        assert {link.partition("?")[0] for link in links if "?key=" in link} == offered
    assert not [link for link in locks.links() if link.startswith("revoke?")]
    assert console.post("revoke", hidden_fields(console.get(revocation))).status_code == 403
    console.get("primaries", 403)
    assert {"keys", "locks"} == {"keys", "locks", "tokens", "services", "primaries"} & set(locks.links())
    assert not [link for link in console.get("keys", key="shop/a").links() if link.startswith("key-version")]
    assert "may not use 'shop/'" in console.get("restore-keys", prefix="shop/", to="1").text

    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    assert "reads shop/*; writes shop/rw/*; locks pay/*" in console.get("tokens").column("Keys and locks")


@pytest.mark.slow
def test_a_deleted_key_is_found_compared_and_restored_but_never_over_a_newer_value():
    console = Console()
    put(console, "a/k", b"same\nlimit = 1\n")
    put(console, "a/k", b"same\nlimit = 2\n", flags=7)
    call(console, "keys/delete", key="a/k")
    (history,) = [link for link in console.get("keys", prefix="a/").links() if "history=1" in link]
    deletion, change, _ = [console.get(link) for link in console.get(history).links() if "key-version" in link]
    assert re.search(r"- limit = 1\s+\+ limit = 2", change.text)
    assert "Restored." in follow(console, console.post("key-version", hidden_fields(deletion))).text
    assert (entry(console, "a/k").value, entry(console, "a/k").flags) == (b"same\nlimit = 2\n", 7)
    put(console, "a/k", b"newer")
    refused = console.confirm("key-version", deletion, 409, overwrite="on")
    assert "Nothing was restored: the key has changed" in refused.text
    assert "- same - limit = 2 + newer" in refused.text
    assert "confirm that the later changes are erased" in console.confirm("key-version", refused, 409).text
    assert entry(console, "a/k").value == b"newer"
    assert "Restored." in console.confirm("key-version", refused, overwrite="on").text
    assert (
        "Later changes" not in console.get("key-version", key="a/k", revision=change.hidden_fields()["revision"]).text
    )


@pytest.mark.slow
def test_a_folder_is_restored_from_its_history_but_never_beyond_what_the_preview_showed():
    console = Console()
    put(console, "a/k", b"good")
    put(console, "a/k", b"wrong")
    put(console, "a/new", b"")
    history = console.get("keys", prefix="a/", history=1)
    _, before_mistake, _ = [link for link in history.links() if "restore-keys" in link and "to=" in link]
    preview = console.get(before_mistake)
    assert (preview.column("Key"), preview.column("Effect")) == (
        ["a/k", "a/new"],
        ["gets its earlier value", "is deleted"],
    )
    put(console, "a/k", b"corrected")  # the same key and writer, so the preview looks the same
    assert "a change of 'a/k' that came after its preview" in console.confirm("restore-keys", preview, 409).text
    assert entry(console, "a/k").value == b"corrected"
    assert "Restored." in follow(console, console.post("restore-keys", hidden_fields(console.get(before_mistake)))).text
    assert (console.get("keys", prefix="a/").column("Key"), entry(console, "a/k").value) == (["k"], b"good")
    assert "Nothing to restore" in console.get(before_mistake).text
    assert "restores 0 and deletes 1" in console.get("restore-keys", prefix="a/", to="1999-01-01T00:00").text
    for to, problem in ("noon", "Enter a revision"), ("999", "in the future"):
        assert problem in console.get("restore-keys", prefix="a/", to=to).text


@pytest.mark.slow
def test_the_restore_form_takes_the_times_of_the_history_and_names_writers_and_kept_writes(monkeypatch):
    def put_at(at_ms, key, value):
        monkeypatch.setattr(loopback, "EPOCH_MS", at_ms - console.node.registry.clock_ms)
        put(console, key, value)

    def preview(to):
        return console.get("restore-keys", prefix="a/", to=to)

    console = Console()
    second_ms = NOW_MS // 1000 * 1000 - 600_000
    put_at(second_ms - 86_400_000, "a/k", b"good")
    put_at(second_ms + 800, "a/k", b"wrong")
    put_at(second_ms + 60_000, "a/later", b"")
    _, today, yesterday = console.get("keys", prefix="a/", history=1).column("Time (UTC)")
    for to in (yesterday, "15m"):
        assert "restores 1 and deletes 1" in preview(to).text
    assert "whole second" not in preview("15m").text

    page = preview(today)
    assert "restores 0 and deletes 1" in page.text
    assert (page.column("Write that stays"), page.column("Such as")) == (["a/k"], ["a/later"])
    assert page.column("Reverts changes by") == ["127.0.0.1"]
    (before,) = [link for link in page.links() if link.startswith("restore-keys") and "to=" in link]
    console.post("restore-keys", hidden_fields(console.get(before)))
    assert entry(console, "a/k").value == b"good"


def test_the_restore_of_a_folder_shows_what_each_key_loses_and_whose_change_that_is():
    def put_as(name, key, value, **fields):
        body = {"key": key, "value": b64encode(value).decode(), **fields}
        assert console.api.post("/api/keys/put", body, authorization=f"Bearer {secrets[name]}").is_success

    console = Console(access=AccessSettings(mode="enforce"))
    admin = {"authorization": f"Bearer {console.token('admin')}"}
    secrets = {"admin": "admin"}
    for name, permission in ("ann", "write_keys"), ("bob", "write_keys"), ("reader", "read_keys"):
        token = {"id": name, "right": "none", permission: ["a/"]}
        secrets[name] = console.api.post("/api/tokens/create", token, **admin).json()["token"]
    for name in ("binary", "flags", "gone", "text", "untouched"):
        put_as("admin", f"a/{name}", b"same\nlimit = 1\n")
    to = console.node.registry.revision
    put_as("ann", "a/text", b"same\nlimit = 2\n")
    put_as("bob", "a/text", f"same\n{HOSTILE}\n".encode())
    put_as("admin", "a/text", f"same\n{HOSTILE}\n".encode())  # changes nothing
    put_as("ann", "a/binary", b"\xff\x00")
    put_as("bob", "a/flags", b"same\nlimit = 1\n", flags=7)
    put_as("ann", "a/new", b"fresh")
    assert console.api.post("/api/keys/delete", {"key": "a/gone"}, **admin).is_success

    console.cookies["artemis-token"] = secrets["ann"]
    page = console.get("restore-keys", prefix="a/", to=to)
    losses = {"a/binary": "ann", "a/flags": "bob", "a/gone": "admin", "a/new": "ann", "a/text": "bob, ann"}
    assert dict(page.rows("Key", "Loses the changes by")) == losses
    for text in (
        "a/binary - \\xff\\x00 + same",
        "a/flags The value is the same. The flags change from 7 to 0.",
        "a/gone is created again, with this value same limit = 1",
        "a/new is deleted, with this value fresh",
        f"a/text same - {HOSTILE} + limit = 1",
    ):
        assert text in page.text
    assert "untouched" not in page.text
    assert "This page compares" not in page.text

    console.cookies["artemis-token"] = secrets["reader"]  # earlier values require the permission to write
    assert "limit = 1" not in console.get("restore-keys", prefix="a/", to=to).text


@pytest.mark.slow
@pytest.mark.parametrize(("size", "pages"), [(10, [10, 2]), (400_000, [3, 3, 3, 3])])
def test_the_differences_of_a_large_restore_come_in_pages(size, pages):
    console = Console()
    keys = [f"a/{number:02}" for number in range(key_versions.COMPARED_KEYS_MAX + 2)]
    for key in keys:
        put(console, key, b"x" * size)
    shown = [console.get("restore-keys", prefix="a/", to="1999-01-01T00:00")]
    while "Next differences" in shown[-1].text:
        shown.append(console.get(shown[-1].link("after=").removesuffix("#differences")))
    compared = [re.findall(r"(a/\d+) is deleted, with", page.text) for page in shown]
    assert ([len(each) for each in compared], [key for each in compared for key in each]) == (pages, keys)
    assert max(len(page.text) for page in shown) < 4 * values.PREVIEW_BYTES_MAX
    assert "restores 0 and deletes 12" in shown[-1].text
    put(console, keys[0], b"not on the first page as it was shown")
    assert "came after its preview" in console.get(shown[0].link("after=").removesuffix("#differences")).text


PIECES = st.lists(st.sampled_from([b"a", b"\n", b"\r\n", b"\xff", "€".encode() * 200, b"x\n" * 2_100]), max_size=6)


@given(PIECES.map(b"".join), PIECES.map(b"".join))
def test_a_difference_is_bounded_and_marks_lines_exactly_if_the_values_differ(old, new):
    lines = values.difference(b64encode(old).decode(), b64encode(new).decode()).lines
    assert any(mark in "+-" for mark, _ in lines) == (old != new)
    assert len(lines) <= 2 * values.COMPARED_LINES_MAX + 1


@pytest.mark.parametrize("separator", [",", " ", "\n", ""])
@given(count=st.integers(1, 9_000), place=st.floats(0, 1))
def test_a_difference_shows_an_insertion_however_long_the_lines_are(separator, count, place):
    old = [f'"k{number}":{number % 7}' for number in range(count)]
    new = [*old[: int(place * count)], "§", *old[int(place * count) :]]
    found = values.difference(*(b64encode(separator.join(items).encode()).decode() for items in (old, new)))
    assert any(mark == "+" and "§" in line for mark, line in found.lines)
    if separator:
        assert not found.is_truncated
        assert sum(len(line) for _, line in found.lines) < 1_100


@pytest.mark.slow
def test_restoring_a_version_asks_before_it_reverts_a_later_deletion():
    console = Console()
    put(console, "a/k", b"1")
    put(console, "a/k", b"2")
    call(console, "keys/delete", key="a/k")
    deletion, change, _ = [
        console.get(link) for link in console.get("keys", key="a/k").links() if "key-version" in link
    ]
    assert ("was deleted since this write" in change.text, "Later changes" in deletion.text) == (True, False)
    assert "confirm that the later changes are erased" in console.confirm("key-version", change, 409).text
    assert "Restored." in console.confirm("key-version", change, overwrite="on").text


def test_a_new_key_whose_name_is_taken_can_get_another_name_or_replace_the_value():
    console = Console()
    put(console, "a/k", b"theirs")
    editor = Editor(console)
    assert "already has this value" in follow(console, editor.save("theirs", key="a/k")).text
    editor = Editor(console, editor.save("mine", key="a/k"))
    assert "this key exists" in editor.page.text
    assert "key" not in editor.fields  # it is not hidden
    for key, values_after in ("a/other", (b"theirs", b"mine")), ("a/k", (b"mine", b"mine")):
        assert "Saved." in follow(console, editor.save(key=key)).text
        assert (entry(console, "a/k").value, entry(console, "a/other").value) == values_after
