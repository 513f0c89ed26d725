"""Who may use keys and locks, and where their values must never appear."""

from __future__ import annotations

import asyncio

import orjson
import pytest

from artemis import snapshot
from artemis.api.config.settings import HttpSettings
from jepsen_lite.waiting import until_async
from tests.support.coordination import Caller, encoded
from tests.support.replica import frozen_bytes
from tests.support.secured_api import Secured


@pytest.fixture
def secured():
    return Secured(anonymous_register=("0.0.0.0/0",))


def status(caller, path, /, **fields):
    is_read = path in ("keys", "keys/get", "keys/watch", "keys/history", "keys/quota", "locks", "sessions")
    is_read = is_read or path.startswith(("keys/version", "keys/preview-"))
    return caller.send("GET" if is_read else "POST", path, **fields).status_code


def test_existing_tokens_and_anonymous_clients_gain_nothing(secured):
    for caller, expected in (secured.caller("ops", "operate"), 403), (Caller(secured.site.app), 401):
        for path in "keys", "keys/put", "keys/quota", "locks", "locks/acquire", "locks/revoke", "sessions/create":
            assert status(caller, path) == expected, path


@pytest.mark.slow
def test_keys_are_confined_to_their_prefixes(secured):
    app = secured.caller("app", read_keys=["shared/"], write_keys=["own/"])
    for key, reads, writes in ("own/a", 200, 200), ("shared/a", 200, 403), ("own", 403, 403), ("other", 403, 403):
        for selection in {"key": key}, {"prefix": key}:
            assert status(app, "keys/get" if "key" in selection else "keys", **selection) == reads
            assert status(app, "keys/watch", since="now", wait_ms=0, **selection) == reads
            assert status(app, "keys/history", **selection) == reads
            assert status(app, "keys/delete", **selection) == writes
            assert status(app, "keys/preview-delete", **selection) == writes
        assert status(app, "keys/put", key=key, value="") == writes
        revision = secured.admin.put(key)["revision"]
        assert status(app, "keys/version", key=key, revision=revision) == writes
        assert status(app, "keys/preview-undo", revision=revision) == writes
        assert status(app, "keys/undo", revision=revision) == writes
        assert status(app, "keys/preview-restore", prefix=key, revision=revision) == writes
        assert status(app, "keys/restore", prefix=key, revision=revision) == writes
        assert status(app, "keys/preview-purge", key=key) == writes
        assert status(app, "keys/purge", key=key) == status(app, "keys/purge", prefix=key) == writes
        assert status(app, "keys/transaction", operations=[], conditions=[{"key": key, "revision": 0}]) == reads
    assert status(app, "keys/transaction", operations=[], conditions=[{"lock": "own/a", "token": 1}]) == 403
    assert app.send("GET", "discovery/services").status_code == 403


def test_locks_are_confined_to_their_prefixes_and_sessions_to_their_creators(secured):
    ann, bob = secured.caller("ann", locks=["a/", "primary/"]), secured.caller("bob", "operate", locks=["b/"])
    of_ann, of_bob = ann.session(), bob.session()
    ann.acquire("a/1", of_ann)
    bob.acquire("b/1", of_bob)
    assert status(ann, "locks/acquire", name="b/1", session=of_ann) == 403
    assert status(ann, "locks/acquire", name="a/2", session=of_bob) == 403
    assert {status(ann, f"sessions/{verb}", id=of_bob) for verb in ("renew", "close")} == {403}
    assert [lock["name"] for lock in ann.get("locks")["locks"]] == ["a/1"]
    assert [event["lock"] for event in ann.get("locks/history")["events"]] == ["a/1"]
    assert [session["id"] for session in ann.get("sessions")["sessions"]] == [of_ann]
    instance = {"service_id": "orders", "instance_id": "1"}
    assert status(ann, "locks/acquire", name="primary/orders", session=of_ann, instance=instance) == 403
    assert [status(who, "locks/revoke", name="a/1") for who in (ann, bob, secured.admin)] == [403, 403, 200]
    assert status(bob, "locks/revoke", name="b/1") == 200


def test_the_mode_warn_refuses_nothing():
    secured = Secured("warn")
    Caller(secured.site.app).put("a")
    assert secured.caller("app", read_keys=["b"]).keys() == ["a"]
    assert "warned" in [line["outcome"] for line in secured.audit]


