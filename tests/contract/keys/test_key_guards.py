"""The guards of deletions, restores and purges. ``tests/contract/entrances`` sends them through each entrance."""

import random
from base64 import b64encode

import pytest

from artemis.client import InvalidInput, Refused
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.coordination.commands import OpenSession
from artemis.keys import versions
from artemis.keys.model import DeleteKey, DeletePrefix, PutKey, WriteKeys
from artemis.keys.versions import KeyVersionSettings, SetKeyVersions, WriteUndoableKeys
from artemis.outcomes import Transacted
from artemis.transactions import Transaction
from tests.support import entrances
from tests.support.entrances import Site
from tests.support.replica import Replica


@pytest.fixture(params=[LOG_FORMAT, PREVIOUS_FORMAT])
def site(request, tmp_path, monkeypatch):
    """Two of the keys below ``big/`` are the most that one write may change, if it is to be undone."""
    monkeypatch.setattr(versions, "UNDO_KEYS_MAX", 2)
    site = Site(request.param, tmp_path)
    put(site, "big/a", "big/b", "big/c")
    return site


def put(site, *keys):
    for key in keys:
        site.post("keys/put", key=key, value=b64encode(b"v").decode())


def delete(site, request_id, **body):
    return site.send("POST", "/api/keys/delete", {"x-artemis-request-id": request_id}, json=body)


def test_a_refusal_has_a_status_and_says_that_nothing_was_applied(site):
    for prefix, status, reason in ("big/", 409, "irreversible"), ("", 400, "empty-prefix"):
        response = delete(site, reason, prefix=prefix)
        assert (response.status_code, response.headers["x-artemis-reason"]) == (status, reason)
        assert response.headers["x-artemis-outcome"] == "not-applied"


def test_a_retry_gets_its_first_outcome_although_the_prefix_has_grown(site):
    put(site, "small/a")
    first = delete(site, "once", prefix="small/").json()
    put(site, "small/a", "small/b", "small/c")
    assert delete(site, "once", prefix="small/").json() == first
    assert len(site.registry.keys.entries("small/")) == 3


def test_a_failed_condition_comes_before_the_guard(site):
    body = {"conditions": [{"key": "big/a", "revision": 0}], "operations": [{"op": "delete", "prefix": "big/"}]}
    response = site.send("POST", "/api/keys/transaction", json=body)
    assert (response.status_code, response.json()["succeeded"]) == (200, False)


def test_the_dry_runs_of_python_fail_as_its_writes_do(site):
    with site.client() as client:
        keys = client.keys
        for call, error, reason_code in (
            (lambda **options: keys.delete_prefix("big/", **options), Refused, "irreversible"),
            (lambda **options: keys.delete_prefix("", **options), InvalidInput, "empty-prefix"),
            (lambda **options: keys.restore("", site.registry.revision, **options), InvalidInput, "empty-prefix"),
            (lambda **options: keys.purge("", prefix=True, **options), InvalidInput, "empty-prefix"),
            (lambda **options: keys.purge("bug/a", **options), Refused, "nothing-retained"),
        ):
            with pytest.raises(error, match="pass force=True") as refusal:
                call(dry_run=True)
            assert refusal.value.reason_code == reason_code
            call(dry_run=True, force=True)
        assert keys.delete_prefix("big/", dry_run=True, force=True) == len(keys.list()) == 3


@pytest.mark.parametrize("path", ["big/?recurse", "?recurse"])
def test_consul_deletes_any_prefix(site, path):
    assert site.send("DELETE", f"/v1/kv/{path}").json() is True
    assert site.registry.keys.entries("") == []


def test_the_guard_sees_a_write_that_is_committed_just_before_the_deletion(tmp_path, monkeypatch):
    async def propose_second(command, **options):
        await propose(Transaction((), (WriteKeys((PutKey("big/c", b"v"),)),)), timeout_ms=1_000)
        return await propose(command, **options)

    monkeypatch.setattr(versions, "UNDO_KEYS_MAX", 2)
    site = Site(LOG_FORMAT, tmp_path)
    put(site, "big/a", "big/b")
    propose, site.node.propose = site.node.propose, propose_second
    assert delete(site, "raced", prefix="big/").status_code == 409
    assert len(site.registry.keys.entries("big/")) == 3


def test_exactly_the_deletions_of_prefixes_that_get_no_versions_are_refused(monkeypatch):
    def write(step, budget, stored):
        replica = Replica()
        replica.propose(SetKeyVersions(KeyVersionSettings(key_versions_bytes=budget)))
        replica.propose(OpenSession("s", 60_000))
        for each in stored:
            replica.propose(Transaction((), (WriteKeys((each,)),)))
        return replica.propose(Transaction((), (step,))), replica.registry.key_versions.table

    monkeypatch.setattr(versions, "UNDO_KEYS_MAX", 6)
    names = [f"k/{folder}/{name}" for folder in "ab" for name in "xyz"] + ["k/c", "k/d"]
    verdicts = set()
    for rng in map(random.Random, range(150)):
        budget = rng.randrange(3_000, 15_000)
        stored = [PutKey(key, bytes(rng.randrange(2_000)), 0, rng.choice([None, None, "s"])) for key in names]
        operations = [DeletePrefix(prefix) for prefix in rng.choices(["k/a/", "k/a/x", "k/b", "k/"], k=2)]
        operations += [DeleteKey(key) for key in rng.sample([*names, "k/none"], rng.randrange(2))]
        operations += [PutKey(key, b"new") for key in rng.sample([*names, "k/new"], rng.randrange(3))]

        forced, table = write(WriteKeys(tuple(operations)), budget, stored)
        guarded, _ = write(WriteUndoableKeys(tuple(operations)), budget, stored)
        has_versions = forced.revision in table.writes and bool(table.writes[forced.revision].versions)
        assert isinstance(guarded, Transacted) == has_versions, (budget, operations)
        verdicts.add(has_versions)
    assert verdicts == {True, False}


@pytest.mark.parametrize("options", ["", "--force", "--force --dry-run"])
def test_an_unset_variable_does_not_delete_all_keys_even_with_force(options, tmp_path):
    site = entrances.Site(LOG_FORMAT, tmp_path)
    site.post("keys/put", key="a", value="")
    code, _, error = site.run(f"kv delete --prefix '' {options}")
    assert (code, "must not be empty" in error, list(site.registry.keys.by_name)) == (2, True, ["a"])
