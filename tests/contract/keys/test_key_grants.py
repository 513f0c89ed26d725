"""Read permission does not reach the values that keys had before the token was granted them."""

from base64 import b64encode

import pytest

from artemis import formats, snapshot
from artemis.client import KeyChanges, KeyState
from tests.support.access import bearer
from tests.support.applying import Site
from tests.support.identity import Company
from tests.support.replica import frozen_bytes


def put(site, value):
    """Write a key, and return the revision before that."""
    revision = site.node.registry.revision
    assert site.admin("keys/put", {"key": "db/password", "value": b64encode(value).decode()}).is_success
    return revision


def may_watch(site, secret, since):
    headers = {} if secret is None else bearer(secret)
    responses = [
        site.ask(f"/api/keys/watch?{topic}&since={since}&wait_ms=0", method="GET", **headers)
        for topic in ("prefix=db/", "key=db/password")
    ]
    assert all(each.is_success or "compacted" in each.text for each in responses)
    (allowed,) = {"compacted" not in each.text for each in responses}
    return allowed


@pytest.fixture
def site():
    site = Company()
    put(site, b"old")
    put(site, b"new")
    return site


@pytest.mark.parametrize("kind", ["secret", "certificate", "jwt"])
def test_a_reader_watches_only_from_its_grant(site, kind):
    secret = None
    if kind == "jwt":
        site.grant("reader", read_keys=["db/"])
        site.grant("writer-of-others", write_keys=["other/"])
        secret = site.jwt()
    else:
        secret = site.create("reader", read_keys=["db/"], certificate=kind == "certificate")
        site.certificate = ["reader"]
    granted = put(site, b"newer")
    assert [may_watch(site, secret, since) for since in (0, granted - 1, granted)] == [False, False, True]


def test_a_writer_and_an_admin_watch_from_the_beginning(site):
    assert may_watch(site, site.create("writer", write_keys=["db/"]), 0)
    assert may_watch(site, site.create("root", "admin"), 0)
    assert not may_watch(site, site.create("partly", read_keys=["db/"], write_keys=["db/a/"]), 0)


@pytest.mark.parametrize(
    ("path", "body", "is_gain"),
    [
        ("tokens/update", {"read_keys": ["db/", "other/"]}, True),
        ("tokens/update", {"read_keys": [""]}, True),
        ("tokens/create", {"right": "read", "read_keys": ["db/"], "force": True}, True),
        ("tokens/update", {"read_keys": ["db/", "db/a/"], "days": 3, "locks": ["a/"]}, False),
        ("tokens/rotate", {}, False),
    ],
)
def test_only_a_gain_moves_the_grant(site, path, body, is_gain):
    secret = site.create("reader", read_keys=["db/"])
    granted = put(site, b"newer")
    secret = site.admin(path, {"id": "reader", **body}).json().get("token", secret)
    assert may_watch(site, secret, granted) != is_gain


def test_other_claims_are_a_new_grant(site):
    site.grant("reader", read_keys=["db/"])
    granted = put(site, b"newer")
    site.admin("tokens/update", {"id": "reader", "set_claims": [{"name": "groups", "value": "staff"}]})
    assert not may_watch(site, site.jwt(), granted)


def test_a_snapshot_has_the_grants_until_their_tokens_are_deleted(site):
    site.create("reader", read_keys=["db/"])
    registry = site.node.registry
    restored = snapshot.decode(frozen_bytes(registry))
    assert restored.access.key_grants["reader"] == registry.revision
    assert restored.state_digest() == registry.state_digest()
    site.admin("tokens/delete", {"id": "reader"})
    assert "reader" not in registry.access.key_grants


@pytest.mark.parametrize("is_stored", [False, True])
def test_the_client_lists_the_keys_instead_unless_its_token_predates_the_format(monkeypatch, capsys, is_stored):
    site = Site(monkeypatch, capsys)
    if is_stored:
        site.use_log_format(formats.KEY_GRANTS - 1)
    for value in "old", "new":
        site.run(f"kv put db/password {value}")
    secret = site.post("tokens/create", id="reader", right="read", read_keys=["db/"])["token"]
    site.finish_upgrade()
    site.credentials = {"authorization": f"Bearer {secret}"}
    with site._connect() as client:
        event = next(iter(client.keys.watch("db/", since=0)))
    if is_stored:
        assert isinstance(event, KeyChanges)
    else:
        assert isinstance(event, KeyState)
        assert [entry.value for entry in event.entries] == [b"new"]
