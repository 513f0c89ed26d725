"""A simulated run in which clients compete for locks and for the primary of a service, under the usual faults.

The clients check mutual exclusion in real time. ``LockObserver`` checks the other promises of
``artemis/DESIGN.md`` on every state, at the moment when the first node reaches it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from artemis.consensus.settings import Timing
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from tests.simulation.harness.lock_clients import LIMITS, PRIMARY, SERVICE, TTLS_MS, Contender, LockOperator
from tests.simulation.harness.scenario import ENDING_SECONDS, EXPIRY_SLACK, Run
from tests.simulation.harness.settings import swarm
from tests.simulation.harness.world import World


class LockObserver:
    def __init__(self, world, contenders, met):
        self._violate, self._contenders, self._met = world.violate, contenders, met
        self._index = 0
        self._claims = {}
        """The claims in the previous state, by lock and session: holders, then waiters in order."""
        self._highest_token = Counter()
        self._revoked_at_ms = {}
        self._tagged = set()

    def on_state(self, _node, registry):
        if registry.applied_index <= self._index:
            return
        self._index = registry.applied_index
        claims = {
            (name, claim.session_id): claim
            for name, lock in registry.locks.by_name.items()
            for claim in (*lock.holders.values(), *lock.waiters.values())
        }
        up = {record.key for record in registry.whole_service(SERVICE) or () if record.instance.status == "up"}
        for claim in claims.values():
            if claim.session_id not in registry.sessions.by_id:
                self._violate(f"{claim} outlives its session")
                return
        for lock in LIMITS:
            self._check_queue(lock, [claim for claim in claims.values() if claim.lock == lock], up, registry)
        self._check_clients(claims)
        self._check_revocations(claims, up, registry)
        holders = {claim.instance for claim in claims.values() if claim.lock == PRIMARY and claim.state == "held"}
        if self._tagged != holders:
            self._violate(f"the tag primary is on {self._tagged}, but {holders} holds the lock")
        self._claims = claims

    def on_changed(self, change):
        if change.service_id == SERVICE:
            is_tagged = not change.removed and "primary" in (change.instance.metadata or {}).get("tags", "")
            (self._tagged.add if is_tagged else self._tagged.discard)(change.key)
            if len(self._tagged) > 1:
                self._violate(f"revision {change.revision} shows two primaries")

    def _check_queue(self, lock, claims, up, registry):
        holders = [claim for claim in claims if claim.token]
        ready = [claim for claim in claims if not claim.token and (claim.instance is None or claim.instance in up)]
        if len(holders) > LIMITS[lock]:
            self._violate(f"{lock} has more holders than its limit: {holders}")
        if ready and len(holders) < LIMITS[lock]:
            self._violate(f"the handover of {lock} takes more than one commit: {ready[0]} still waits")
        order = [name for name, claim in self._claims.items() if claim.lock == lock and not claim.token]
        for claim in holders:
            name = lock, claim.session_id
            former = self._claims.get(name)
            if former is not None and former.attempt == claim.attempt and former.token:
                continue
            if claim.token <= self._highest_token[lock]:
                self._violate(f"the fencing token of {claim} is not above {self._highest_token[lock]}")
            self._highest_token[lock] = claim.token
            self._met["handover"] += name in order
            earlier = order[: order.index(name)] if name in order else order
            overtaken = [each for each in ready if self._claims.get((lock, each.session_id)) == each]
            if lock != PRIMARY and any(
                (lock, each.session_id) in earlier for each in overtaken
            ):  # the primary is exempt from FIFO order, because an operator may move it
                self._violate(f"{claim} overtakes an earlier waiter")

    def _check_clients(self, claims):
        tokens = {claim.token for claim in claims.values()}
        for contender in self._contenders:
            for token in set(contender.believed_tokens()) - tokens:
                self._violate(f"the tenure {token} of {contender.name} ends before its deadline")
            claim = claims.get((contender.lock, contender.session_id))
            if claim is not None and claim.attempt <= contender.released[claim.session_id]:
                self._violate(f"{claim} is left behind: its client has cancelled attempt {claim.attempt}")

    def _check_revocations(self, claims, up, registry):
        for claim in claims.values():
            if claim.state == "held" and claim.instance is not None and claim.instance not in up:
                self._violate(f"{claim} is not revoked, although its instance is down")
            if claim.state == "revoked":
                self._met[f"revoked: {claim.revoked}"] += claim.token not in self._revoked_at_ms
                since_ms = self._revoked_at_ms.setdefault(claim.token, registry.clock_ms)
                ttl_ms = registry.sessions.by_id[claim.session_id].ttl_ms
                if registry.clock_ms > since_ms + ttl_ms + LEASE_STAMP_ERROR_MS:
                    self._violate(f"renewals extend {claim} after its revocation")


class LocksRun(Run):
    """A run with lock clients only, because the specification that checks other clients does not model sessions."""

    def __init__(self, seed, settings):
        super().__init__(seed, settings)
        self.met = Counter()
        """Coverage counters. A run without a lock handover has tested nothing."""
        contenders = []
        for number, lock in enumerate([*LIMITS] * 3 + ["semaphore", "mutex"]):
            contenders.append(Contender(f"c{number}", self.door, lock, contenders, self.met))
        candidates = [each.name for each in contenders if each.lock == PRIMARY]
        self._actors = [*contenders, LockOperator(self.door, candidates)]
        observer = LockObserver(self.world, contenders, self.met)
        # ``Invariants`` calls ``on_changed`` after ``on_state``. The observer needs the changes first, so ``_on_state``
        # delivers both.
        self._observer, self._revision = observer, 0
        self.cluster.watch.on_state.append(self._on_state)

    def _on_state(self, node, registry):
        if registry.revision > self._revision:
            for change in registry.changes_since(self._revision):
                self._observer.on_changed(change)
            self._revision = registry.revision
        self._observer.on_state(node, registry)

    def start(self):
        self.cluster.start_all()
        for actor in self._actors:
            actor.start()
        self.nemesis.start()

    def finish(self):
        """Stop all clients and heal the cluster. Their sessions must then expire within the TTL plus slack."""
        self.nemesis.stop()
        for actor in self._actors:
            actor.stopped = True
        self.cluster.calm()
        self.world.run_for(ENDING_SECONDS)
        self._require(self._caught_up, "the nodes do not agree after all faults ended")
        self.world.run_for(max(TTLS_MS) / 1000 + EXPIRY_SLACK)
        self._compare_states()
        for engine in self.cluster.engines():
            registry = engine.state.registry
            if registry.sessions.by_id or registry.locks.by_name:
                self._violate(f"{engine.node_id} still has sessions or locks whose clients died")


def drawn(seed):
    """Build the random lock run for a seed. Clock-rate faults are excluded, because they invalidate client
    deadlines.
    """
    settings = swarm(World(seed).stream("swarm"))
    settings.faults = tuple(kind for kind in settings.faults if kind != "clock-rate")
    settings.timing = replace(settings.timing, lease_step_ms=Timing().lease_step_ms)
    return LocksRun(seed, settings)
