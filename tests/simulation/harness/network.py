"""``PeerTransport`` over simulated TCP: one connection per direction, dialed by its sender, as in ``TcpTransport``.

The model allows only behavior that real TCP has, so any failure it finds can also happen in production:

- A connection delivers bytes in order and without gaps. Several messages may arrive at once.
- A partition (a "cut") buffers sent data. After it heals, the data arrives with a retransmission delay.
- A one-way partition blocks data in that direction only, but prevents new connections in both.
- A broken connection delivers a prefix of its in-flight data, possibly after the next connection is established.
- Data sent by a killed process still arrives. A machine that lost power retransmits nothing.
- A sender closes a connection whose data goes unacknowledged for ``NetworkSettings.stall`` seconds.
- A machine with a new address can be dialed only by peers that learned it from DNS, a handshake or another member.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from artemis.consensus import messages
from artemis.consensus.credentials import UNKNOWN, Credentials, rejection
from artemis.consensus.environment import TransportEvents
from artemis.consensus.members import PeerSet
from artemis.consensus.transport.handshake import RefusalReason
from artemis.consensus.transport.local_identity import LocalIdentity
from tests.simulation.harness.process import Process
from tests.simulation.harness.world import Event, World

MESSAGES_PER_SECOND_MAX = 5_000
"""Limit per connection. The engine sends a few messages per entry and heartbeat, so exceeding the limit indicates a
message storm (hazard N3 in ``consensus/DESIGN.md``).
"""


@dataclass(slots=True, kw_only=True)
class NetworkSettings:
    """Network parameters, with times in seconds. Faults modify them during a run to slow the network down."""

    latency_min: float = 0.0002
    latency_max: float = 0.003
    retransmission_max: float = 0.4
    stall: float = 5.0
    redial_max: float = 1.0
    grid: float = 0.0
    """Arrival times are rounded up to a multiple of this, to batch messages into one loop iteration. 0 disables it."""
    old_bytes_linger: bool = True
    """Whether data of a broken connection may still arrive after the next connection is established."""


class Network:
    def __init__(self, world: World, settings: NetworkSettings) -> None:
        self.world = world
        self.settings = settings
        self.rng = world.stream("network")
        self.messages = 0
        self.on_send: Callable[[str], None] | None = None
        """Called with the sender's name just before each message is sent. May raise ``Crashed`` to kill the sender."""
        self.lives: dict[str, SimTransport] = {}
        """The transport of each running process, by node name."""
        self._cut: set[tuple[str, str]] = set()
        self._connections: list[Connection] = []
        self._delays: dict[tuple[str, str], tuple[float, float]] = {}
        self._moves: Counter[str] = Counter()
        self.stale_names: set[str] = set()
        """The machines whose names still resolve to an earlier address."""
        self.throttled: set[str] = set()
        """The machines under a CPU limit. Their pauses are shorter than the timeout of a handshake."""

    # faults

    def cut(self, source: str, target: str) -> None:
        """Packets from ``source`` to ``target`` get lost from now on."""
        if (source, target) in self._cut:
            return
        self._cut.add((source, target))
        for connection in self._live(source, target):
            connection.on_cut(lose_in_flight=self.rng.random() < 0.5)
        for connection in self._live(target, source):
            connection.on_deaf()

    def heal(self, source: str, target: str) -> None:
        if (source, target) not in self._cut:
            return
        self._cut.discard((source, target))
        for connection in self._live(source, target):
            connection.on_heal()

    def set_round_trip(self, one: str, other: str, seconds: float, jitter: float = 0.0) -> None:
        """Add ``seconds`` to the round trip between two members, less a random fraction of up to ``jitter``."""
        self._delays[one, other] = self._delays[other, one] = (seconds / 2 * (1 - jitter), seconds / 2)

    def delay(self, source: str, target: str) -> float:
        """Draw what a slow link adds to the latency of one packet."""
        shortest, longest = self._delays.get((source, target), (0.0, 0.0))
        return self.rng.uniform(shortest, longest) if longest else 0.0

    def heal_all(self) -> None:
        self._delays.clear()
        self.stale_names.clear()
        for pair in sorted(self._cut):
            self.heal(*pair)

    def reset(self, source: str, target: str) -> None:
        """Break the connections from ``source`` to ``target``, as a reset by a middlebox would."""
        for connection in self._live(source, target):
            connection.break_()

    def move(self, name: str) -> None:
        """Give a machine that is not running a new address, which DNS does not know until ``refresh_name``."""
        self._moves[name] += 1
        self.stale_names.add(name)

    def refresh_name(self, name: str) -> None:
        self.stale_names.discard(name)

    def address_of(self, name: str) -> str:
        return f"{name}.{self._moves[name]}"

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cut

    @property
    def cuts(self) -> int:
        return len(self._cut)

    def refuse(self, listener: str, dialer: str) -> None:
        """``listener`` closes its connections from ``dialer``."""
        for connection in list(self._connections):
            if connection.target == listener and connection.source == dialer:
                connection.break_()

    # processes

    def process_ended(self, name: str, *, power: bool) -> None:
        """Tear down the connections of a process that has exited. ``power`` means that its machine lost power.

        Peers notice once a reset reaches them. In-flight data still arrives, but a power loss discards data that was
        awaiting retransmission.
        """
        self.lives.pop(name, None)
        for connection in list(self._connections):
            if connection.source == name:
                connection.on_source_ended(power)
            elif connection.target == name:
                connection.on_target_ended()

    def latency(self) -> float:
        return self.rng.uniform(self.settings.latency_min, self.settings.latency_max)

    def opened(self, connection: Connection) -> None:
        self._connections = [other for other in self._connections if not other.finished]
        if not self.settings.old_bytes_linger:
            for older in self._connections:
                if (older.source, older.target) == (connection.source, connection.target):
                    older.drop()
        self._connections.append(connection)

    def _live(self, source: str, target: str) -> list[Connection]:
        return [c for c in self._connections if (c.source, c.target) == (source, target) and not c.finished]


