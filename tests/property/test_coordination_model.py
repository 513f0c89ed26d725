"""Random entries of sessions, locks, primaries and keys, and the promises that must hold after each.

The observer knows only the commands, their outcomes, and what readers can see. It does not predict the state.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis import snapshot
from artemis.catalog.commands import Register, Renew, Unregister
from artemis.cluster import backup
from artemis.commands import Proposal
from artemis.coordination.commands import (
    Acquire,
    CloseSession,
    Detach,
    HoldsLock,
    MovePrimary,
    OpenSession,
    Release,
    Revoke,
    SetCoordinationQuota,
    SetElection,
)
from artemis.coordination.model import CoordinationQuota
from artemis.keys.model import DeleteKey, DeletePrefix, KeyHasRevision, PutKey, WriteKeys
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from artemis.outcomes import Aborted, Refused, SessionOpened, Transacted
from artemis.registry import Registry
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from artemis.transactions import Transaction
from tests.support.examples import examples
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, instance, register, through_bytes, unregister

LIMITS = {"one": 1, "two": 2, "primary/orders": 1}
INSTANCES = [instance("orders", f"i{number}") for number in range(3)]
KEYS = ("a", "a/1", "a/2", "ab", "b/ü")
QUOTA = CoordinationQuota(keys=4, key_bytes=40, sessions=9)


def is_tagged(shown):
    return "primary" in (shown.metadata or {}).get("tags", "").lower().split(",")


class Run:
    def __init__(self, rng):
        self.random = rng
        self.registry, self.peer = Registry(), Registry()
        self.clock_ms = self.seq = 0
        self.sessions = {}
        """The lease id and TTL of each session that was opened."""
        self.renewed_ms = {}
        self.released = Counter()
        self.safe_until = {}
        """By lock and session: the deadline that the client computes."""
        self.ends_by_ms = {}
        """By token: when a revoked tenure must have ended."""
        self.highest_token = Counter()
        self.quiet_until = 0
        self.registered, self.shown = {}, {}
        self.keys, self.followed = {}, {}
        self.seen = Counter()
        self.step([SetCoordinationQuota(QUOTA)], 0)

    # Commands

    def command(self):
        pick = self.random.choice
        alive = [each for each in self.sessions if self.registry.sessions.find(each)]
        if len(alive) < 3:
            self.seq += 1
            return OpenSession(f"s{self.seq}", pick((1_000, 3_000, 9_000)))
        session, lock = pick(alive + list(self.sessions)[-1:]), pick(list(LIMITS))
        attempt = max(1, self.released[session] + pick((0, 1, 1, 1, 2)))
        kind = pick(["acquire"] * 6 + ["release", "renew", "renew", "keys", "instance"] * 2 + ["rare"] * 2 + ["detach"])
        if kind == "acquire":
            who = pick(INSTANCES).key if lock == "primary/orders" or pick((0, 0, 0, 1)) else None
            standby, queue = who is not None and pick((False, False, True)), pick((True, True, True, False))
            return Acquire(lock, session, attempt, LIMITS[lock], b"v", who, standby, queue)
        if kind == "release":
            return Release(lock, session, attempt)
        if kind == "detach":
            claims = [claim for claim in self.claims().values() if claim.instance]
            claim = pick(claims) if claims else None
            return Detach(claim.lock, claim.session_id, attempt) if claim else Detach(lock, session, attempt)
        if kind == "renew":
            return Renew(tuple(self.sessions[each][0] for each in list(self.sessions)[-6:] if pick((0, 1, 1, 1))))
        if kind == "keys":
            return self.transaction(session)
        if kind == "instance":
            return self.instance_command()
        self.seq += 1
        return pick(
            [
                OpenSession(f"s{self.seq}", 3_000),
                CloseSession(session),
                Revoke(lock),
                Revoke(lock, force=True),
                SetElection("orders", True),
                SetElection("orders", False),
                MovePrimary("orders", pick((None, "i0", "i1"))),
            ]
        )

    def instance_command(self):
        pick, who = self.random.choice, self.random.choice(INSTANCES)
        changed = who.replace(status=pick(("up", "up", "down")), metadata=pick((None, {"tags": "a,Primary"})))
        target = Target("instance", "lab", "orders", name=who.instance_id)
        edit = pick((Begin(target, "drain"), End(target, "drain"), End(target, "drain")))
        manage = Manage((edit,), Author("ann", "a test"))
        return pick([register(changed, ttl_ms=pick((2_000, 90_000, 90_000)))] * 4 + [unregister(who), manage, manage])

    def transaction(self, session):
        pick = self.random.choice
        operations = []
        for _ in range(pick((1, 1, 2, 4))):
            put = PutKey(pick(KEYS), b"x" * pick((0, 3, 15)), pick((0, 2**64 - 1)), pick((None, None, session)))
            operations.append(pick((put, put, put, DeleteKey(pick(KEYS)), DeletePrefix(pick(("a", "a/", "b"))))))
        key, lock = pick(KEYS), pick(list(LIMITS))
        expected = KeyHasRevision(key, pick((0, self.keys.get(key, (0,))[0])))
        conditions = pick(((), (), (expected,), (HoldsLock(lock, self.highest_token[lock]),)))
        return Transaction(conditions, (WriteKeys(tuple(operations)),))

    def play(self, entries):
        pick = self.random.choice
        for _ in range(entries):
            if pick(range(150)) == 149:
                self.restore()
            if pick(range(12)) == 11:
                saved = frozen_bytes(self.peer)
                assert saved == frozen_bytes(self.registry)
                self.peer = snapshot.decode(saved)
            self.step([self.command() for _ in range(pick((1, 1, 1, 0, 2, 4)))], pick((0, 10, 100, 200, 500)))

    def restore(self):
        """Replace the cluster by a backup of its present state. Clients of the former one keep their deadlines."""
        saved = b"".join(backup.encode(backup.Label("lab", "n1", "", 0), self.registry.freeze()))
        initial = b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state))
        self.registry, self.peer = snapshot.decode(initial), snapshot.decode(initial)
        self.quiet_until = self.clock_ms + max([10_000, *(ttl_ms for _, ttl_ms in self.sessions.values())])
        self.renewed_ms = dict.fromkeys(self.renewed_ms, self.clock_ms)
        before, self.ends_by_ms = self.claims(), {}
        self.apply([])
        assert not any(map(self.registry.sessions.find, self.sessions))
        assert {name: claim.state for name, claim in self.claims().items()} == {
            name: "revoked" for name, claim in before.items() if claim.token
        }
        self.safe_until = {name: self.clock_ms + self.sessions[name[1]][1] for name in self.claims()}
        self.shown = {record.key: record.instance for record in self.registry.whole_service("orders") or ()}
        self.seen["restore"] += 1

    # Observing

    def claims(self):
        locks = self.registry.locks.by_name.values()
        return {
            (claim.lock, claim.session_id): claim
            for lock in locks
            for claim in (*lock.holders.values(), *lock.waiters.values())
        }

    def apply(self, commands):
        proposals = []
        for command in commands:
            self.seq += 1
            proposals.append(Proposal("n1", 1, self.seq, None, NO_LIMIT_MS, command))
        entry, index = through_bytes(self.clock_ms, *proposals, at_ms=self.clock_ms), self.registry.applied_index + 1
        outcomes = self.registry.apply(index, entry)
        assert self.peer.apply(index, entry) == outcomes
        assert self.peer.state_digest() == self.registry.state_digest()
        return outcomes

    def step(self, commands, elapsed_ms):
        before, revision = self.claims(), self.registry.revision
        had_election = "orders" in self.registry.primaries.elections
        was_idle = not self.registry.may_end_by(self.clock_ms + elapsed_ms)
        self.clock_ms += elapsed_ms
        done = list(zip(commands, self.apply(commands), strict=True))
        if was_idle and not commands:
            assert self.registry.revision == revision, "the leader would not have appended this entry"
        done = [(command, outcome) for command, outcome in done if self.accepted(command, outcome)]
        after = self.claims()
        self.check_sessions(done, before, after)
        self.check_tenures(done, before, after)
        self.check_queues(done, before, after)
        self.check_primary(done, revision, had_election, after)
        self.check_keys(done, revision, before, after)

    def accepted(self, command, outcome):
        if isinstance(outcome, Refused):
            self.seen[outcome.reason] += 1
        return not isinstance(outcome, Refused)

    def check_sessions(self, done, before, after):
        renewed = set()
        for command, outcome in done:
            if isinstance(outcome, SessionOpened):
                opened = self.registry.sessions.by_id[command.session_id]
                self.sessions[opened.id] = opened.lease_id, command.ttl_ms
                self.renewed_ms[command.session_id] = self.clock_ms
            elif isinstance(command, Acquire) and outcome.took_effect:
                name = command.lock, command.session_id
                if name not in self.safe_until:
                    assert command.attempt > self.released[command.session_id], "a cancelled acquisition took effect"
                    self.safe_until[name] = self.renewed_ms[command.session_id] + self.sessions[command.session_id][1]
            elif isinstance(command, Release):
                self.released[command.session_id] = max(self.released[command.session_id], command.attempt)
                if outcome.took_effect:
                    self.safe_until.pop((command.lock, command.session_id))
            elif isinstance(command, CloseSession):
                self.renewed_ms.pop(command.session_id, None)
            elif isinstance(command, Renew):
                found = [
                    each for position, each in enumerate(command.lease_ids) if position not in outcome.missing_leases
                ]
                for session in [each for each, (lease_id, _) in self.sessions.items() if lease_id in found]:
                    self.renewed_ms[session] = self.clock_ms
                    renewed.add(session)
        for name, claim in after.items():
            if claim.session_id in renewed and claim.state != "revoked":
                self.safe_until[name] = self.clock_ms + self.sessions[claim.session_id][1]
        for session, renewed_ms in list(self.renewed_ms.items()):
            is_over = self.clock_ms >= renewed_ms + self.sessions[session][1] + LEASE_STAMP_ERROR_MS
            assert (session not in self.registry.sessions.by_id) == is_over
            if is_over:
                del self.renewed_ms[session]
        assert {session for _, session in after} <= self.renewed_ms.keys()

    def check_tenures(self, done, before, after):
        ended = {
            (each.lock, each.session_id) for each, outcome in done if isinstance(each, Release) and outcome.took_effect
        }
        closed = {each.session_id for each, _ in done if isinstance(each, CloseSession)}
        forced = {
            token for each, outcome in done if isinstance(each, Revoke) and each.force for token in outcome.tokens
        }
        for name, claim in before.items():
            if name in ended or claim.session_id in closed or claim.token in forced:
                continue
            if name not in after and claim.token:
                assert self.clock_ms >= self.safe_until[name], "a tenure ended before its holder's deadline"
                self.seen["expired while revoked" if claim.session_id in self.renewed_ms else "expired"] += 1
            elif name in after and claim.token:
                assert after[name].token == claim.token
                assert claim.state == "held" or after[name].state == "revoked"
                if claim.state == "held" and claim.instance is None:
                    assert after[name].revoked != "unavailable", "a tenure without an instance depended on one"
                if after[name].instance != claim.instance:
                    detachments = [
                        each for each, _ in done if isinstance(each, Detach) and each.attempt >= claim.attempt
                    ]
                    assert name in [(each.lock, each.session_id) for each in detachments]
                    self.seen["detached"] += 1
        for claim in after.values():
            if claim.state == "revoked":
                self.seen[claim.revoked] += 1
                # A renewal in the same entry may have come first. The client does not count on that.
                session_ends_ms = self.renewed_ms[claim.session_id] + self.sessions[claim.session_id][1]
                ends_by_ms = self.ends_by_ms.setdefault(claim.token, session_ends_ms + LEASE_STAMP_ERROR_MS)
                assert self.clock_ms < ends_by_ms, "a revoked tenure was extended"
        self.safe_until = {name: self.safe_until[name] for name in after}

    def check_queues(self, done, before, after):
        is_plain = not any(isinstance(each, Register | Unregister | Manage | MovePrimary | Release) for each, _ in done)
        for lock, limit in LIMITS.items():
            holders = [claim for claim in after.values() if claim.lock == lock and claim.token]
            waiters = [claim for claim in after.values() if claim.lock == lock and not claim.token]
            assert len(holders) <= limit
            granted = [claim for claim in holders if claim.token not in {each.token for each in before.values()}]
            for claim in granted:
                assert claim.token > self.highest_token[lock]
                assert self.clock_ms >= self.quiet_until, "a holder of the former cluster may still be working"
                self.highest_token[lock] = claim.token
            ready = [(lock, claim.session_id) for claim in waiters if self.may_hold(claim)]
            if self.clock_ms >= self.quiet_until + LEASE_STAMP_ERROR_MS:
                assert len(holders) == limit or not ready, "the handover took more than one entry"
            order = [name for name, claim in before.items() if not claim.token]
            for name in [(lock, claim.session_id) for claim in granted]:
                earlier = order[: order.index(name)] if name in order else order
                assert not (is_plain and set(ready) & set(earlier)), "a waiter was overtaken"
                self.seen["handover"] += name in order
            assert all(self.may_hold(claim) for claim in holders if claim.state == "held")

    def may_hold(self, claim):
        if claim.instance is None:
            return True
        listed = {record.key: record.instance for record in getattr(self.registry.service("orders"), "records", ())}
        return claim.instance in listed and (claim.standby or listed[claim.instance].status == "up")

    def check_primary(self, done, revision, had_election, after):
        for command, _ in done:
            if isinstance(command, Register):
                self.registered |= {item.instance.key: item.instance for item in command.items}
        election = self.registry.primaries.elections.get("orders")
        throughout = had_election and election and not any(isinstance(each, SetElection) for each, _ in done)
        for change in self.registry.changes_since(revision, hidden=True):
            self.shown[change.key] = change.instance
            if change.removed:
                del self.shown[change.key]
            assert sum("primary_token" in (each.metadata or ()) for each in self.shown.values()) <= 1
            assert not throughout or sum(map(is_tagged, self.shown.values())) <= 1, "a revision shows two primaries"

        service = self.registry.whole_service("orders")
        stored = {record.key: record.instance for record in service or ()}
        available = [record.key for record in getattr(service, "records", ()) if record.instance.status == "up"]
        assert all(self.shown[key].metadata == stored[key].metadata for key in available)
        self.shown = stored
        tagged = {key: each.metadata.get("primary_token") for key, each in stored.items() if is_tagged(each)}
        claims = [claim for claim in after.values() if claim.lock == "primary/orders"]
        if election is None:
            assert not claims
            assert all(each == self.registered[key] for key, each in stored.items())
        elif election.kind == "lock":
            holders = [claim for claim in claims if claim.state == "held" and claim.instance in available]
            assert tagged == {claim.instance: str(claim.token) for claim in holders}
        else:
            assert not claims
            assert len(tagged) == bool(available)
            assert tagged.keys() <= set(available)
        if election is not None and tagged:
            self.seen[f"primary by {election.kind}"] += 1

    def check_keys(self, done, revision, before, after):
        for command, outcome in done:
            if isinstance(command, CloseSession):
                self.keys = {key: row for key, row in self.keys.items() if row[3] != command.session_id}
            if not isinstance(command, Transaction):
                continue
            for condition in command.conditions:
                if isinstance(condition, KeyHasRevision):
                    assert isinstance(outcome, Transacted) == (
                        self.keys.get(condition.key, (0,))[0] == condition.revision
                    )
                elif len(done) == 1:
                    tokens = [claim.token for claim in before.values() if claim.token and claim.lock == condition.lock]
                    assert isinstance(outcome, Transacted) == (condition.token in tokens)
            self.seen["aborted"] += isinstance(outcome, Aborted)
            for operation in command.steps[0].operations if isinstance(outcome, Transacted) else ():
                if isinstance(operation, PutKey):
                    self.keys[operation.key] = outcome.revision, operation.value, operation.flags, operation.session_id
                elif isinstance(operation, DeleteKey):
                    self.keys.pop(operation.key, None)
                else:
                    self.keys = {key: row for key, row in self.keys.items() if not key.startswith(operation.prefix)}
        self.keys = {key: row for key, row in self.keys.items() if row[3] is None or row[3] in self.renewed_ms}

        store = self.registry.keys
        assert {
            key: (each.revision, each.value, each.flags, each.session_id) for key, each in store.by_name.items()
        } == self.keys
        assert store.names.with_prefix("a") == sorted(key for key in self.keys if key.startswith("a"))
        assert store.size_bytes == sum(len(key.encode()) + len(row[1]) for key, row in self.keys.items())
        assert len(self.keys) <= QUOTA.keys
        assert store.size_bytes <= QUOTA.key_bytes
        for change in store.changes.since(revision):
            for write in change.writes:
                if isinstance(write, str):
                    del self.followed[write]
                else:
                    self.followed[write.key] = write
        assert self.followed == store.by_name


@given(st.randoms(use_true_random=False))
@settings(max_examples=examples(30), deadline=None, suppress_health_check=list(HealthCheck))
def test_the_promises_hold_after_every_entry(rng):
    Run(rng).play(40)


@pytest.mark.slow
def test_long_runs_reach_every_situation():
    seen = Counter()
    for number in range(12, 22):
        run = Run(random.Random(number))
        run.play(150)
        seen += run.seen
    assert set(seen) >= {
        *("handover", "expired", "expired while revoked", "operator", "unavailable", "restored", "detached"),
        *("primary by lock", "primary by cluster", "aborted", "key-quota", "stale-attempt", "no-session", "conflict"),
    }
