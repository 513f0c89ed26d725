"""Random entries of Consul's verbs, sessions and checks, and the promises K1 to K5 of ``artemis/DESIGN.md``.

The observer compares what readers see before and after each entry. It does not predict the state.
"""

import random
from collections import Counter
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis import snapshot
from artemis.catalog.commands import Renew, Unregister
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.commands import Proposal
from artemis.consul.model import DeleteNode, EditNode, NodeCheck
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.coordination.commands import CloseSession, OpenSession
from artemis.coordination.model import CheckTie, SessionTerms
from artemis.keys import tombstones
from artemis.keys.model import ApplyVerbs, DeletePrefix, KeyVerb, PutKey, WriteKeys
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from artemis.outcomes import Aborted, Transacted
from artemis.registry import Registry
from artemis.transactions import Transaction
from tests.support.examples import examples
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, instance, through_bytes

KEYS = ("a", "a/1", "a/2", "b/1", "b/c/1")
PREFIXES = ("", "a", "a/", "b/", "b/c/")
SERVICE = instance("web", "w1")
TIES = CheckTie("disk", "m"), CheckTie("up", "elsewhere", SERVICE.key)
VERBS = ("lock",) * 5 + ("set", "cas", "unlock", "delete", "delete-cas", "check-index", "check-session")


def step(command):
    return Transaction((), (command,))