class Connection:
    """A TCP connection that carries messages in one direction between two processes."""

    def __init__(self, network: Network, links: SimTransport, target: str) -> None:
        self.source = links.name
        self.target = target
        self.address = network.address_of(target)
        self.up = True
        """Whether the sender can still write to the connection."""
        self._network = network
        self._world = network.world
        self._links = links
        self._receiver: SimTransport | None = network.lives[target]
        self.credentials = links.credentials(target)
        """The dialer's credentials, as of the last message delivered."""
        self.listener = network.lives[target].credentials(self.source)
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._held: list[bytes] = []
        self._last_arrival = 0.0
        self._label = f"{self.source}>{target}"
        self._window = (0.0, 0)

    @property
    def finished(self) -> bool:
        return not (self.up or self._in_flight or self._held)

    def push(self, data: bytes) -> None:
        if self._links.process.ahead:
            # The sender has run ahead in virtual time. Defer the send, so that earlier events on the connection or the
            # process take effect first.
            self._world.after(0.0, partial(self._leave, data))
        else:
            self._leave(data)

    def _leave(self, data: bytes) -> None:
        if not self.up:
            return
        self._count()
        if self._network.is_cut(self.source, self.target):
            self._held.append(data)
        else:
            self._fly(data, self._network.latency())

    def _count(self) -> None:
        self._network.messages += 1
        since, count = self._window
        if self._world.now - since >= 1.0:
            self._window = (self._world.now, 1)
        elif count >= MESSAGES_PER_SECOND_MAX:
            self._world.violate(f"message storm: {count} messages in a second on {self._label}")
        else:
            self._window = (since, count + 1)

    def _fly(self, data: bytes, latency: float) -> None:
        world = self._world
        arrival = max(self._last_arrival, world.now + latency + self._network.delay(self.source, self.target))
        grid = self._network.settings.grid
        if grid:
            arrival = (arrival // grid + 1) * grid
        if not (self._in_flight and arrival == self._last_arrival):
            world.after(arrival - world.now, self._arrive)
        self._last_arrival = arrival
        self._in_flight.append((arrival, data))

    def _arrive(self) -> None:
        receiver = self._receiver
        if receiver is not None:
            receiver.process.run(self._deliver)

    def _deliver(self) -> None:
        receiver, now = self._receiver, self._world.now
        if receiver is None or not self._in_flight or self._in_flight[0][0] > now + 1e-9:
            return
        while self._in_flight and self._in_flight[0][0] <= now + 1e-9:
            _, data = self._in_flight.popleft()
            self._world.trace.bytes_moved(now, self._label, data)
            receiver.received(self, data)
        receiver.finish_read()

    # fault handling

    def on_cut(self, *, lose_in_flight: bool) -> None:
        if lose_in_flight:
            # Lost packets: their sender's kernel still has them and sends them again after the heal.
            now = self._world.now
            lost = [data for arrival, data in self._in_flight if arrival > now]
            self._in_flight = deque(item for item in self._in_flight if item[0] <= now)
            self._held = lost + self._held
        self._watch_stall()

    def on_deaf(self) -> None:
        """Handle a cut of the reverse direction: data arrives but ACKs are lost, so the sender eventually times out."""
        self._watch_stall()

    def on_heal(self) -> None:
        if self._receiver is None:
            self._world.after(self._network.latency(), self._on_refused)
        held, self._held = self._held, []
        delay = self._network.rng.random() * self._network.settings.retransmission_max
        for data in held:
            self._fly(data, delay)

    def _watch_stall(self) -> None:
        def look() -> None:
            network = self._network
            deaf = network.is_cut(self.source, self.target) or network.is_cut(self.target, self.source)
            if deaf or self._receiver is None:
                self.break_()

        if self.up:
            self._world.after(self._network.settings.stall, look)

    def break_(self) -> None:
        """Break the connection and notify the sender. A prefix of the in-flight data still arrives, possibly late."""
        if not self.up:
            return
        self.up = False
        self._held.clear()
        rng = self._network.rng
        keep = rng.randint(0, len(self._in_flight))
        while len(self._in_flight) > keep:
            self._in_flight.pop()
        if self._in_flight and self._network.settings.old_bytes_linger and rng.random() < 0.5:
            late = [data for _, data in self._in_flight]
            self._in_flight.clear()
            self._last_arrival = 0.0
            delay = rng.random() * 1.5
            for data in late:
                self._fly(data, delay)
        self._links.lost(self)

    def drop(self) -> None:
        """Discard all undelivered data, because the receiver no longer reads from this connection."""
        self._in_flight.clear()
        self._held.clear()

    def on_source_ended(self, power: bool) -> None:
        self.up = False
        if power:
            self._held.clear()

    def on_target_ended(self) -> None:
        self._receiver = None
        self.drop()
        if self.up:
            self._world.after(self._network.latency(), self._on_refused)

    def _on_refused(self) -> None:
        """Deliver the RST from a dead receiver's kernel. If a partition blocks it, fall back to the stall timeout."""
        if self.up and not self._network.is_cut(self.target, self.source):
            self.break_()
        elif self.up:
            self._watch_stall()


class SimTransport:
    """``PeerTransport`` of one process."""

    def __init__(self, network: Network, process: Process, name: str) -> None:
        self.name = name
        self.process = process
        self._network = network
        self._world = network.world
        self._events: TransportEvents | None = None
        self._out: dict[str, Connection] = {}
        self._dialing: dict[str, tuple[int, Event]] = {}
        self._closed = False
        self._peers: frozenset[str] = frozenset()
        self._reading: dict[str, Connection] = {}
        self._learned: dict[str, str] = {}
        self.identity = LocalIdentity(node_id=name, cluster="simulated", members=(name,), secret=None)

    # PeerTransport

    def start(self, events: TransportEvents) -> None:
        self._events = events
        self._network.lives[self.name] = self
        for peer in sorted(self._peers):
            self._redial(peer, 0)

    def set_peers(self, peer_set: PeerSet) -> None:
        self.identity.set_peers(peer_set)
        before, self._peers = self._peers, frozenset(peer_set.peers)
        if self._events is None or self._closed:
            return
        for peer in sorted(before - self._peers):
            connection = self._out.pop(peer, None)
            if connection is not None:
                connection.break_()
            if peer in self._dialing:
                self._dialing.pop(peer)[1].cancel()
        for peer in sorted(self._peers - before):
            self._redial(peer, 0)

    def credentials(self, peer: str) -> Credentials:
        return UNKNOWN if self.identity.credentials is None else self.identity.credentials(peer)

    def listener(self, peer: str) -> Credentials:
        connection = self._out.get(peer)
        return connection.listener if connection is not None and connection.up else UNKNOWN

    def connected_addresses(self) -> dict[str, str]:
        return {peer: connection.address for peer, connection in self._out.items() if connection.up}

    def peers_with_other_members(self) -> list[str]:
        return []

    def suggest_address(self, peer: str, ip: str) -> None:
        if self._knows_address(peer) or ip != self._network.address_of(peer):
            return
        self.hinted(peer)

    def _knows_address(self, peer: str) -> bool:
        return peer not in self._network.stale_names or self._learned.get(peer) == self._network.address_of(peer)

    def disconnect(self, peer: str) -> None:
        if (connection := self._out.get(peer)) is not None:
            self._world.soon(connection.break_)
        self._world.soon(partial(self._network.refuse, self.name, peer))

    def flush(self) -> None:
        """Do nothing: the simulated transport does not buffer outgoing messages."""

    def send(self, peer: str, message: messages.Message) -> None:
        connection = self._out.get(peer)
        if connection is not None and connection.up and not self._closed:
            if self._network.on_send is not None:
                self._network.on_send(self.name)
            connection.push(messages.encode(message))

    def close(self) -> None:
        self._closed = True
        for connection in self._out.values():
            connection.up = False

    # callbacks from the network, and dialing

    def received(self, connection: Connection, data: bytes) -> None:
        if self._closed or not self.process.alive or self._events is None:
            return
        peer, message = connection.source, messages.decode(data)
        # Late messages of an old connection may interleave with those of a new one. Each must be checked against the
        # credentials of the connection that carried it.
        if self._reading.get(peer) is not connection:
            self._reading[peer] = connection
            self._events.on_credentials(peer, connection.credentials)
        if isinstance(message, Credentials):
            connection.credentials = message
        self._events.on_message(peer, message)

    def finish_read(self) -> None:
        if not self._closed and self.process.alive and self._events is not None:
            self._events.on_read_finished()

    def lost(self, connection: Connection) -> None:
        if self._out.get(connection.target) is connection:
            del self._out[connection.target]
            self.process.run(partial(self._tell_lost, connection.target))

    def _tell_lost(self, peer: str) -> None:
        if not self._closed and self._events is not None and peer in self._peers:
            self._events.on_disconnected(peer)
            self._redial(peer, 0)

    def _redial(self, peer: str, attempt: int) -> None:
        rng = self._network.rng
        pause = rng.random() * min(self._network.settings.redial_max, 0.05 * 2**attempt)
        self._dial_in(peer, pause + 3 * self._network.latency(), attempt)

    def _dial_in(self, peer: str, delay: float, attempt: int) -> None:
        if peer in self._dialing:
            self._dialing[peer][1].cancel()
        delay += 3 * self._network.delay(self.name, peer)
        event = self._world.after(delay, partial(self.process.run, partial(self._dial, peer)))
        self._dialing[peer] = (attempt, event)

    def _dial(self, peer: str) -> None:
        network = self._network
        if self._closed or peer not in self._dialing:
            return
        listener = network.lives.get(peer)
        reachable = not network.is_cut(self.name, peer) and not network.is_cut(peer, self.name)
        reachable = reachable and self._knows_address(peer)
        is_frozen = listener is not None and listener.process.paused and peer not in network.throttled
        if listener is None or not reachable or is_frozen or not listener.process.alive:
            self._redial(peer, min(self._dialing[peer][0] + 1, 5))
            return
        ours = self.credentials(peer)
        refused = listener.identity.check(self.name, self.identity.digest, ours)
        unwanted = rejection(ours, listener.credentials(self.name))
        if refused is RefusalReason.REMOVED and unwanted is None and self._events is not None:
            self._events.on_removed(peer)
            return
        if refused is not None or unwanted is not None:
            if refused is RefusalReason.FOREIGN and self._events is not None:
                self._events.on_foreign(peer)
            self._redial(peer, min(self._dialing[peer][0] + 1, 5))
            return
        del self._dialing[peer]
        connection = Connection(network, self, peer)
        self._out[peer] = connection
        network.opened(connection)
        listener.hinted(self.name)
        if self._events is not None:
            self._events.on_connected(peer)

    def hinted(self, peer: str) -> None:
        """Record that ``peer`` is up at its current address, and skip the remaining redial backoff."""
        self._learned[peer] = self._network.address_of(peer)
        if peer in self._dialing and not self._closed:
            self._dial_in(peer, self._network.latency(), self._dialing[peer][0])
