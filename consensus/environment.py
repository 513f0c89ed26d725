"""What the engine needs from outside: clock, randomness, scheduler, links and disks.

Production and simulation have their own implementations. One rule binds both: every callback runs on the engine's
thread, and never inside the call that requested it. Else it would re-enter the engine in the middle of a change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from artemis.consensus.credentials import Credentials
from artemis.consensus.members import Address, PeerSet
from artemis.consensus.messages import Message

T = TypeVar("T")


class Clock(Protocol):
    """Returns monotonic seconds. Only differences have a meaning; each node has its own origin."""

    def __call__(self) -> float: ...


class TimerHandle(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Do not make the call."""


class Scheduler(Protocol):
    """An event loop. ``asyncio.AbstractEventLoop`` has this shape."""

    def call_soon(self, callback: Callable[[], None], /) -> object:
        """Call ``callback`` after the current turn, in the order of the requests."""

    def call_later(self, delay: float, callback: Callable[[], None], /) -> TimerHandle:
        """Call ``callback`` in ``delay`` seconds."""


class TransportEvents(Protocol):
    """The callbacks of the links."""

    def on_message(self, peer: str, message: Message) -> None:
        """A message of ``peer`` arrived. The link has proven who sent it."""

    def on_connected(self, peer: str) -> None:
        """The link to ``peer`` is up. Messages sent before may be lost."""

    def on_disconnected(self, peer: str) -> None:
        """The link to ``peer`` is down."""

    def on_removed(self, peer: str) -> None:
        """``peer`` has proven who it is, and says that this node was removed from the cluster."""

    def on_credentials(self, peer: str, credentials: Credentials) -> None:
        """A new connection from ``peer`` has presented these credentials. Its messages follow."""

    def on_foreign(self, peer: str) -> None:
        """The address of ``peer`` leads to a node of another cluster, so there is no link."""


class PeerTransport(Protocol):
    """Authenticated, ordered message links to the other members, one per direction.

    While a link is up it delivers in order and without gaps. A link that cannot (slow peer, full queue, damaged bytes)
    is closed and opened again. Bytes of the old link may still arrive after the new one is up, as with TCP.
    """

    def start(self, events: TransportEvents) -> None:
        """Connect to the other members."""

    def set_peers(self, peer_set: PeerSet) -> None:
        """Have links to exactly these peers. No callback follows for a link that is closed here."""

    def send(self, peer: str, message: Message) -> None:
        """Send without blocking. The message is dropped if the link is down."""

    def listener(self, peer: str) -> Credentials:
        """The credentials presented by the node that this node's link to ``peer`` leads to. ``LEGACY`` if none."""

    def disconnect(self, peer: str) -> None:
        """Close the connections to and from ``peer``, so that new handshakes decide whether they return."""

    def close(self) -> None:
        """Close all links. No callback follows."""


class AppendFile(Protocol):
    """A file open for appending. Only bytes written before a successful ``sync`` survive a power cut."""

    def write(self, data: bytes) -> None:
        """Append all of ``data``."""

    def sync(self) -> None:
        """Return when everything written is on disk."""

    def close(self) -> None:
        """Close the file without a sync."""


class Disk(Protocol):
    """The files of one node's data directory, by plain name. Calls block and raise ``OSError``.

    After its start the engine calls them only from jobs of a ``DiskQueue``.
    """

    def names(self) -> list[str]:
        """List all files."""

    def read(self, name: str) -> bytes:
        """Read the whole file."""

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        """Read ``size`` bytes from ``offset``, or fewer at the end of the file."""

    def size(self, name: str) -> int:
        """Size of the file in bytes."""

    def append(self, name: str) -> AppendFile:
        """Open the file for appending. Create it if necessary."""

    def truncate(self, name: str, size: int) -> None:
        """Cut the file to ``size`` bytes, durably."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file. Replaces ``new`` if it exists."""

    def remove(self, name: str) -> None:
        """Delete a file."""

    def sync_directory(self) -> None:
        """Make created, renamed and deleted names durable."""

    def lock(self) -> None:
        """Lock the directory for this process. Raises ``OSError`` if another process holds the lock."""

    def unlock(self) -> None:
        """Release the lock. The end of the process releases it too."""


class DiskQueue(Protocol):
    """Runs jobs one after the other outside the engine's thread."""

    def submit(self, job: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """Run ``job``, then call ``done`` on the engine's thread with its result or exception."""

    def close(self) -> None:
        """Finish the queued jobs, then stop. No ``done`` is called any more, and later jobs do not run."""


class Random(Protocol):
    """A source of randomness. ``random.Random`` has this shape."""

    def random(self) -> float:
        """A number from 0 to 1, 1 excluded."""

    def getrandbits(self, k: int, /) -> int:
        """An integer of ``k`` random bits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """Everything that one engine needs from outside."""

    clock: Clock
    rng: Random
    scheduler: Scheduler
    disk: Disk
    disk_queue: DiskQueue
    """For the journal. Its jobs are short: one write and one fsync each."""
    snapshot_queue: DiskQueue
    """For snapshots. Their long jobs must not delay those of the journal."""
    transport: PeerTransport
    addresses: Mapping[str, Address] = field(default_factory=dict)
    """Where each member listens for links, by the settings of this node."""
    wall_ms: Callable[[], int]
    """The wall clock, in milliseconds since 1970. It dates log entries for people, and makes the incarnation grow even
    if the data directory was lost."""
