"""Dismissals, and forced releases of Consul locks, are actions in the history."""

import json

import pytest

from artemis import formats
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.programs.cli.commands.history import event_table
from tests.support.http import ADMIN
from tests.support.linked_node import LinkedNode, at

FORMATS = pytest.mark.parametrize("log_format", [formats.OPERATOR_EVENTS - 1, formats.OPERATOR_EVENTS])


def events(api, name, query="", headers=ADMIN):
    return [each for each in api.get(f"/api/history?{query}", **headers).json()["events"] if each["event"] == name]


def token(api, name, **permissions):
    secret = api.post("/api/tokens/create", {"id": name, "right": "read", **permissions}, **ADMIN).json()["token"]
    return {"authorization": f"Bearer {secret}"}


def secured(log_format=None):
    settings = HttpSettings(region_id="lab", consul=True, access=AccessSettings(mode="enforce"))
    return LinkedNode(settings=settings, log_format=log_format)


def consul_lock(api, headers, *keys):
    body = json.dumps({"LockDelay": "0s"}).encode()
    session = api.send("PUT", "/v1/session/create", content=body, headers=headers).json()["ID"]
    for key in keys:
        assert api.send("PUT", f"/v1/kv/{key}?acquire={session}", content=b"x", headers=headers).json() is True
    return session


@FORMATS
def test_a_dismissal_is_recorded_once_with_its_actor(log_format):
    linked = secured(log_format)
    linked.add(at("lab", "orders"), at("lab", "stock"))
    linked.remove(at("lab", "orders"))
    for _ in range(2):
        linked.api.post("/api/lost-services/dismiss", {"service_ids": ["Orders", "stock"]}, **ADMIN).raise_for_status()
    found = events(linked.api, "dismissed")
    if log_format < formats.OPERATOR_EVENTS:
        assert found == []
        return
    assert [(each["service_id"], each["actor"]) for each in found] == [("orders", {"token": "tests"})]
    for query in "service=orders", "collapse=true", "actor=tests":
        assert events(linked.api, "dismissed", query) == found
    assert events(linked.api, "dismissed", "service=stock") == []
    assert events(linked.api, "dismissed", headers=token(linked.api, "other", read_services=["stock"])) == []
    assert "dismissed orders" in " ".join(list(event_table(found))[1].split())
    for page in "history", "service?id=orders", "":
        assert "outage dismissed" in linked.api.get(f"/ui/{page}", **ADMIN).text


@FORMATS
@pytest.mark.parametrize("closer", ["own client", "native API", "another token"])
def test_a_consul_lock_is_forced_unless_its_own_client_destroys_the_session(log_format, closer):
    api = secured(log_format).api
    holder = token(api, "patroni", write_keys=["db/"])
    session, idle = consul_lock(api, holder, "db/leader"), consul_lock(api, holder)
    for each in session, idle:
        if closer == "native API":
            assert api.post("/api/sessions/close", {"id": each}, **holder).json()["existed"]
        else:
            headers = holder if closer == "own client" else ADMIN
            assert api.send("PUT", f"/v1/session/destroy/{each}", headers=headers).json() is True
    (entry,) = api.get("/v1/kv/db/leader", **holder).json()
    assert "Session" not in entry
    found = [(each["key"], each["revision"], each["actor"]["token"]) for each in events(api, "lock-forced")]
    expected = ("db/leader", entry["ModifyIndex"], "patroni" if closer == "native API" else "tests")
    assert found == [expected] * (closer != "own client" and log_format >= formats.OPERATOR_EVENTS)


def test_only_readers_of_its_keys_see_a_forced_lock():
    api = secured().api
    api.post("/api/sessions/close", {"id": consul_lock(api, ADMIN, "db/a", "db/b")}, **ADMIN).raise_for_status()
    (event,) = events(api, "lock-forced", headers=token(api, "dba", read_keys=["db/"]))
    assert (event["key"], event["keys"]) == ("db/", 2)
    for name, permissions in ("none", {}), ("other", {"read_keys": ["pay/"]}):
        assert events(api, "lock-forced", "include=all", token(api, name, **permissions)) == []
    assert events(api, "lock-forced", "service=orders") == []
    assert events(api, "lock-forced", "service=orders&include=keys") == [event]
    assert "lock released by force" in api.get("/ui/history", **ADMIN).text
