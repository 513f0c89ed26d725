"""Runs one probe of any type within its timeout."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.closer import Closer
from artemis.api.jobs.checks.connections import Connector
from artemis.api.jobs.checks.errors import ProbeFailed, failure_reason
from artemis.api.jobs.checks.grpc import probe_grpc
from artemis.api.jobs.checks.http import probe_http
from artemis.api.jobs.checks.lag import LagMonitor, ProbeTimer
from artemis.api.jobs.checks.resolver import Resolver
from artemis.api.jobs.checks.resumption import Resumption
from artemis.api.jobs.checks.stream import Stream, no_response
from artemis.api.service.checks.results import PASS, ProbeResult

STALL_S = 1.0
"""A failure after this much event-loop lag is discarded, because the server may have dropped us as a slow client."""


class Prober:
    """Probes targets. ``connector`` may be replaced when the settings change."""

    def __init__(self, connector: Connector, resolver: Resolver, lag: LagMonitor, closer: Closer | None = None) -> None:
        self.connector = connector
        self.closer = Closer() if closer is None else closer
        self._resolver = resolver
        self._lag = lag

    async def probe(self, target: CheckTarget, check_id: int | None = None) -> ProbeResult | None:
        """Return the result, or None if this process was too overloaded to get one.

        With ``check_id``, the probe may resume the TLS session of that check's previous probe. The target must be the
        same.
        """
        resumption = None
        if target.tls:
            if check_id is not None and target.type != "tcp":  # the handshake is all that a TCP check examines
                resumption = self.connector.sessions.take(check_id)
            self.connector.tls_context(target)  # creating it must not count towards the timeout
        lookup = await self._resolver.start(target.host) if target.is_name else None
        timeout_s = target.timeout_ms / 1000
        try:
            async with asyncio.timeout(None) as scope:
                timer = ProbeTimer(scope, timeout_s, self._lag)
                try:
                    addresses = [target.host] if lookup is None else await lookup
                    if check_id is None or resumption is None:
                        return await self._exchange(target, addresses, timer.deadline)
                    return await self._resume(target, addresses, timer.deadline, check_id, resumption)
                finally:
                    timer.cancel()
        except ProbeFailed as exc:
            result = ProbeResult("fail", exc.reason, exc.code)
        except OSError as exc:
            reason = failure_reason(exc)
            if reason is None:
                return None
            result = ProbeResult("fail", reason)
        # A timeout is reliable, because the timer was extended by the lag. Other failures may be caused by lag: the
        # connect to one address timed out early, or the server dropped the slow connection.
        is_doubtful = not scope.expired() and timer.lag_s > min(STALL_S, timeout_s / 2)
        return None if is_doubtful else result

    async def _resume(
        self, target: CheckTarget, addresses: Sequence[str], deadline: float, check_id: int, resumption: Resumption
    ) -> ProbeResult:
        sessions = self.connector.sessions
        try:
            result = await self._exchange(target, addresses, deadline, resumption)
        except ProbeFailed:
            if not resumption.has_failed:
                raise
            # Some servers abort a handshake that offers a session, such as OpenSSL without a session id context.
            result = await self._exchange(target, addresses, deadline)
            sessions.disable(check_id)
        else:
            sessions.put(check_id, resumption)
        return result

    async def _exchange(
        self, target: CheckTarget, addresses: Sequence[str], deadline: float, resumption: Resumption | None = None
    ) -> ProbeResult:
        connect = _Connect(self.connector, self.closer, target, addresses, deadline, resumption)
        if target.type == "http":
            return await probe_http(target, connect)
        if target.type == "grpc":
            return await probe_grpc(target, connect)
        async with connect() as stream:
            await stream.established()
            stream.finish(no_response)
        return PASS


@dataclass(slots=True)
class _Connect:
    """Each ``async with connect()`` makes a new connection. The block must end with ``Stream.finish``, or raise.

    This is a class because ``asynccontextmanager`` would take more CPU time.
    """

    connector: Connector
    closer: Closer
    target: CheckTarget
    addresses: Sequence[str]
    deadline: float
    resumption: Resumption | None
    _stream: Stream = field(init=False)

    def __call__(self) -> Self:
        return self

    async def __aenter__(self) -> Stream:
        self._stream = await self.connector.open(self.target, self.addresses, self.deadline, self.resumption)
        return self._stream

    async def __aexit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.closer.add(self._stream, self.target.timeout_ms / 1000)
        else:
            self._stream.abort()