class Run:
    def __init__(self, rng):
        self.random = rng
        self.registry, self.peer = Registry(), Registry()
        self.clock_ms = self.seq = 0
        self.opened, self.renewed_ms = {}, {}
        self.passing = dict.fromkeys(TIES, False)
        self.delayed_until_ms = Counter()
        self.seen = Counter()

    # Commands

    def command(self):
        pick, alive = self.random.choice, list(self.renewed_ms)
        if len(alive) < 3:
            terms = SessionTerms(
                node=pick("mn"),
                ties=pick(((), (), TIES[:1], TIES[1:])),
                releases_keys=pick((True, False)),
                lock_delay_ns=pick((0, 1_000)) * 10**6,
            )
            return OpenSession(f"s{self.seq}", pick((0, 2_000, 5_000)), terms=terms)
        kind, status = pick(["verbs"] * 8 + ["native", "session", "check"]), pick(("passing", "warning", "critical"))
        if kind == "verbs":
            return step(ApplyVerbs(tuple(self.verb(alive) for _ in range(pick((1, 1, 1, 3))))))
        if kind == "native":
            return step(WriteKeys((pick((PutKey(pick(KEYS), b"native"),) * 3 + (DeletePrefix(pick(PREFIXES)),)),)))
        if kind == "session":
            return pick((CloseSession(pick(alive)), Renew((self.registry.sessions.by_id[pick(alive)].lease_id,))))
        registration = Registration(CatalogNode("elsewhere", ""), Service("w1", "web"), (Check("up", status=status),))
        of_service = RegisterChecked((CheckedRegistration(SERVICE, 0, (), registration.encode(), False),))
        of_node = EditNode("m", checks=(NodeCheck(Check("disk", status=status)),))
        return step(pick((of_service, of_node) * 3 + (Unregister((SERVICE.key,)), DeleteNode("m"))))

    def verb(self, alive):
        pick = self.random.choice
        if pick(range(25)) == 24:
            return KeyVerb("delete-tree", pick(PREFIXES))
        key = pick(KEYS)
        entry = self.registry.keys.by_name.get(key)
        index = pick((0, 3, entry.revision if entry else 0))
        return KeyVerb(pick(VERBS), key, pick((b"x", b"y")), 0, index, pick(alive + list(self.opened)[:1]))

    def play(self, entries):
        with patch.object(tombstones, "TOMBSTONES_MAX", 3):
            for _ in range(entries):
                if self.random.choice(range(10)) == 9:
                    assert frozen_bytes(self.peer) == frozen_bytes(self.registry)
                    self.peer = snapshot.decode(frozen_bytes(self.peer))
                # Time passes in entries of its own, so that the observer can tell the cause of each change.
                self.step(self.command())
                self.clock_ms += self.random.choice((0, 10, 300))
                self.step(None)

    # Observing

    def listings(self):
        keys = self.registry.keys
        return {each: (keys.entries(each), keys.last_change(each, keys.entries(each))) for each in PREFIXES}

    def step(self, command):
        registry, self.seq = self.registry, self.seq + 1
        before, listings, revision = dict(registry.keys.by_name), self.listings(), registry.revision
        was_idle = command is None and not registry.may_end_by(self.clock_ms)
        proposals = [] if command is None else [Proposal("n1", 1, self.seq, None, NO_LIMIT_MS, command)]
        entry = through_bytes(self.clock_ms, *proposals, at_ms=self.clock_ms)
        outcomes = registry.apply(self.seq, entry)
        assert (self.peer.apply(self.seq, entry), self.peer.state_digest()) == (outcomes, registry.state_digest())
        assert not was_idle or registry.revision == revision, "the leader would not have appended this entry"

        done = command.steps[0] if isinstance(command, Transaction) else command
        ended, after = self.check_sessions(done), registry.keys.by_name
        if isinstance(done, ApplyVerbs):
            self.check_verbs(done.verbs, outcomes[0], before, after)
        else:
            self.check_holders(done, ended, before, after)
        for prefix, (entries, index) in self.listings().items():
            former_entries, former_index = listings[prefix]
            assert index > former_index if entries != former_entries else index >= former_index, "a watcher misses this"

    def check_sessions(self, done):
        """Returns the sessions that have ended in this entry."""
        if isinstance(done, OpenSession):
            self.opened[done.session_id], self.renewed_ms[done.session_id] = done, self.clock_ms
        elif isinstance(done, Renew):
            by_id = self.registry.sessions.by_id
            self.renewed_ms |= {name: self.clock_ms for name in by_id if by_id[name].lease_id in done.lease_ids}
        elif isinstance(done, EditNode | DeleteNode):
            self.passing[TIES[0]] = isinstance(done, EditNode) and done.checks[0].current != "critical"
        elif isinstance(done, RegisterChecked | Unregister):
            self.passing[TIES[1]] = isinstance(done, RegisterChecked) and b"critical" not in done.items[0].foreign.data
        ended = set()
        for name, renewed_ms in list(self.renewed_ms.items()):
            ttl_ms, terms = self.opened[name].ttl_ms, self.opened[name].terms
            causes = {
                "expired": ttl_ms > 0 and self.clock_ms >= renewed_ms + ttl_ms + LEASE_STAMP_ERROR_MS,
                "destroyed": done == CloseSession(name),
                "node removed": done == DeleteNode(terms.node),
                **{f"{tie.check_id} failed": not self.passing[tie] for tie in terms.ties},
            }
            assert (name not in self.registry.sessions.by_id) == any(causes.values()), causes
            if any(causes.values()):
                self.seen.update(cause for cause in causes if causes[cause] and renewed_ms < self.clock_ms)
                ended.add(name)
                del self.renewed_ms[name]
        return ended

    def check_holders(self, done, ended, before, after):
        """Without a verb, a holder changes only by the end of its session, or with the deletion of its key."""
        is_deletion = isinstance(done, WriteKeys) and isinstance(done.operations[0], DeletePrefix)
        for key, entry in before.items():
            if entry.session_id in ended:
                terms = self.opened[entry.session_id].terms
                self.delayed_until_ms[key] = self.clock_ms + terms.lock_delay_ns // 10**6
                kept = after.get(key) and (after[key].value, after[key].session_id)
                assert kept == ((entry.value, None) if terms.releases_keys else None)
                self.seen["released" if terms.releases_keys else "deleted"] += 1
            elif key in after or not is_deletion:
                assert after[key].session_id == entry.session_id, "a holder has lost its lock"

    def check_verbs(self, verbs, outcome, before, after):
        if isinstance(outcome, Aborted):
            assert after == before
        assert {each.session_id for each in after.values()} <= {None, *self.renewed_ms}
        for key, entry in after.items():
            former = before.get(key)
            if entry.session_id not in (None, former and former.session_id):
                assert self.clock_ms >= self.delayed_until_ms[key], "a key was locked during its lock-delay"
        if len(verbs) > 1:
            self.seen[f"several {type(outcome).__name__}"] += 1
            return
        (verb,), succeeded = verbs, isinstance(outcome, Transacted)
        former, entry = before.get(verb.key), after.get(verb.key)
        holder = former and former.session_id
        if verb.verb == "lock":
            is_available = verb.session_id in self.renewed_ms and holder in (None, verb.session_id)
            is_delayed = self.clock_ms < self.delayed_until_ms[verb.key] + LEASE_STAMP_ERROR_MS
            assert succeeded == is_available or (is_delayed and not succeeded)
            assert not succeeded or entry.session_id == verb.session_id
            self.seen["delayed"] += is_available and not succeeded
        elif verb.verb == "unlock":
            assert succeeded == (holder == verb.session_id)
        elif verb.verb == "cas":
            assert succeeded == (verb.index == (former.revision if former else 0))
        if verb.verb in ("set", "cas") and succeeded:
            assert (entry.value, entry.session_id) == (verb.value, holder)
        if former and entry and succeeded:
            shown = [(each.value, each.session_id, each.lock_index) for each in (former, entry)]
            assert (shown[0] == shown[1]) == (former.revision == entry.revision)
            assert outcome.outcomes[0].versions[0].revision == entry.revision
            self.seen["unchanged"] += verb.stores and former == entry


@given(st.randoms(use_true_random=False))
@settings(max_examples=examples(15), deadline=None, suppress_health_check=list(HealthCheck))
def test_the_promises_hold_after_every_entry(rng):
    Run(rng).play(30)


@pytest.mark.slow
def test_long_runs_reach_every_situation():
    run = Run(random.Random(1))
    run.play(1_200)
    assert set(+run.seen) >= {
        *("expired", "destroyed", "node removed", "disk failed", "up failed", "released", "deleted"),
        *("delayed", "unchanged", "several Aborted", "several Transacted"),
    }
