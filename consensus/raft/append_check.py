"""Log matching: the AppendEntries receiver rules of the Raft paper (figure 2, steps 2 to 5), as a pure function.

PySyncObj deletes everything after ``prev_index`` and appends the message's entries, even if they are identical (hazard
C). A repeated batch can thus delete acknowledged entries: the leader resends 4 to 6 after 7 and 8 were acknowledged,
the follower's log then ends at 6, the leader dies, and 7 and 8 are lost. So only new and conflicting entries are passed
on, and the reply claims only what this message verified.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

from typing import NamedTuple

from artemis.consensus.messages import AppendEntries, LogEntry
from artemis.consensus.storage.journal import Journal


class SafetyViolation(RuntimeError):
    """Two nodes contradict each other about committed data. The node stops, since continuing could lose writes."""


class ReplyFields(NamedTuple):
    """The fields of ``messages.AppendReply`` except term and proof."""

    next_index: int
    success: bool
    reset: bool


class AppendDecision(NamedTuple):
    """Which entries a follower appends, how far it commits, and what it replies."""

    reply: ReplyFields
    commit_index: int
    """The new commit index. Never beyond the verified entries: the rest of the log may differ (hazard A)."""
    entries: tuple[LogEntry, ...] = ()
    """Entries to append. The logs agree up to the entry before them."""


def check(message: AppendEntries, log: Journal, commit_index: int) -> AppendDecision:
    """Check one AppendEntries message against ``log``. Raises ``SafetyViolation`` if it contradicts committed
    entries."""
    prev_index, prev_term, entries = message.prev_index, message.prev_term, message.entries
    if any(entry[1] != prev_index + 1 + i for i, entry in enumerate(entries)):
        raise SafetyViolation(f"entries out of order after index {prev_index}")
    verified = prev_index + len(entries)
    if prev_index < log.first_index:
        # Entries before the first one are committed, so any leader of this term has the same.
        skip = min(log.first_index - prev_index, len(entries))
        if prev_index + skip < log.first_index:
            return AppendDecision(ReplyFields(log.first_index + 1, True, False), commit_index)
        prev_index, prev_term, entries = prev_index + skip, entries[skip - 1][2], entries[skip:]
    if prev_index > log.last_index:
        return AppendDecision(ReplyFields(log.last_index + 1, False, True), commit_index)
    if log.term_at(prev_index) != prev_term:
        return AppendDecision(
            ReplyFields(_first_index_of_conflict(log, prev_index, commit_index), False, True), commit_index
        )
    new = 0
    while new < len(entries) and log.term_at(entries[new][1]) == entries[new][2]:
        new += 1
    if new < len(entries) and entries[new][1] <= commit_index:
        raise SafetyViolation(f"the leader of term {message.term} would replace the committed entry {entries[new][1]}")
    return AppendDecision(ReplyFields(verified + 1, True, False), min(message.commit_index, verified), entries[new:])


def _first_index_of_conflict(log: Journal, index: int, commit_index: int) -> int:
    """Return the first index of the conflicting term, from which the leader should resend. This skips a long divergent
    tail in one step instead of one entry per heartbeat (hazard N5; Raft paper, end of 5.3)."""
    if index <= commit_index:
        raise SafetyViolation(f"the leader disagrees about the committed entry {index}")
    term = log.term_at(index)
    while index - 1 > commit_index and log.term_at(index - 1) == term:
        index -= 1
    return index
