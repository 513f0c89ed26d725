"""Planted bugs in sessions, locks and primaries. Q1 to Q7 are the promises in ``artemis/DESIGN.md``."""

from __future__ import annotations

from msgspec.structs import replace

from artemis.catalog.part import Catalog
from artemis.coordination import holds, locks
from artemis.coordination.locks import Lock, Locks
from artemis.coordination.primaries import Primaries
from artemis.coordination.sessions import Sessions
from tests.simulation.harness.locks import LocksRun
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant, rewrite

MODEL = Named("property/test_coordination_model.py::test_long_runs_reach_every_situation")
HOLDS = Named(
    "unit/artemis/coordination/test_locks_under_protection.py::test_a_holder_loses_everything_as_when_it_dies_alone"
)
SUCCESSORS = "unit/artemis/coordination/test_successors_of_held_holders.py::"
KEEPS = Named(
    "unit/artemis/coordination/test_locks_under_protection.py::test_a_held_holder_keeps_its_lock_and_role_until_a_waiter_can_take_over"
)


def contention(sees, known=1):
    return Seeds(faults("kill", "isolate", "pause", every=3.0), sees, known=known, run=LocksRun)


@mutant("Q1", "locks.Locks._serve_waiters", contention("more holders than its limit|overlap"))
def count_no_revoked_holder(patch):
    guarded = Locks._serve_waiters

    def careless(self, lock, state):
        view = Lock(lock.limit + sum(bool(claim.revoked) for claim in lock.holders.values()))
        view.holders, view.waiters = lock.holders, lock.waiters
        return guarded(self, view, state)

    patch.setattr(Locks, "_serve_waiters", careless)


@mutant("Q1", "locks.Locks._grant", contention("fencing token of .* is not above"))
def use_the_lease_id_as_fencing_token(patch):
    def careless(self, claim, state):
        claim = replace(claim, token=self._sessions.by_id[claim.session_id].lease_id)
        self._store(claim)
        self._sessions.record("granted", claim.session_id, claim, state)

    patch.setattr(Locks, "_grant", careless)


@mutant("Q1", "locks.Locks.on_first_entry", MODEL)
def grant_locks_at_once_after_a_restore(patch):
    patch.setattr(locks, "RESTORE_GRACE_MS_MAX", 0)


@mutant("Q2", "sessions.Sessions.renew_lease", contention("ends before its deadline"))
def acknowledge_a_renewal_of_a_session_without_extending_it(patch):
    patch.setattr(Sessions, "renew_lease", lambda self, lease_id, state: lease_id in self._wheel.by_id)


