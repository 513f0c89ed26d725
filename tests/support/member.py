"""One Raft core in isolation. The test supplies its peers' messages, and completes disk writes by calling ``sync``."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TypeVar

import pytest

from artemis.consensus.durability import Outbox
from artemis.consensus.messages import (
    AppendEntries,
    AppendReply,
    LogEntry,
    Message,
    PreVoteGranted,
    PreVoteRequest,
    TimeProof,
    VoteGranted,
)
from artemis.consensus.raft import syncobj
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.settings import Limits, Timing
from artemis.consensus.status import Role
from artemis.consensus.storage.journal import Journal
from tests.simulation.harness.disk import SimDisk

T = TypeVar("T")


class Immediate:
    """A disk queue whose jobs run when the test says so."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], None]] = []

    def submit(self, job: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        self.jobs.append(lambda: done(job()))

    def close(self) -> None:
        self.jobs.clear()


class Member:
    """The Raft core of n1, with a record of its sent messages, applied entries and role changes."""

    def __init__(self, members: tuple[str, ...] = ("n1", "n2", "n3"), limits: Limits | None = None) -> None:
        self.time = 100.0
        self.sent: list[tuple[str, Message]] = []
        self.applied: list[tuple[int, bytes]] = []
        self.roles: list[Role] = []
        self.snapshots_for: list[str] = []
        self.queue = Immediate()
        rng = Random(1)
        syncobj.activate(self.now, rng)
        self.journal = Journal.open(SimDisk(), node_id="n1", cluster="c", rng=rng, wall_ms=0)
        self.outbox = Outbox(self.journal, lambda peer, message: self.sent.append((peer, message)))
        self.work = 0
        self.core = RaftCore(
            "n1",
            members,
            self.journal,
            self.outbox,
            self.now,
            Timing(),
            limits or Limits(),
            StalenessBound(len(members) // 2, 1, 0.0),
            apply=lambda index, payload: self.applied.append((index, payload)),
            work=lambda: self.work,
            may_campaign=lambda: True,
            on_role=self.roles.append,
            send_snapshot=self.snapshots_for.append,
        )
        for peer in members[1:]:
            self.core.on_connected(peer)
        self.sync()

    def now(self) -> float:
        return self.time

    # controls for tests
    def sync(self) -> None:
        """Sync the journal, and release the messages that were waiting for durability."""
        self.journal.begin_sync(self.queue, lambda error: None if error is None else pytest.fail(str(error)))
        jobs, self.queue.jobs = self.queue.jobs, []
        for job in jobs:
            job()
        self.outbox.release()
        self.core.replication.on_synced()

    def take_sent(self) -> list[tuple[str, Message]]:
        sent, self.sent = self.sent, []
        return sent

    def last_reply(self) -> tuple[int, int, bool, bool]:
        """Sync the journal, and return (term, next_index, success, reset) of the newest ``AppendReply``."""
        self.sync()
        replies = [message for _, message in self.take_sent() if isinstance(message, AppendReply)]
        return replies[-1].term, replies[-1].next_index, replies[-1].success, replies[-1].reset

    def follow(self, term: int, prev: tuple[int, int], entries: list[tuple[int, int]], commit: int = 1) -> None:
        """n2 leads ``term`` and sends ``entries`` as (index, term)."""
        log = tuple(command(index, of) for index, of in entries)
        self.core.follower.on_append_entries("n2", AppendEntries(term, commit, prev[0], prev[1], log, NO_PROOF))

    def lead(self) -> int:
        """Win an election; returns the term."""
        self.time += 5
        self.core.tick()
        request = next(m for _, m in self.take_sent() if isinstance(m, PreVoteRequest))
        self.core.elections.on_prevote_granted("n2", PreVoteGranted(request.term, request.round))
        self.core.tick()
        self.sync()
        self.core.elections.on_vote_granted("n2", VoteGranted(self.core.term))
        assert self.core.role == "leader"
        return self.core.term

    def lead_with_n3_far_behind(self) -> int:
        """n3 lacks entries that the log does not hold any more; n2 has everything. Returns the term."""
        term = self.lead()
        for _ in range(8):
            self.core.append(b"x")
        self.sync()
        self.core.replication.on_append_reply("n2", reply(term, 11, True, False))
        self.core.tick()
        self.core.drop_prefix(8)
        self.core.replication.on_append_reply("n3", reply(term, 2, False, True))
        return term

    def role(self) -> str:
        return self.core.role

    def log(self) -> list[tuple[int, int]]:
        return [(index, term) for _, index, term in self.journal[:]]


NO_PROOF = TimeProof(0, 0, 0)


def reply(term: int, next_index: int, success: bool, reset: bool) -> AppendReply:
    return AppendReply(term, next_index, success, reset, NO_PROOF)


def command(index: int, term: int) -> LogEntry:
    return b"\x00" + f"{index}@{term}".encode(), index, term
