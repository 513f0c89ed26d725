"""Restores of histories that every protocol has written, compared with a record of the keys at every revision."""

import asyncio
import random
import re
from collections import Counter
from itertools import pairwise

import pytest

from artemis import snapshot
from artemis.commands import Proposal
from artemis.keys import gaps
from artemis.keys.versions import KeyVersionSettings, RestoreKeys, SetKeyVersions, UndoKeys
from artemis.outcomes import KeysRestored, KeysReverted
from tests.support.applying import Site
from tests.support.coordination import encoded
from tests.support.http import ADMIN
from tests.support.planting import plant
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, through_bytes

KEYS = ["pay", "pay/a", "pay/b", "pay/lock", "payroll/a", "shop/a", "shop/ü"]
PREFIXES = ["", "pay", "pay/", "pay/a", "shop/"]
VALUES = [b"", b"good", b"bad", b"x" * 900, b"y" * 900]
AMPLE, TIGHT = 1 << 20, 25_000
HELD = "held"


def contents(registry):
    return {key: HELD if it.session_id else (it.value, it.flags) for key, it in registry.keys.by_name.items()}


def applied(registry, command):
    proposal = Proposal("test", 1, registry.applied_index, None, NO_LIMIT_MS, command)
    return registry.apply(registry.applied_index + 1, through_bytes(registry.clock_ms, proposal))[0]