@pytest.mark.parametrize("change", ["delete", "create"])
def test_a_wait_ends_with_its_token(secured, change):
    app, wakeups = secured.caller("app", read_keys=[""], locks=[""]), secured.site.app.state.deps.layer.wakeups
    secured.admin.acquire("l", secured.admin.session())
    session = app.session()

    async def revoking():
        watch = asyncio.create_task(app.sending("GET", "keys/watch", since="now"))
        wait = asyncio.create_task(app.sending("POST", "locks/acquire", name="l", session=session, wait_ms=20_000))
        await until_async(lambda: wakeups.waiting.total() == 2)
        await secured.admin.sending(
            "POST", f"tokens/{change}", id="app", **{"right": "read", "force": True} if change == "create" else {}
        )
        return await watch, await wait

    watched, waited = asyncio.run(revoking())
    assert (watched.status_code, waited.status_code, waited.headers["x-artemis-outcome"]) == (401, 401, "unknown")


def test_prefixes_are_listed_and_survive_a_snapshot(secured):
    secured.caller("app", "read", locks=["a/"])
    listed = secured.admin.get("tokens")["tokens"][-1]
    assert (listed["read_keys"], listed["write_keys"], listed["locks"]) == ([], [], ["a/"])
    registry = secured.site.node.registry
    assert list(snapshot.decode(frozen_bytes(registry)).tokens) == list(registry.tokens)
    assert status(secured.admin, "tokens/create", id="empty", right="none") == 400
    assert status(secured.admin, "tokens/create", id="limited", right="admin", locks=["a/"]) == 400


def test_writes_are_audited_and_values_appear_nowhere(secured, caplog):
    admin, secret = secured.admin, b"hunter2-hunter2"
    caplog.set_level("DEBUG")
    session = admin.session()
    admin.put("passwords/db", secret)
    token = admin.acquire("l", session, value=encoded(secret))["token"]
    admin.post("sessions/renew", id=session)
    admin.keys()
    failures = [
        admin.send("POST", "keys/put", key="", value=encoded(secret)),
        admin.send("POST", "keys/put", key="a", value=secret.decode()),
    ]
    assert [line["operation"] for line in secured.audit] == [
        "create-session",
        "put-key",
        "acquire-lock",
        *["put-key"] * 2,
    ]
    assert (secured.audit[1]["keys"], secured.audit[2]["fencing_token"]) == (["passwords/db"], token)

    paths = "keys/history", "locks/history", "history", "sessions", "status/debug", "status/report", "../metrics"
    reads = [admin.send("GET", path) for path in paths]
    assert [response.status_code for response in reads] == [200] * len(paths)
    assert "passwords/db" in reads[0].text
    commands = repr(secured.site.node.proposed)
    shown = "".join(
        [orjson.dumps(secured.audit).decode(), caplog.text, commands, *(each.text for each in reads + failures)]
    )
    assert secret.decode() not in shown
    assert encoded(secret) not in shown


def test_a_token_that_loses_a_prefix_cannot_keep_its_lock(secured):
    app = secured.caller("app", locks=["a/", "b/"])
    kept, lost = app.session(), app.session()
    app.acquire("a/1", kept)
    app.acquire("b/1", lost)
    successor = secured.admin.session(60_000)
    secured.admin.acquire("b/1", successor)

    app = secured.caller("app", locks=["a/"])
    secured.site.cluster.advance(9_000)
    refused = app.send("POST", "sessions/renew", id=lost)
    assert (refused.status_code, "'b/1'" in refused.text) == (403, True)
    assert app.send("GET", "sessions/watch", id=lost, since=0).status_code == 403
    assert status(app, "sessions/renew", id=kept) == 200
    assert secured.admin.claims("b/1") == {lost: "held", successor: "waiting"}
    secured.site.cluster.advance(2_000)
    assert secured.admin.claims("b/1") == {successor: "held"}
    assert app.claims("a/1") == {kept: "held"}


def test_a_token_that_loses_a_service_cannot_stay_its_primary(secured):
    app = secured.caller("app", "register", locks=["primary/"])
    secured.admin.register("orders", "1")
    session = app.campaign("orders", "1")["session"]
    assert status(app, "sessions/renew", id=session) == 200
    app = secured.caller("app", "register", locks=["primary/"], services=["stock"])
    assert status(app, "sessions/renew", id=session) == 403


