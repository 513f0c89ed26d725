"""Planted bugs on the request path: read barriers, staleness bounds and proposals."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from artemis.api.http.repeated_heartbeats import HeartbeatRepeater, RepeatedHeartbeat
from artemis.api.http.repeated_reads import ReadRepeater
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.service.context import Deadline
from artemis.consensus.dispatch import MessageDispatcher
from artemis.consensus.engine import Engine
from artemis.consensus.leadership import Leadership
from artemis.consensus.messages import Forward, Message, ReadProbeReply, TimeProof
from artemis.consensus.proposals import PendingProposals
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.reads import ReadBarriers, ReadIndexQueue
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant, rewrite

STALE = "is older than|lacks|is gone before|after #"

# reads


@mutant("G4", "reads.ReadIndexQueue", Seeds(faults("isolate", "pause", length=2.0, think=0.05), STALE, known=13))
def read_without_a_quorum(patch: pytest.MonkeyPatch) -> None:
    def confirm_at_once(self: ReadIndexQueue, commit_index: int, now: float) -> None:
        callbacks, self._waiting = self._waiting, []
        for callback in callbacks:
            callback(commit_index)

    patch.setattr(ReadIndexQueue, "start", confirm_at_once)


@mutant("G4", "core.RaftCore.leader_ready", Seeds(faults("kill", every=1.0, latency_max=0.05), STALE, known=5))
def read_before_the_first_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "leader_ready", property(lambda self: self.role == "leader"))


@mutant(
    "G4",
    "dispatch.MessageDispatcher.receive (ReadProbeReply)",
    Named("simulation/test_worst_moments.py::test_an_answer_to_an_earlier_leadership_confirms_no_read"),
)
def count_answers_to_an_earlier_leadership(patch: pytest.MonkeyPatch) -> None:
    guarded = MessageDispatcher.receive

    def trusting(self: MessageDispatcher, peer: str, message: Message) -> None:
        if isinstance(message, ReadProbeReply):
            message = msgspec.structs.replace(message, term=self.core.term)
        guarded(self, peer, message)

    patch.setattr(MessageDispatcher, "receive", trusting)


@mutant(
    "G4",
    "reads.ReadBarriers.restart",
    Named("unit/consensus/test_reads.py::test_a_restart_needs_a_fresh_round_and_ignores_the_old_answer"),
)
def keep_a_read_round_across_leaders(patch: pytest.MonkeyPatch) -> None:
    """Keep pending ReadIndex rounds after a leader change. This is safe, so only a unit test detects it.

    No read joins a round after its request is sent, so an index that the previous leader confirmed is still valid.
    Restarting only saves time: the new leader is asked immediately instead of at the next retry.
    """
    patch.setattr(ReadBarriers, "restart", lambda self: None)


@mutant(
    "G4",
    "reads.ReadBarriers.release",
    Seeds(faults("kill", "reset", latency_max=0.05, think=0.05), STALE, known=5),
)
def read_before_the_index_is_applied(patch: pytest.MonkeyPatch) -> None:
    guarded = ReadBarriers.release
    patch.setattr(ReadBarriers, "release", lambda self, applied_index: guarded(self, 1 << 60))


@mutant(
    "G4",
    "staleness.StalenessBound.on_append",
    Named("unit/consensus/raft/test_staleness.py::test_heartbeats_read_after_a_pause_do_not_look_fresh"),
)
def count_age_from_arrival(patch: pytest.MonkeyPatch) -> None:
    guarded = StalenessBound.on_append

    def arrival(self: StalenessBound, leader: str, proof: TimeProof, commit_index: int, now: float) -> None:
        guarded(self, leader, proof._replace(echo=self._stamp(now)), commit_index, now)

    patch.setattr(StalenessBound, "on_append", arrival)


@mutant(
    "G4",
    "staleness.StalenessBound.on_reply",
    Named("unit/consensus/raft/test_staleness.py::test_acknowledgements_read_after_a_pause_do_not_make_a_leader_fresh"),
)
def count_a_leaders_age_from_arrival(patch: pytest.MonkeyPatch) -> None:
    guarded = StalenessBound.on_reply

    def arrival(self: StalenessBound, peer: str, proof: TimeProof, now: float) -> None:
        guarded(self, peer, proof._replace(echo=self._stamp(now)), now)

    patch.setattr(StalenessBound, "on_reply", arrival)


@mutant(
    "G4",
    "core.RaftCore._leader_age_us",
    Named("simulation/test_worst_moments.py::test_a_new_leader_does_not_vouch_for_what_it_has_not_applied"),
)
def vouch_before_being_ready(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_leader_age_us", lambda self, now: self._staleness.leader_age_us(now))


@mutant(
    "G4",
    "reads.ReadBarriers (base)",
    Named("unit/consensus/test_reads.py::test_an_answer_to_an_earlier_life_of_the_node_counts_for_nothing"),
)
def number_read_rounds_from_zero(patch: pytest.MonkeyPatch) -> None:
    guarded = ReadBarriers.__init__
    patch.setattr(ReadBarriers, "__init__", lambda self, bound, base: guarded(self, bound, 0))


# proposals


@mutant(
    "L",
    "dispatch.MessageDispatcher.receive (Forward)",
    Named("simulation/test_worst_moments.py::test_what_was_forwarded_for_another_term_is_not_taken"),
)
def take_forwards_of_other_terms(patch: pytest.MonkeyPatch) -> None:
    guarded = MessageDispatcher.receive

    def trusting(self: MessageDispatcher, peer: str, message: Message) -> None:
        if isinstance(message, Forward):
            message = msgspec.structs.replace(message, term=self.core.term)
        guarded(self, peer, message)

    patch.setattr(MessageDispatcher, "receive", trusting)


@mutant("L", "proposals.PendingProposals.take_unsent", Seeds(faults("kill", latency_max=0.05, think=0.02), "overtaken"))
def hand_over_the_newest_first(patch: pytest.MonkeyPatch) -> None:
    guarded = PendingProposals.take_unsent
    patch.setattr(PendingProposals, "take_unsent", lambda self, target, now: guarded(self, target, now)[::-1])


@mutant("L", "proposals.PendingProposals.take_unsent", Seeds(faults("kill", latency_max=0.05, think=0.02), "overtaken"))
def hand_a_new_leader_only_what_is_new(patch: pytest.MonkeyPatch) -> None:
    guarded = PendingProposals.take_unsent

    def going_on(self: PendingProposals, target: tuple[int, str, int], now: float) -> list[tuple[int, bytes]]:
        self._sent_to = target
        return guarded(self, target, now)

    patch.setattr(PendingProposals, "take_unsent", going_on)


@mutant(
    "L",
    "proposals.PendingProposals.expire",
    Seeds(faults("kill", "pause", latency_max=0.05), "definitely failed|lacks", known=10),
)
def call_unknown_writes_failed(patch: pytest.MonkeyPatch) -> None:
    guarded = PendingProposals.expire

    def optimistic(self: PendingProposals, now: float) -> None:
        for pending in self._pending.values():
            pending.sent = False
        guarded(self, now)

    patch.setattr(PendingProposals, "expire", optimistic)


@mutant("F", "engine.Engine._guarded", Named("simulation/test_worst_moments.py::test_a_node_whose_apply_raises_stops"))
def go_on_after_an_exception(patch: pytest.MonkeyPatch) -> None:
    guarded = Engine._guarded

    def deaf(self: Engine, call: Callable[..., None], *args: Any) -> None:
        def swallowing() -> None:
            with contextlib.suppress(Exception):
                call(*args)

        guarded(self, swallowing)

    patch.setattr(Engine, "_guarded", deaf)


@mutant(
    "P7",
    "leadership.Leadership.was_stalled",
    Named("simulation/test_worst_moments.py::test_a_forward_that_waited_for_a_stopped_leader_has_no_effect"),
)
def keep_leading_after_a_long_stall(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "was_stalled", False)


@mutant(
    "P7",
    "staleness.StalenessBound.heard_until",
    Named("simulation/test_worst_moments.py::test_a_forward_that_the_network_held_back_has_no_effect"),
)
def rest_the_clock_while_a_link_is_late(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StalenessBound, "heard_until", lambda self, peers: float("inf"))


# the fast path

FAST_PATH = Named("property/test_fast_path.py::test_the_fast_path_changes_no_result")


@mutant("P4", "repeated_heartbeats.RepeatedHeartbeat.deadline", FAST_PATH)
def repeat_with_the_first_timeout(patch: pytest.MonkeyPatch) -> None:
    guarded = RepeatedHeartbeat.__init__

    def storing_the_allowance(self: RepeatedHeartbeat, repeater: HeartbeatRepeater, *args: Any) -> None:
        guarded(self, repeater, *args)
        self.deadline = Deadline(self.deadline.extended_ms(repeater._node))

    patch.setattr(RepeatedHeartbeat, "__init__", storing_the_allowance)


READS = "unit/api/http/test_repeated_reads.py::test_"
LOST_PERMISSION = Named(READS + "a_repeat_is_refused_when_its_caller_has_lost_the_permission")


@mutant(
    "G4",
    "repeated_reads.ReadRepeater.start",
    Named(READS + "a_repeat_at_a_lagging_node_shows_what_another_node_has_acknowledged"),
)
def repeat_a_read_without_a_barrier(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, ReadRepeater.start, 'read.basis.options.consistency == "stale"', "True")


@mutant(
    "G4",
    "repeated_reads.ReadRepeater._confirm_reads",
    Named(READS + "reads_share_a_barrier_that_begins_after_their_arrival"),
)
def join_a_barrier_that_has_begun(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, ReadRepeater._confirm_reads, "self._reads = []", "self._loop.call_later(1, reads.clear)")


SHARED = "unit/api/http/test_shared_plans.py::test_"


@mutant(
    "P3",
    "http_protocol.HttpProtocol.on_message_begin",
    Named(SHARED + "a_plan_serves_no_connection_with_other_certificate_names"),
)
def share_plans_among_certificates(patch: pytest.MonkeyPatch) -> None:
    guarded = HttpProtocol.on_message_begin

    def with_one_origin(self: HttpProtocol) -> None:
        guarded(self)
        self.plans.origin = "anybody"

    patch.setattr(HttpProtocol, "on_message_begin", with_one_origin)


@mutant("P3", "repeated_reads.ReadRepeater._current_body", LOST_PERMISSION)
def repeat_a_read_under_the_old_access_policy(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, ReadRepeater._current_body, "self.policy_version() != read.policy_version", "False")
