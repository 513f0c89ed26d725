"""Simulated clients of locks. They follow the rules in ``docs/coordination.md``, as carelessly as allowed.

A client is a generator that yields seconds to sleep or a command to send, and is resumed with the response.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import NamedTuple

from artemis.catalog.commands import Register, Registration, Renew
from artemis.coordination.commands import Acquire, MovePrimary, OpenSession, Release, Revoke
from artemis.coordination.model import LockClaim
from artemis.model import Instance
from artemis.outcomes import Coordinated, Refused, Renewed, SessionOpened
from tests.simulation.harness.clients import FOREVER_MS, PATIENCE, key

SERVICE = "elected"
PRIMARY = f"primary/{SERVICE}"
LIMITS = {"mutex": 1, "semaphore": 2, PRIMARY: 1}
TTLS_MS = (1_000, 2_000, 3_000)
TIMEOUT_MS = 500


class Response(NamedTuple):
    """A command's outcome, plus the session's lease id and lock claim as seen by the responding node."""

    outcome: object
    sent_at: float
    lease_id: int = 0
    claim: LockClaim | None = None


class Actor:
    def __init__(self, name, door):
        self.name, self.door, self.world = name, door, door.cluster.world
        self.rng = self.world.stream(f"locks/{name}")
        self.session_id = self.lock = ""
        self.stopped = False

    def start(self):
        self._steps = self.live()
        self._resume(None)

    def live(self):
        raise NotImplementedError

    def _resume(self, response):
        if self.stopped:
            return
        step = self._steps.send(response)
        if isinstance(step, float):
            self.world.after(step, partial(self._resume, None))
        else:
            self.send(step, self._resume)

    def send(self, command, responded=lambda response: None):
        sent_at, seen = self.world.now, []

        def request(engine, answer):
            def applied(outcome):
                registry = engine.state.registry
                if (session := registry.sessions.find(self.session_id)) is not None:
                    seen.extend((session.lease_id, registry.locks.find(self.lock, session.id)))
                answer(outcome)

            engine.proposals.propose(command, None, TIMEOUT_MS, applied)

        node = self.rng.choice(self.door.cluster.members)
        patience = TIMEOUT_MS / 1000 + PATIENCE
        self.door.ask(node, request, patience, lambda outcome: responded(Response(outcome, sent_at, *seen)))


class SessionLost(Exception):
    """The session has ended, or its client has died."""


class Contender(Actor):
    """Competes for one lock again and again. It may die, give up, or ignore a revocation until its deadline."""

    def __init__(self, name, door, lock, others, met):
        super().__init__(name, door)
        self.lock, self.others, self.met = lock, others, met
        self.beliefs = {}
        """Fencing token -> time until which this client, or a paused earlier incarnation, may act as the holder."""
        self.released = Counter()
        """By session: the highest attempt whose release was acknowledged."""

    def believed_tokens(self):
        return [token for token, until in self.beliefs.items() if self.world.now < until]

    def live(self):
        for life in range(1, 1_000_000):
            yield self.rng.random()
            self.session_id, self.ttl_ms = f"{self.name}-{life}", self.rng.choice(TTLS_MS)
            opened = yield OpenSession(self.session_id, self.ttl_ms)
            if isinstance(opened.outcome, SessionOpened):
                self.lease_id, self.renewed_at = opened.lease_id, opened.sent_at
                try:
                    for attempt in range(1, 1_000_000):
                        yield from self._compete(attempt)
                        yield from self._release(attempt)
                except SessionLost:
                    self.met["session lost"] += 1

    def _deadline(self):
        """Return the client-side deadline: one TTL after the last acknowledged renewal was sent, minus clock drift."""
        return self.renewed_at + self.ttl_ms / 1000 * (1 - 2 * self.door.cluster.settings.clock_drift) - 0.001

    def _compete(self, attempt):
        instance = key(SERVICE, self.name) if self.lock == PRIMARY else None
        acquire = Acquire(self.lock, self.session_id, attempt, LIMITS[self.lock], instance=instance)
        # Send a delayed duplicate of the request, as a proxy might. It may arrive after the release.
        self.world.after(self.rng.random() * 2, partial(self.send, acquire))
        deadline, token, has_claim = self._deadline(), 0, False
        ignores_revocation, rounds_left = self.rng.random() < 0.5, self.rng.choice((0, 4, 12, 40))
        while rounds_left > 0:
            is_renewal = has_claim and self.rng.random() < 0.7
            response = yield from self._renew() if is_renewal else self._ask(acquire)
            claim = response.claim
            if isinstance(response.outcome, Renewed | Coordinated) and claim is not None:
                has_claim = True
                if token and claim.token != token:
                    self.world.violate(f"{self.session_id} held token {token}, and a retry gives it {claim.token}")
                if is_renewal and claim.state != "revoked":
                    deadline = max(deadline, self._deadline())
                if claim.state == "held" and self.world.now < deadline:
                    token = claim.token
                    self._believe(token, deadline)
                elif claim.state == "revoked" and not ignores_revocation:
                    break
            elif isinstance(response.outcome, Refused) and response.outcome.reason == "stale-attempt":
                break
            rounds_left -= 1
            yield self.rng.random() * self.ttl_ms / 5_000
        if self.rng.random() < 0.2:
            self.met["holder died" if token in self.believed_tokens() else "waiter died"] += 1
            raise SessionLost
        self.beliefs.pop(token, None)

    def _believe(self, token, deadline):
        if token not in self.beliefs:
            self.met["tenure"] += 1
            rivals = [each for other in self.others if other.lock == self.lock for each in other.believed_tokens()]
            if len(rivals) >= LIMITS[self.lock]:
                self.world.violate(f"tenures of {self.lock} overlap: {token} begins while {rivals} last")
            self.beliefs = {each: self.beliefs[each] for each in self.believed_tokens()}
        self.beliefs[token] = deadline

    def _ask(self, command):
        response = yield command
        if isinstance(response.outcome, Refused) and response.outcome.reason == "no-session":
            raise SessionLost
        return response

    def _renew(self):
        response = yield Renew((self.lease_id,))
        if isinstance(response.outcome, Renewed):
            if response.outcome.missing_leases:
                raise SessionLost
            self.renewed_at = response.sent_at
        return response

    def _release(self, attempt):
        while not isinstance((yield Release(self.lock, self.session_id, attempt)).outcome, Coordinated):
            yield 0.05
        self.released[self.session_id] = attempt
        yield from self._renew()
        yield self.rng.random() * 0.2


class LockOperator(Actor):
    """Registers the candidates, takes them down and up again, revokes locks and moves the primary."""

    def __init__(self, door, candidates):
        super().__init__("operator", door)
        self._candidates = candidates

    def live(self):
        pick = self.rng.choice
        while True:
            down = pick([*self._candidates, None, None])
            instances = [
                Instance(service_id=SERVICE, instance_id=name, status="down" if name == down else "up")
                for name in self._candidates
            ]
            yield Register(tuple(Registration(instance, FOREVER_MS) for instance in instances))
            yield self.rng.random() * 2
            yield pick((Revoke(pick(list(LIMITS))), MovePrimary(SERVICE)))
            yield self.rng.random() * 2
