"""The engine's settings: timing, start policy and limits."""

from __future__ import annotations

from dataclasses import dataclass

from artemis.errors import InvalidInput


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Intervals and timeouts, in milliseconds.

    A follower starts an election after a random time without a leader, between the two election timeouts. The spread
    keeps two followers from campaigning at once. The minimum must allow for a few lost or late heartbeats.
    """

    heartbeat_ms: int = 100
    election_timeout_ms_min: int = 500
    election_timeout_ms_max: int = 1000
    timer_ms: int = 20
    """How often elections, deadlines and lease clock steps are checked when no messages arrive."""
    lease_step_ms: int = 150
    """Maximum interval between entries that advance the replicated lease clock, while a lease is about to expire
    (``lease_clock``)."""
    promotion_ms: int | None = 10_000
    """How long a learner must keep up before it requests promotion. None for a read replica, which never does."""

    def validate(self) -> None:
        """Raise ``InvalidInput`` if the settings are inconsistent."""
        if self.heartbeat_ms < 10:
            raise InvalidInput("heartbeat_ms", f"{self.heartbeat_ms} is below 10")
        if self.election_timeout_ms_min <= 3 * self.heartbeat_ms:
            raise InvalidInput(
                "election_timeout_ms_min",
                f"{self.election_timeout_ms_min} must be more than three heartbeats ({3 * self.heartbeat_ms})",
            )
        if self.election_timeout_ms_max <= self.election_timeout_ms_min:
            raise InvalidInput(
                "election_timeout_ms_max",
                f"{self.election_timeout_ms_max} must be more than election_timeout_ms_min"
                f" ({self.election_timeout_ms_min})",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class StartPolicy:
    """What a node may do if it starts without data (``bootstrap``)."""

    bootstrap: bool = True
    """Bootstrap a new cluster if all peers are empty too."""
    auto_rejoin: bool = False
    """Rejoin if a running cluster already has this node as a member, which means that its data was lost."""
    rejoin: bool = False
    """The operator confirms that the data is lost: rejoin, and never bootstrap."""


ENTRY_OVERHEAD_BYTES = 1024
"""Upper bound for the size of an entry without its proposals."""

APPEND_BATCH_BYTES_MAX = 4 * 1024 * 1024
"""Half the largest frame (``transport.frames.FRAME_BYTES_MAX``)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Size limits for entries, queues, batches and the log."""

    entry_bytes: int = 256 * 1024
    """Target size of a log entry. A single larger proposal gets an entry of its own."""
    entry_proposals: int = 4096
    command_bytes_max: int = 1024 * 1024
    """Maximum size of an encoded proposal. With ``entry_bytes``, it keeps every entry below ``append_batch_bytes``."""
    entries_in_flight: int = 2
    """Maximum entries that the leader has appended but not applied. Two keep the disk busy while the first is being
    acknowledged; more would only make batches smaller. Slow commits allow more (``leadership``)."""
    pending_proposals: int = 20_000
    pending_bytes: int = 64 * 1024 * 1024
    """Limits on a node's pending proposals, by count and size. Beyond either, ``propose`` raises ``Unavailable``."""
    large_bytes: int = 32 * 1024
    """From this size, a proposal is subject to ``backpressure``, and an entry may take long to apply."""
    large_pending_bytes: int = 512 * 1024
    """Maximum size of a node's pending large proposals. A single proposal may exceed it."""
    large_queued_bytes: int = 32 * 1024 * 1024
    """Maximum size of the large writes that are queued because ``large_pending_bytes`` is reached."""
    waiting_reads: int = 50_000
    append_window_bytes: int = 8 * 1024 * 1024
    """Maximum unacknowledged log bytes in flight to one follower. Must stay below
    ``TransportSettings.queued_bytes_max``, or a follower that is catching up would be disconnected."""
    snapshot_log_entries: int = 50_000
    snapshot_log_bytes: int = 16 * 1024 * 1024
    """A snapshot is taken when the log exceeds this size or ``snapshot_log_entries``. If the last snapshot is larger
    than this, its size is the threshold instead, so that a large state is not written too often. The log is held in
    memory and replayed at startup. 16 MiB is about 130,000 registrations, or one second of replay."""
    snapshot_trailing_entries: int = 5_000
    """Entries retained before a snapshot, for followers that were briefly away. Their size is capped at a quarter of
    ``snapshot_log_bytes``."""
    apply_bytes: int = 128 * 1024
    """Log bytes applied per step, but at least one entry. About 1,000 registrations, or 5 to 10 ms."""
    snapshot_chunk_bytes: int = 256 * 1024
    append_batch_bytes: int = 2 * 1024 * 1024
    """Log bytes per ``AppendEntries`` message. Must be smaller than a frame and larger than any entry, because
    PySyncObj would split a larger entry into pickled pieces."""
    reread_records_per_second: int = 250
    """Records re-read per second to detect corruption (``digests``). A pass over 100,000 takes seven minutes."""

    def validate(self) -> None:
        """Raise ``InvalidInput`` if the limits are inconsistent."""
        largest = max(self.entry_bytes, self.command_bytes_max) + ENTRY_OVERHEAD_BYTES
        if not largest < self.append_batch_bytes <= APPEND_BATCH_BYTES_MAX:
            raise InvalidInput(
                "append_batch_bytes",
                f"{self.append_batch_bytes} must be more than the largest entry ({largest})"
                f" and at most {APPEND_BATCH_BYTES_MAX}",
            )