class History:
    """Writes keys through the routes of one node, and records the store after each request."""

    def __init__(self, seed, budget):
        self.random = random.Random(seed)
        self.site = Site(None, None)
        self.budget = budget
        self.stores = {0: {}}
        self.purged = {}
        self.sessions = []
        self.seen = Counter()
        setting = SetKeyVersions(KeyVersionSettings(key_versions_bytes=budget))
        asyncio.run(self.site.node.propose(setting, timeout_ms=1_000))
        self.native_put()

    @property
    def registry(self):
        return self.site.node.registry

    def record(self):
        # One request writes keys at one revision at most. Its other revisions belong to sessions or sets.
        last, now = max(self.stores), contents(self.registry)
        for revision in range(last + 1, self.registry.revision + 1):
            self.stores[revision] = now if revision >= self.registry.keys.changes.newest else self.stores[last]
        assert self.stores[self.registry.revision] == now

    def send(self, method, path, body=None, **options):
        response = self.site.api.send(method, path, body=body, headers=ADMIN, **options)
        assert response.status_code in (200, 409, 410), response.text
        self.record()
        return response.json()

    def key(self):
        return self.random.choice(KEYS)

    def value(self):
        return self.random.choice(VALUES)

    def put_fields(self):
        return {"key": self.key(), "value": encoded(self.value()), "flags": self.random.choice([0, 0, 7])}

    def native_put(self):
        self.send("POST", "/api/keys/put", self.put_fields())

    def native_transaction(self):
        steps = [{"op": "put", **self.put_fields()} for _ in range(4)] + [{"op": "delete", "key": self.key()}]
        self.send("POST", "/api/keys/transaction", {"operations": self.random.sample(steps, 3)})

    def native_deletion(self):
        self.send("POST", "/api/keys/delete", {"prefix": self.random.choice([*PREFIXES[1:], *KEYS]), "force": True})

    def repeating_job(self):
        body = {"operations": [{"op": "put", **self.put_fields()} for _ in range(2)]}
        for _ in range(self.random.choice([2, 12])):
            self.send("POST", "/api/keys/transaction", body)

    def consul_put(self):
        self.send("PUT", f"/v1/kv/{self.key()}?flags={self.random.choice([0, 7])}", content=self.value())

    def consul_transaction(self):
        verbs = [self.random.choice(["set", "set", "delete"]) for _ in range(2)]
        steps = [{"KV": {"Verb": verb, "Key": self.key(), "Value": encoded(self.value())}} for verb in verbs]
        self.send("PUT", "/v1/txn", steps)

    def consul_deletion(self):
        self.send("DELETE", f"/v1/kv/{self.key()}?recurse")

    def consul_lock(self):
        session = self.send("PUT", "/v1/session/create", {"LockDelay": "1ms", "NodeChecks": [], "TTL": "1h"})["ID"]
        self.send("PUT", f"/v1/kv/{self.random.choice(KEYS[2:4])}?acquire={session}", content=self.value())
        self.sessions.append(("PUT", f"/v1/session/destroy/{session}"))

    def session_key(self):
        session = self.send("POST", "/api/sessions/create", {})["session"]["id"]
        key = self.random.choice(KEYS[2:4])
        for _ in range(self.random.choice([1, 1, 12])):
            self.send("POST", "/api/keys/put", {**self.put_fields(), "key": key, "session": session})
        self.sessions.append(("POST", "/api/sessions/close", {"id": session}))

    def end_sessions(self):
        while self.sessions:
            self.send(*self.sessions.pop())

    def apply(self):
        keys = [{"key": key, "value": encoded(self.value())} for key in self.random.sample(KEYS[4:], 2)]
        self.send("POST", "/api/apply", {"set": "team", "objects": {"keys": keys}, "prune": True})

    def undo(self):
        self.send("POST", "/api/keys/undo", {"revision": max(1, self.registry.revision - self.random.randrange(4))})

    def restore(self):
        revision = max(0, self.registry.revision - self.random.randrange(15))
        prefix = self.random.choice(PREFIXES)
        self.send("POST", "/api/keys/restore", {"prefix": prefix, "revision": revision, "force": True})

    def purge(self):
        key = self.key()
        announced = self.send("GET", f"/api/keys/preview-purge?key={key}&force=true")
        assert self.send("POST", "/api/keys/purge", {"key": key, "force": True})["purged"] == len(announced["values"])
        self.purged[key] = self.registry.revision

    def play(self, count):
        weights = {self.native_put: 10, self.native_transaction: 6, self.native_deletion: 4, self.repeating_job: 4}
        weights |= {self.consul_put: 5, self.consul_transaction: 3, self.consul_deletion: 2, self.consul_lock: 2}
        weights |= {self.session_key: 2, self.end_sessions: 5, self.apply: 3, self.undo: 5, self.restore: 5}
        weights |= {self.purge: 0.5}
        for action in self.random.choices(list(weights), list(weights.values()), k=count):
            action()

    def is_promised(self, prefix, revision):
        """Whether the manual promises the versions: the budget is ample, and no key had over ten changes or a purge."""
        for key in [each for each in KEYS if each.startswith(prefix)]:
            later = self.registry.keys.changes.since(0)
            entries = [(each.revision, it) for each in later for it in each.writes if getattr(it, "key", it) == key]
            # A put is identical if it differs from the previous entry in nothing but its revision.
            states = [(at, it if it == key else it.with_value(it.value, 0)) for at, it in entries]
            changes = {at for (_, old), (at, new) in pairwise([(0, key), *states]) if at > revision and old != new}
            if len(changes) > 10 or self.purged.get(key, 0) > revision:
                return False
        return self.budget == AMPLE

    def check(self, stored, prefix, revision):
        """Restore a copy of the state. Returns the revision that a refusal names, or None after a success."""
        copy, now, then = snapshot.decode(stored), contents(self.registry), self.stores[revision]
        preview = self.site.api.send(
            "GET", f"/api/keys/preview-restore?prefix={prefix}&revision={revision}&force=true", headers=ADMIN
        ).json()
        outcome = applied(copy, RestoreKeys(prefix, revision))
        if not isinstance(outcome, KeysRestored):
            self.seen["refused"] += 1
            assert (contents(copy), copy.revision) == (now, self.registry.revision)
            assert not self.is_promised(prefix, revision), preview
            return int(re.search(r"go back to revision (\d+)", preview["message"])[1])

        self.seen["restored"] += 1
        selected = {key for key in KEYS if key.startswith(prefix)}
        held = {key for key in selected if HELD in (now.get(key), then.get(key))}
        expected = {key: (then if key in selected - held else now).get(key) for key in KEYS}
        assert contents(copy) == {key: content for key, content in expected.items() if content}
        assert held & now.keys() <= set(outcome.session_keys) <= held
        changed = sorted(key for key in KEYS if expected[key] != now.get(key))
        assert [step["key"] for step in preview["steps"] if step["action"] != "skip"] == changed
        assert (preview["restored"], preview["deleted"]) == (outcome.restored, outcome.deleted)
        assert copy.revision == self.registry.revision + bool(changed)
        if changed:
            assert isinstance(applied(copy, UndoKeys(outcome.revision)), KeysReverted)
            assert contents(copy) == now
        return None

    def check_every_revision(self):
        stored, prefix = frozen_bytes(self.registry), self.random.choice(PREFIXES)
        limits = {revision: self.check(stored, prefix, revision) for revision in self.stores}
        for earliest in set(limits.values()) - {None}:
            assert {limits[revision] for revision in limits if revision >= earliest} == {None}
        for revision, store in self.stores.items():
            for key in KEYS:
                found = self.registry.key_versions.entry_at(key, revision)
                if not isinstance(found, str):
                    assert (found and (HELD if found.session_id else (found.value, found.flags))) == store.get(key)
                    assert found is None or found.create_revision <= found.revision <= revision


