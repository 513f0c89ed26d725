"""The TCP transport between members: one mutually authenticated connection per direction.

A node dials every other member and sends only on those connections. It receives only on connections that others have
dialed. Each connection therefore has one sender, one key and one frame sequence.

A slow or silent peer, a full queue or a corrupt byte closes the connection, and the sender redials. Within a connection
no message is ever skipped.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from artemis.consensus import environment, messages
from artemis.consensus.credentials import UNKNOWN, Credentials
from artemis.consensus.members import PeerSet
from artemis.consensus.tls.connection import TlsConnection
from artemis.consensus.transport.acceptor import Acceptor
from artemis.consensus.transport.address_cache import AddressCache
from artemis.consensus.transport.addresses import parse_ip, resolve
from artemis.consensus.transport.dialer import PeerDialer
from artemis.consensus.transport.handshake import (
    HELLO_BYTES_MAX,
    NONCE_BYTES,
    PROCESS_BYTES,
    PROCESS_MARK,
    HandshakeRefused,
    PeerProcess,
    RefusalReason,
    check_certificate,
)
from artemis.consensus.transport.handshake_dialer import DialerHandshake
from artemis.consensus.transport.inbound import InboundConnection, InboundConnections
from artemis.consensus.transport.local_identity import LocalIdentity
from artemis.consensus.transport.settings import ConnectionContext, RateLimitedLog, TransportCounters, TransportSettings
from artemis.consensus.transport.tls import LinkTls, names_of
from artemis.errors import InvalidInput

# The logger name is fixed, because operators' logging settings may refer to it.
_log = logging.getLogger("artemis.consensus.links.tcp")


SECOND_PROCESS_S = 10.0
"""How long a starting node waits for another process with its id to disappear before it gives up. Peers need less than
this to notice that an earlier process has ended, even after a power cut."""

_PROCESS = PROCESS_MARK + secrets.token_bytes(PROCESS_BYTES - len(PROCESS_MARK))


def fresh_nonce() -> bytes:
    """Return a nonce for one handshake: the id of this process, followed by 20 random bytes."""
    return _PROCESS + secrets.token_bytes(NONCE_BYTES - PROCESS_BYTES)


class TcpTransport:
    """Implements ``PeerTransport`` on asyncio. All calls and callbacks run on the loop's thread.

    ``members`` maps every member, including this node, to its address. ``server_socket`` is bound but not yet
    listening, and None only in a single-node cluster. ``secret`` is shared by all nodes and has at least
    ``SECRET_BYTES_MIN`` bytes; without it, only ``tls`` authenticates peers. The constructor raises ``InvalidInput``.

    Call in this order: ``refuse_second_process``, ``start``, ``start_server``, and later ``close``, ``wait_closed``.
    """

    def __init__(
        self,
        *,
        node_id: str,
        cluster: str,
        members: Mapping[str, tuple[str, int]],
        secret: bytes | None,
        server_socket: socket.socket | None,
        rng: environment.Random,
        nonce: Callable[[], bytes] = fresh_nonce,
        settings: TransportSettings | None = None,
        tls: LinkTls | None = None,
        address_cache: AddressCache | None = None,
    ) -> None:
        self.settings = settings or TransportSettings()
        self.counters = TransportCounters()
        self._identity = LocalIdentity(node_id=node_id, cluster=cluster, members=members, secret=secret)
        self._addresses = {peer: _validated(peer, address) for peer, address in members.items() if peer != node_id}
        if server_socket is None and self._addresses:
            raise InvalidInput("server_socket", "is required when there are other members")
        self._server_socket = server_socket
        self._tls = tls
        self._address_cache = address_cache
        self._rng = rng
        self._nonce = nonce
        self._dialers: dict[str, PeerDialer] = {}
        self._context: ConnectionContext | None = None
        self._inbound: InboundConnections | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._acceptor: Acceptor | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._closed = False

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Dial with the first secret and accept any of them. Open connections are closed, to authenticate again."""
        self._identity.set_secrets(secrets)
        for dialer in self._dialers.values():
            dialer.disconnect("the transport settings have changed")
        if self._inbound is not None:
            for connection in tuple(self._inbound.by_peer.values()):
                connection.close()

    def rotate_secrets(self, secrets: Sequence[bytes]) -> None:
        """Switch to ``secrets``, and keep using the previous ones until all members have switched too."""
        self._identity.rotate_secrets(secrets)
        for dialer in self._dialers.values():
            dialer.use_current_secret()

    def rotation_laggards(self) -> list[str]:
        """Return the members for which a previous secret is still accepted: they use it, or are not connected."""
        retiring = self._identity.retiring
        if not retiring or self._inbound is None:
            return []
        inbound = self._inbound.by_peer

        def has_switched(peer: str) -> bool:
            outbound = self._dialers[peer].connection
            if outbound is None or not outbound.up or peer not in inbound:
                return False
            return outbound.secret not in retiring and inbound[peer].secret not in retiring

        return sorted(peer for peer in self._dialers if not has_switched(peer))

    def _end_rotation(self) -> None:
        self._identity.end_rotation()
        if self._inbound is not None:
            for connection in tuple(self._inbound.by_peer.values()):
                if connection.secret not in self._identity.accepted:  # a peer that this node does not dial
                    connection.close()
        _log.info("all members use the new secret; the previous one is no longer accepted")

    async def refuse_second_process(self) -> None:
        """Raise ``InvalidInput`` if a peer is connected to another process with this node's id."""
        loop = asyncio.get_running_loop()
        log, deadline = RateLimitedLog(_log, loop.time), loop.time() + SECOND_PROCESS_S
        while RefusalReason.SECOND_PROCESS in await asyncio.gather(*map(self._refusal, self._addresses)):
            if loop.time() >= deadline:
                raise InvalidInput("node_id", "another process runs with this id; the other members log its address")
            log.warn(("", "second_process"), "another process runs with this node's id; waiting for it to exit")
            await asyncio.sleep(self.settings.redial_max_s)

    async def _refusal(self, peer: str) -> RefusalReason | None:
        """Try a handshake with ``peer``, and return its refusal if it sends one promptly."""
        handshake = DialerHandshake(self._identity, peer, self._nonce())
        reader = asyncio.StreamReader()
        plain = asyncio.StreamReaderProtocol(reader)
        protocol = plain if self._tls is None else self._tls.dialed(plain, reader.set_exception)
        try:
            async with asyncio.timeout(self.settings.first_answer_s):
                tcp = await _open_connection(protocol, *self._addresses[peer])
                try:
                    writer = protocol if isinstance(protocol, TlsConnection) else tcp
                    writer.write(handshake.hello())
                    while not handshake.done and (data := await reader.read(HELLO_BYTES_MAX)):
                        # Check before every reply. The handshake itself accepts a refusal from any listener.
                        check_certificate(peer, names_of(writer))
                        writer.write(handshake.receive(data))
                finally:
                    tcp.abort()
        except HandshakeRefused as refused:
            return refused.reason
        except OSError:
            return None
        return None

    # environment.PeerTransport

    def start(self, events: environment.TransportEvents) -> None:
        """Connect to the other members. Needs a running loop. No callback comes before this call returns."""
        if self._inbound is not None or self._closed:
            raise RuntimeError("the transport can be started only once")
        self._loop = loop = asyncio.get_running_loop()
        self._context = context = ConnectionContext(
            identity=self._identity,
            nonce=self._nonce,
            settings=self.settings,
            counters=self.counters,
            events=events,
            log=RateLimitedLog(_log, loop.time),
            loop=loop,
            tls=self._tls,
        )
        self._inbound = InboundConnections(context, self._on_dialed, self._running)
        for peer, address in self._addresses.items():
            self._connect(context, peer, address)
        self._sweeper = loop.call_later(self.settings.sweep_s, self._sweep)

    def set_peers(self, peer_set: PeerSet) -> None:
        """Dial exactly these peers. An unusable address is skipped, because a log entry must not stop this node."""
        self._identity.set_peers(peer_set)
        before = self._addresses
        self._addresses = {peer: address for peer, address in peer_set.peers.items() if _address_error(address) is None}
        if self._context is None or self._inbound is None or self._closed:
            return
        for peer, address in before.items():
            if self._addresses.get(peer) != address:
                self._tasks.pop(peer).cancel()
                self._dialers.pop(peer).close()
        for peer, address in self._addresses.items():
            if peer not in self._dialers:
                self._connect(self._context, peer, address)

    def listener(self, peer: str) -> Credentials:
        """Return the credentials of the node that accepted the connection to ``peer``, or ``UNKNOWN``."""
        dialer = self._dialers.get(peer)
        return UNKNOWN if dialer is None or dialer.connection is None else dialer.connection.credentials

    def connected_addresses(self) -> dict[str, str]:
        """Return the IP address of each peer whose outbound connection is up."""
        connections = {peer: dialer.connection for peer, dialer in self._dialers.items()}
        return {peer: each.ip for peer, each in connections.items() if each is not None and each.up}

    def peers_with_other_members(self) -> list[str]:
        """Return the peers that refused the last connection, because they list other members than this node."""
        return sorted(peer for peer, dialer in self._dialers.items() if dialer.last_failure in ("members", "dialer_id"))

    def suggest_address(self, peer: str, ip: str) -> None:
        """Also dial ``peer`` at ``ip`` while it is not connected. Anything but an IP address is ignored."""
        if peer in self._dialers and not self.connected(peer) and (parsed := parse_ip(ip)) is not None:
            self._dialers[peer].suggest(parsed)

    def disconnect(self, peer: str) -> None:
        """Close both connections with ``peer``. The dialer keeps retrying."""
        dialer = self._dialers.get(peer)
        if dialer is not None:
            dialer.disconnect(f"{peer} is not a member of this cluster")
        if self._inbound is not None:
            self._inbound.drop(peer)

    def _connect(self, context: ConnectionContext, peer: str, address: tuple[str, int]) -> None:
        self._dialers[peer] = dialer = PeerDialer(context, peer, address, self._rng)
        if self._address_cache is not None:
            self.suggest_address(peer, self._address_cache.by_host.get(address[0], ""))
        self._tasks[peer] = self._loop.create_task(dialer.run(), name=f"link to {peer}")

    def _on_dialed(self, connection: InboundConnection) -> None:
        dialer = self._dialers.get(connection.peer)
        if dialer is None:
            return
        if self._identity.retiring and connection.secret == self._identity.secret:
            dialer.use_current_secret()  # the peer has just authenticated with the new secret
        if (ip := parse_ip(connection.address.rpartition(":")[0])) is not None:
            dialer.on_dialed_from(ip)

    def _running(self, peer: str) -> PeerProcess | None:
        return self._dialers[peer].running if peer in self._dialers else None

    async def start_server(self) -> None:
        """Start accepting connections. Call after ``start``."""
        if self._inbound is None:
            raise RuntimeError("start comes before start_server")
        if self._server_socket is not None:
            inbound = self._inbound
            self._acceptor = Acceptor(
                self._loop, self._server_socket, inbound.new_connection, inbound.gone, inbound.secured
            )
            self._acceptor.listen(2 * self.settings.unauthenticated_max)

    def send(self, peer: str, message: messages.Message) -> None:
        """Queue a message, or drop it if the connection is down."""
        dialer = self._dialers.get(peer)
        connection = None if dialer is None else dialer.connection
        if connection is None or not connection.up:
            self.counters.messages_dropped += 1
            return
        connection.send(messages.encode(message))

    def flush(self) -> None:
        """Write the queued messages now."""
        for dialer in self._dialers.values():
            if dialer.connection is not None:
                dialer.connection.flush()

    def connected(self, peer: str) -> bool:
        """Whether the outbound connection to ``peer`` is up."""
        dialer = self._dialers.get(peer)
        return dialer is not None and dialer.connection is not None and dialer.connection.up

    def close(self) -> None:
        """Close all connections. No callback follows."""
        if self._closed:
            return
        self._closed = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._acceptor is not None:
            self._acceptor.close()
        elif self._server_socket is not None:
            self._server_socket.close()
        for task in self._tasks.values():
            task.cancel()
        for dialer in self._dialers.values():
            dialer.close()
        if self._inbound is not None:
            self._inbound.close()

    async def wait_closed(self) -> None:
        """Close, and wait for all tasks and connections to end."""
        self.close()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        if self._acceptor is not None:
            await self._acceptor.wait_closed()
        if self._inbound is not None:
            await self._inbound.wait_closed()

    def _sweep(self) -> None:
        now = self._loop.time()
        # At a multiple of the interval, where the process wakes up for its other periodic work too.
        interval = self.settings.sweep_s
        self._sweeper = self._loop.call_at((round(now / interval) + 1) * interval, self._sweep)
        for dialer in self._dialers.values():
            if dialer.connection is not None:
                dialer.connection.sweep(now)
        if self._inbound is not None:
            self._inbound.sweep(now)
        if self._identity.retiring and not self.rotation_laggards():
            self._end_rotation()
        if self._address_cache is not None:
            self._remember_addresses(self._address_cache)

    def _remember_addresses(self, address_cache: AddressCache) -> None:
        connected = self.connected_addresses()
        named = {host: peer for peer, (host, _) in self._addresses.items() if parse_ip(host) is None}
        found = {host: connected.get(peer) or address_cache.by_host.get(host) for host, peer in named.items()}
        address_cache.update({host: ip for host, ip in found.items() if ip is not None})


async def _open_connection(protocol: asyncio.BaseProtocol, host: str, port: int) -> asyncio.Transport:
    """Connect to the first address of ``host`` that accepts. Raises ``OSError``."""
    loop = asyncio.get_running_loop()
    for ip in await resolve(host, port):
        with suppress(OSError):
            return (await loop.create_connection(lambda: protocol, ip, port))[0]
    raise ConnectionError(f"cannot connect to {host}:{port}")


def _validated(peer: str, address: tuple[str, int]) -> tuple[str, int]:
    error = _address_error(address)
    if error is not None:
        raise InvalidInput("members", f"{peer}={address[0]}:{address[1]}: {error}")
    return address


def _address_error(address: tuple[str, int]) -> str | None:
    """Return why ``address`` cannot be dialed, or None."""
    host, port = address
    if not host or not 1 <= port <= 65535:
        return "needs a host and a port from 1 to 65535"
    try:
        host.encode("idna")
    except UnicodeError:
        return f"{host!r} is not a host name"
    return None
