"""The interfaces through which the engine reaches the outside: clock, randomness, scheduler, transport and disks.

Production and the simulator each implement them. Both must follow one rule: every callback runs on the engine's thread,
and never inside the call that requested it, where it would re-enter the engine in the middle of a change.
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
    """Returns monotonic seconds. Only differences are meaningful, because each node has its own origin."""

    def __call__(self) -> float: ...


class TimerHandle(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the scheduled call."""


class Scheduler(Protocol):
    """The part of an event loop that the engine uses. ``asyncio.AbstractEventLoop`` satisfies it."""

    def call_soon(self, callback: Callable[[], None], /) -> object:
        """Call ``callback`` after the current event-loop iteration, in FIFO order."""

    def call_later(self, delay: float, callback: Callable[[], None], /) -> TimerHandle:
        """Call ``callback`` in ``delay`` seconds."""


class TransportEvents(Protocol):
    """The callbacks through which a ``PeerTransport`` reports to the engine."""

    def on_message(self, peer: str, message: Message) -> None:
        """Handle a message from the authenticated node ``peer``."""

    def on_read_finished(self) -> None:
        """The messages of one read from a connection have been delivered, and the engine has to act on them."""

    def on_connected(self, peer: str) -> None:
        """The outbound connection to ``peer`` is up. Messages sent earlier may have been lost."""

    def on_disconnected(self, peer: str) -> None:
        """The outbound connection to ``peer`` is down."""

    def on_removed(self, peer: str) -> None:
        """The authenticated node ``peer`` reports that this node was removed from the cluster."""

    def on_credentials(self, peer: str, credentials: Credentials) -> None:
        """A new connection from ``peer`` has presented these credentials. Its messages follow."""

    def on_foreign(self, peer: str) -> None:
        """The node at the address of ``peer`` belongs to another cluster, so no connection was made."""


class PeerTransport(Protocol):
    """Authenticated, ordered connections to the other members, one per direction.

    A connection delivers messages in order and without gaps. One that cannot (slow peer, full queue, corrupt bytes) is
    closed and reopened. As with TCP, bytes of the old connection may still arrive after the new one is up.
    """

    def start(self, events: TransportEvents) -> None:
        """Connect to the other members."""

    def set_peers(self, peer_set: PeerSet) -> None:
        """Maintain connections to exactly these peers. Connections closed by this call produce no callback."""

    def send(self, peer: str, message: Message) -> None:
        """Send without blocking. The message is dropped if the connection is down."""

    def flush(self) -> None:
        """Write the queued messages now, rather than after the other work of this event-loop iteration."""

    def listener(self, peer: str) -> Credentials:
        """Return the credentials of the node that accepted this node's connection to ``peer``, or ``UNKNOWN``."""

    def connected_addresses(self) -> dict[str, str]:
        """Return the IP address of each peer whose outbound connection is up."""

    def peers_with_other_members(self) -> list[str]:
        """Return the peers that refused the last connection, because they list other members than this node."""

    def suggest_address(self, peer: str, ip: str) -> None:
        """Also dial ``peer`` at ``ip`` while it is not connected, because another member reaches it there."""

    def disconnect(self, peer: str) -> None:
        """Close both connections with ``peer``, so that new handshakes decide whether it may reconnect."""

    def close(self) -> None:
        """Close all connections. No callback follows."""


class AppendFile(Protocol):
    """A file open for appending. Only bytes written before a successful ``sync`` survive a power cut."""

    def write(self, data: bytes) -> None:
        """Append all of ``data``."""

    def sync(self) -> None:
        """Return when everything written is on disk."""

    def close(self) -> None:
        """Close the file without a sync."""


class Disk(Protocol):
    """The files in one node's data directory, addressed by name. Calls block and raise ``OSError``.

    Once started, the engine calls these methods only from ``DiskQueue`` jobs.
    """

    def names(self) -> list[str]:
        """List all files."""

    def read(self, name: str) -> bytes:
        """Read the whole file."""

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        """Read ``size`` bytes from ``offset``, or fewer at the end of the file."""

    def size(self, name: str) -> int:
        """Return the size of the file in bytes."""

    def append(self, name: str) -> AppendFile:
        """Open the file for appending. Create it if necessary."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file. Replaces ``new`` if it exists."""

    def remove(self, name: str) -> None:
        """Delete a file."""

    def sync_directory(self) -> None:
        """Make created, renamed and deleted names durable."""

    def lock(self) -> None:
        """Lock the directory for this process. Raises ``OSError`` if another process holds the lock."""

    def unlock(self) -> None:
        """Release the lock. It is also released when the process exits."""


class DiskQueue(Protocol):
    """Runs blocking jobs sequentially, off the engine's thread."""

    def submit(self, job: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """Run ``job``, then call ``done`` on the engine's thread with its result or exception."""

    def close(self) -> None:
        """Finish the queued jobs and stop. No further ``done`` callback is called, and later jobs do not run."""


class Random(Protocol):
    """A source of randomness. ``random.Random`` satisfies it."""

    def random(self) -> float:
        """Return a number in [0, 1)."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of ``k`` random bits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """All external dependencies of one engine."""

    clock: Clock
    rng: Random
    scheduler: Scheduler
    disk: Disk
    disk_queue: DiskQueue
    """Runs the journal's jobs, which are short: one write and one fsync each."""
    snapshot_queue: DiskQueue
    """Runs snapshot jobs, which are long and must not delay the journal."""
    transport: PeerTransport
    addresses: Mapping[str, Address] = field(default_factory=dict)
    """The Raft address of each member, from this node's settings."""
    wall_ms: Callable[[], int]
    """Returns Unix time in milliseconds. Used to timestamp log entries for people, and to keep the number that
    identifies each start of this node (its incarnation) increasing even if the data directory was lost."""