def merge_gaps_early(monkeypatch):
    monkeypatch.setattr(gaps, "GAPS_MAX", 4)
    monkeypatch.setattr(gaps, "_GROUP_SIZE", 2)


def run(seed, budget):
    history = History(seed, budget)
    for count in 12, 30:
        history.play(count)
        history.check_every_revision()
    assert history.seen["restored"] > 1
    return history


@pytest.mark.slow
@pytest.mark.ci_sample(3)
@pytest.mark.parametrize("seed", range(60))
def test_a_prefix_returns_to_every_revision_whose_versions_are_promised(seed):
    run(seed, AMPLE)


@pytest.mark.ci_sample(3)
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(60))
def test_with_a_full_budget_a_restore_is_exact_or_changes_nothing(seed, monkeypatch):
    merge_gaps_early(monkeypatch)
    assert run(seed, TIGHT).seen["refused"]


BUGS = {
    "an identical put counts": ("keys.versions:KeyVersions.on_keys_written", "if finds_repeats and", "if False and"),
    "flags are not content": ("keys.past:same_content", "first.flags == second.flags and ", ""),
    "gaps are ignored": ("keys.gaps:GapIndex.covers", "position > 0", "False"),
    "merged gaps are ignored": ("keys.reversals:Restore._select", "self.gap = max(self.gap, gap)", "pass"),
    "deleted keys are missed": ("keys.reversals:Restore._select", "in _batches(list(by_key),", "in _batches([],"),
    "sessions lose their keys": ("keys.reversals:Restore.prepare", "_belongs_to_sessions(current)", "False"),
    "a shared value is empty": (
        "keys.past:PastKeys.find",
        "not version.value_at",
        "version.value_at != version.revision",
    ),
    "the limit is too early": ("keys.reversals:Restore.limits", "[table.gaps.of_name(key)]", "[BEGINNING]"),
}


@pytest.mark.tools
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_still_applies(monkeypatch, bug):
    plant(monkeypatch, *BUGS[bug])


@pytest.mark.ci_sample(4)
@pytest.mark.tools
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, monkeypatch):
    def search():
        for seed in range(30):
            run(seed, AMPLE)
            with monkeypatch.context() as patch:
                merge_gaps_early(patch)
                run(seed, TIGHT)

    plant(monkeypatch, *BUGS[bug])
    with pytest.raises(AssertionError):
        search()