def test_a_token_that_loses_a_prefix_cannot_keep_its_consul_lock():
    secured = Secured(http=HttpSettings(consul=True))
    app = secured.caller("app", write_keys=["a/", "b/"])
    session = app.send("PUT", "../v1/session/create", TTL="10s").json()["ID"]
    assert app.send("PUT", f"../v1/kv/b/leader?acquire={session}").json() is True
    assert app.send("PUT", f"../v1/session/renew/{session}").status_code == 200
    app = secured.caller("app", write_keys=["a/"])
    assert app.send("PUT", f"../v1/session/renew/{session}").status_code == 403


def test_a_team_undoes_only_its_part_of_a_revision_and_learns_no_other_name(secured):
    app = secured.caller("app", write_keys=["own/"])
    for key in "own/a", "other/hidden":
        secured.admin.put(key)
    revision = secured.admin.post("keys/delete", prefix="o")["revision"]
    for partial in False, True:
        refused = app.send("POST", "keys/undo", revision=revision, partial=partial)
        assert (refused.status_code, "hidden" in refused.text, secured.admin.keys()) == (403, False, [])
    app.post("keys/undo", revision=revision, prefix="own/")
    assert secured.admin.keys() == secured.audit[-1]["keys"] == ["own/a"]
    assert app.get("keys/history", key="own/a")["events"][-1]["actor"]["token"] == "app"
    assert {each["key"] for each in app.get("keys/history", partial=True)["events"]} == {"own/a"}


@pytest.mark.parametrize("prefix", ["other/", "other/hidden", "o"])
def test_no_response_tells_whether_another_team_has_keys_below_a_prefix(secured, prefix):
    app = secured.caller("app", write_keys=["own/"])

    def responses(key):
        secured.admin.put(key)
        revision = secured.admin.post("keys/delete", key=key)["revision"]
        requests = [
            ("GET", "keys/preview-undo"),
            ("POST", "keys/undo"),
            ("GET", "keys/preview-restore"),
            ("POST", "keys/restore"),
        ]
        sent = [app.send(*request, prefix=prefix, revision=revision) for request in requests]
        sent += [app.send("GET", f"keys/preview-{verb}", prefix=prefix) for verb in ("delete", "purge")]
        return {(each.status_code, each.json()["message"]) for each in sent}

    ((status_code, _),) = responses("elsewhere") | responses("other/hidden")
    assert status_code == 403


def test_a_wider_prefix_still_undoes_a_teams_own_write_and_a_restore_is_audited(secured):
    app = secured.caller("app", write_keys=["own/"])
    revision = app.put("own/a")["revision"]
    assert app.post("keys/undo", revision=revision, prefix="o")["deleted"] == 1
    app.post("keys/restore", prefix="own/", revision=revision)
    audited = [secured.audit[-1][field] for field in ("prefixes", "to_revision", "keys")]
    assert audited == [["own/"], revision, ["own/a"]]
    assert app.get("keys/history", key="own/a")["events"][-1]["actor"]["token"] == "app"


def test_after_a_purge_nothing_yields_the_value_and_only_watches_that_need_it_are_compacted(secured):
    admin = secured.admin
    puts = [{"op": "put", "key": key, "value": encoded(it)} for key, it in {"a/pw": b"hunter2", "b": b"v"}.items()]
    written = admin.post("keys/transaction", operations=puts)["revision"]
    assert admin.post("keys/purge", key="a/pw")["purged"] == 0
    replaced = admin.put("a/pw", b"harmless")["revision"]
    assert admin.post("keys/purge", key="a/pw")["purged"] == 1
    assert status(admin, "keys/version", key="a/pw", revision=written) == 410
    assert status(admin, "keys/undo", revision=replaced) == 410
    assert status(admin, "keys/watch", prefix="a/", since=0) == 410
    assert len(admin.get("keys/watch", prefix="b", since=0)["changes"]) == 1
    assert admin.get("keys/watch", prefix="a/", since=written)["changes"][0]["entry"]["value"] == encoded(b"harmless")
    assert [each["replaced"] for each in admin.get("keys/history", key="a/pw")["events"]] == ["absent", "purged"]
    backup = admin.send("GET", "snapshot").content
    assert (b"harmless" in backup, b"hunter2" in backup) == (True, False)