@mutant("Q2", "sessions.Sessions._open", contention("ends before its deadline"))
def start_a_session_with_half_its_ttl(patch):
    guarded = Sessions._open
    patch.setattr(
        Sessions, "_open", lambda self, sent, state: guarded(self, replace(sent, ttl_ms=sent.ttl_ms // 2), state)
    )


@mutant("Q3", "sessions.Sessions._end", contention("still has sessions or locks whose clients died"))
def protect_the_last_sessions_from_expiry(patch):
    guarded = Sessions.advance
    patch.setattr(Sessions, "advance", lambda self, state: guarded(self, state) if len(self.by_id) > 8 else None)
    patch.setattr(Sessions, "may_expire", lambda self, expiry_clock_ms: False)


@mutant("Q3", "holds.counts_as_failed", HOLDS)
def keep_a_session_whose_probed_check_is_held(patch):
    patch.setattr(holds, "counts_as_failed", lambda status, state: status.reason == "expired")


@mutant("Q3", "locks.Locks._make_room_for_live_waiters", KEEPS)
def revoke_a_held_holder_although_nobody_can_take_over(patch):
    rewrite(patch, Locks._make_room_for_live_waiters, "not self.relies_on_hold(claim, state)", "True")
    rewrite(patch, holds.passed_tests, "return frozenset()", "return LEASE_ONLY")


@mutant("Q3", "holds.failed_tests", Named(SUCCESSORS + "test_a_primary_stays_until_its_standby_passes"))
def depose_a_held_holder_for_a_standby_that_fails_too(patch):
    patch.setattr(holds, "failed_tests", lambda key, state: holds.LEASE_ONLY)


@mutant(
    "Q3",
    "locks.Locks._make_room_for_live_waiters",
    Named(SUCCESSORS + "test_places_go_only_to_waiters_that_pass_the_failed_test"),
)
def give_the_place_of_a_held_holder_to_an_earlier_waiter(patch):
    rewrite(patch, Locks._make_room_for_live_waiters, "self.move_to_front(waiter)", "pass")


@mutant("Q3", "holds.changed_instances", HOLDS)
def overlook_that_the_lease_of_a_holder_is_held(patch):
    patch.setattr(holds, "changed_instances", lambda state: [])


@mutant("Q4", "locks.Locks.execute", contention("takes more than one commit"))
def hand_over_in_the_next_entry(patch):
    guarded = Locks.advance

    def late(self, state):
        if state.revision == state.revision_before_entry:
            guarded(self, state)

    patch.setattr(Locks, "advance", late)


@mutant("Q4", "locks.Locks._store", contention("overtakes an earlier waiter"))
def serve_the_newest_waiter_first(patch):
    guarded = Locks._serve_waiters

    def unfair(self, lock, state):
        view = Lock(lock.limit)
        view.holders, view.waiters = lock.holders, dict(reversed(lock.waiters.items()))
        return guarded(self, view, state)

    patch.setattr(Locks, "_serve_waiters", unfair)


@mutant("Q4", "locks.Locks.on_session_end", contention("outlives its session"))
def keep_the_place_of_an_expired_waiter(patch):
    guarded = Locks.claims_of
    patch.setattr(Locks, "claims_of", lambda self, session_id: [c for c in guarded(self, session_id) if c.token])


@mutant("Q5", "sessions.Sessions.finish_attempt", contention("is left behind"))
def accept_an_acquisition_after_its_cancellation(patch):
    patch.setattr(Sessions, "finish_attempt", lambda self, session_id, attempt: None)


@mutant("Q5", "locks.Locks._acquire", contention("a retry gives it|ends before its deadline"))
def grant_a_retry_a_new_token(patch):
    guarded = Locks._acquire

    def careless(self, command, state):
        if (claim := self.find(command.lock, command.session_id)) is not None and claim.state == "held":
            self._drop(claim)
        return guarded(self, command, state)

    patch.setattr(Locks, "_acquire", careless)


@mutant("Q6", "locks.Locks.revoke", contention("ends before its deadline", known=2))
def end_a_revoked_tenure_at_once(patch):
    patch.setattr(Locks, "revoke", lambda self, claim, reason, state: self._end(claim, "forced", state))


@mutant("Q6", "locks.Locks._end_revoked", contention("after its revocation"))
def let_renewals_extend_a_revoked_tenure(patch):
    patch.setattr(Locks, "_end_revoked", lambda self, state: None)
    patch.setattr(Locks, "has_work", lambda self, clock_ms: False)


@mutant("Q6", "locks.Locks._review", contention("although its instance is down"))
def keep_a_holder_whose_instance_is_down(patch):
    patch.setattr(Locks, "_review", Locks._serve_waiters)


@mutant("Q7", "primaries.Primaries._change", contention("shows two primaries"))
def tag_the_new_primary_before_the_old_one_loses_the_tag(patch):
    change, update, deposed = Primaries._change, Primaries._update, []

    def deferring(self, key, cause, state):
        deposed.append(key) if cause == "deposed" else update(self, key, cause, state)

    def reordered(self, service_id, election, state):
        change(self, service_id, election, state)
        while deposed:
            update(self, deposed.pop(), "deposed", state)

    patch.setattr(Primaries, "_update", deferring)
    patch.setattr(Primaries, "_change", reordered)


@mutant("Q7", "roles.Roles.present", contention("the tag primary is on"))
def lose_the_tag_at_the_next_registration(patch):
    guarded = Catalog.put

    def careless(self, *arguments):
        elections, self.roles.elections = self.roles.elections, {}
        record = guarded(self, *arguments)
        self.roles.elections = elections
        return record

    patch.setattr(Catalog, "put", careless)
