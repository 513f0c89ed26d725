"""Opens and reopens the outbound connection to one member.

A member may have several candidate addresses (``addresses``), of which some drop every packet. They are dialed
concurrently with a stagger, as in RFC 8305. The first connection that receives a challenge continues and the others are
closed, because a listener keeps only the newest authenticated connection of each peer.

Silence may mean a partition or a slow link. So a new round starts after ``connect_s``, which finds a healed partition
or a new address quickly, while the attempts of earlier rounds stay in the race, so that a late response still counts.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from artemis.common.backoff import ExponentialBackoff
from artemis.consensus import environment
from artemis.consensus.transport.addresses import PeerAddresses
from artemis.consensus.transport.handshake import PeerProcess
from artemis.consensus.transport.outbound import OutboundConnection
from artemis.consensus.transport.settings import ConnectionContext, TransportSettings


def redial_backoff(settings: TransportSettings, rng: environment.Random) -> ExponentialBackoff:
    """Return the backoff between the attempts to connect to one peer. It has full jitter."""
    return ExponentialBackoff(settings.redial_first_s, settings.redial_max_s, jitter=1.0, random=rng.random)


class PeerDialer:
    """Keeps this node connected to one peer until its task is cancelled."""

    def __init__(
        self, context: ConnectionContext, peer: str, address: tuple[str, int], rng: environment.Random
    ) -> None:
        self.peer = peer
        self.connection: OutboundConnection | None = None
        """The connection that received a challenge first. It may still be in the handshake, or already closed."""
        self._context = context
        self._progress = asyncio.Event()
        """Wakes ``_race`` when a lookup or an attempt ends, a challenge arrives, or an address is learned."""
        self._addresses = PeerAddresses(*address, context.loop.time, self._progress.set)
        self._attempts: dict[str, asyncio.Task[bool]] = {}
        """The attempts of the current round, by IP address."""
        self._unfinished: dict[OutboundConnection, asyncio.Task[bool]] = {}
        """The attempts of the current round, and those of earlier rounds that were still running when it began."""
        self._backoff = redial_backoff(context.settings, rng)
        self._redial = asyncio.Event()
        self._secret_refusals = 0
        self.last_failure: str | None = None
        """The label of the reason why the last attempt failed, or None while connected."""
        self._once_up = False
        self._closed = False

    @property
    def running(self) -> PeerProcess | None:
        """The process that this dialer is connected to, if it has identified itself."""
        if self.connection is None or (process := self.connection.process) is None:
            return None
        return PeerProcess(process, f"{self.connection.ip}:{self._addresses.port}")

    @property
    def secret(self) -> bytes | None:
        """The secret for the next handshake. During a rotation, each refusal moves on to another one."""
        secrets = self._context.identity.dialing_secrets
        return secrets[self._secret_refusals % len(secrets)]

    def use_current_secret(self) -> None:
        """Dial with the current secret next, and reconnect if the connection was authenticated with another."""
        self._secret_refusals = 0
        for connection in self._unfinished:
            if connection.secret != self.secret:
                connection.abort("closed", "the secret has changed")

    def disconnect(self, reason: str) -> None:
        """Close the connection and all attempts to open one. Dialing continues."""
        for connection in self._unfinished:
            connection.abort("closed", reason)

    def on_dialed_from(self, ip: str) -> None:
        """Dial without delay, also at ``ip``, because the peer has just authenticated a connection from there."""
        self._addresses.learn(ip)
        self._retry(ip)

    def suggest(self, ip: str) -> None:
        """Also dial ``ip``, at which another member reaches the peer."""
        if self._addresses.learn(ip):
            self._retry(ip)

    def _retry(self, ip: str) -> None:
        if self.connection is None and ip in self._attempts and self._attempts[ip].done():
            del self._attempts[ip]
        self._redial.set()
        self._progress.set()

    def close(self) -> None:
        """Close the connection without a callback. The caller must also cancel the ``run`` task."""
        self._closed = True
        if self.connection is not None:
            self.connection.abort("closed", "this node is closing its connections")

    # Called by the connections.

    def claim(self, connection: OutboundConnection) -> bool:
        """Whether ``connection`` may answer its challenge. Only the first one may."""
        if self.connection is None and not self._closed:
            self.connection = connection
            self._redial.set()  # a late response may arrive between two rounds
            self._progress.set()
        return self.connection is connection

    def on_up(self, ip: str) -> None:
        """Report a completed handshake to the engine."""
        if self._closed:
            return
        self._context.counters.connects += 1
        self._context.counters.reconnects += self._once_up
        self._once_up = True
        self.last_failure = None
        self._context.log.info((self.peer, "up"), f"connected to {self._describe(ip)}")
        self._context.events.on_connected(self.peer)

    def on_down(self) -> None:
        """Report the end of an established connection to the engine."""
        if not self._closed:
            self._context.events.on_disconnected(self.peer)

    def on_removed(self) -> None:
        """Report that the authenticated peer says this node is no longer a member."""
        if not self._closed:
            self._context.events.on_removed(self.peer)

    def on_foreign(self, ip: str) -> None:
        """Report that the node at ``ip`` belongs to another cluster, if that is the peer's configured address."""
        if not self._closed and ip in self._addresses.resolved:
            self._context.events.on_foreign(self.peer)

    # Dialing.

    async def run(self) -> None:
        """Connect, and reconnect with backoff whenever the connection ends."""
        try:
            while True:
                self._redial.clear()
                refused = await self._dial_round()
                pause_s = self._backoff.next_delay_s()
                if refused:
                    # Without the pause, two nodes that cannot read each other's messages would connect all the time.
                    await asyncio.sleep(pause_s)
                else:
                    await _wait(self._redial, pause_s)
        finally:
            for attempt in self._unfinished.values():
                attempt.cancel()
            await asyncio.gather(*self._unfinished.values(), return_exceptions=True)
            await self._addresses.close()

    async def _dial_round(self) -> bool:
        """Dial the candidates, and wait until the connection ends. Returns what its ``_attempt`` returned."""
        self._attempts = {}
        self._unfinished = {
            connection: attempt
            for connection, attempt in self._unfinished.items()
            if not attempt.done() or connection is self.connection
        }
        winner = await self._race()
        if winner is None:
            return False
        self._redial.clear()  # ``claim`` has set the event
        for attempt in self._unfinished.values():
            if attempt is not winner:
                attempt.cancel()
        await asyncio.wait(self._unfinished.values())
        self.connection = None
        return winner.result()

    async def _race(self) -> asyncio.Task[bool] | None:
        """Start attempts until one has claimed the connection, and return it. None if all have failed or are silent."""
        settings, loop, addresses = self._context.settings, self._context.loop, self._addresses
        round_ends_at = loop.time() + settings.connect_s
        addresses.start_lookup()
        if addresses.is_resolving:  # a head start for the configured address
            self._progress.clear()
            await _wait(self._progress, settings.stagger_s)
        while self.connection is None:
            self._progress.clear()
            ip = next((each for each in addresses.candidates() if each not in self._attempts), None)
            is_waiting = addresses.is_resolving or not all(attempt.done() for attempt in self._attempts.values())
            if ip is not None:
                connection = OutboundConnection(self, self._context, ip)
                attempt = loop.create_task(self._attempt(connection), name=f"link to {self.peer} at {ip}")
                attempt.add_done_callback(lambda _: self._progress.set())
                self._attempts[ip] = self._unfinished[connection] = attempt
                await _wait(self._progress, settings.stagger_s)
            elif is_waiting and loop.time() < round_ends_at:
                await _wait(self._progress, round_ends_at - loop.time())
            else:
                self._report_lookup_failure()
                return None
        return self._unfinished[self.connection]

    def _report_lookup_failure(self) -> None:
        addresses = self._addresses
        error = addresses.lookup_error
        if addresses.is_resolving:
            error = f"no response from DNS within {self._context.settings.connect_s} s"
        if error is not None:
            self._context.counters.lost["dns"] += 1
            text = f"cannot resolve {addresses.host}, the host name of {self.peer}: {error}"
            self._context.log.warn((self.peer, "dns"), text)

    async def _attempt(self, connection: OutboundConnection) -> bool:
        """Open one connection and wait until it ends. Returns True if the peer accepted it but closed it soon after."""
        settings, loop, tls = self._context.settings, self._context.loop, self._context.tls
        ip = connection.ip

        def protocol() -> asyncio.BaseProtocol:
            return connection if tls is None else tls.dialed(connection, connection.fail_with)

        try:
            async with asyncio.timeout(settings.attempt_s):
                await loop.create_connection(protocol, ip, self._addresses.port)
        except OSError as exc:
            connection.abort("connect", "the attempt has ended")
            self._on_lost(ip, "connect", str(exc) or f"no response within {settings.attempt_s} s")
            return False
        try:
            await connection.gone.wait()
        finally:
            connection.abort("closed", "this node is closing its connections")
            await connection.gone.wait()
        return self._on_ended(connection)

    def _on_ended(self, connection: OutboundConnection) -> bool:
        if self.connection not in (None, connection):
            return False  # another address was faster
        reason, text = connection.failure
        refused = False
        if connection.up_since is None:
            self._addresses.demote(connection.ip)
            if reason == "proof" and connection.secret == self.secret:
                self._secret_refusals += 1
        else:
            self._addresses.learn(connection.ip)  # so that a reconnect does not depend on DNS
            if self._context.loop.time() - connection.up_since >= self._context.settings.lasted_s:
                self._backoff.reset()
            else:
                refused = reason == "closed"
        if refused:
            text += " soon after it had accepted it; its log says why"
        self._on_lost(connection.ip, reason, text)
        return refused

    def _on_lost(self, ip: str, reason: str, text: str) -> None:
        """Count and log a failed attempt or an ended connection."""
        self.last_failure = reason
        self._context.counters.lost[reason] += 1
        self._context.log.warn((self.peer, reason), f"no connection to {self._describe(ip)}: {text}")

    def _describe(self, ip: str) -> str:
        host, port = self._addresses.host, self._addresses.port
        if ip not in self._addresses.resolved:
            return f"{self.peer} at {ip}:{port} (learned; configured: {host})"
        return f"{self.peer} at {host}:{port}" + ("" if ip == host else f" ({ip})")


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until ``event`` is set, or for ``timeout_s`` seconds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
