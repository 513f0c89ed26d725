"""A worker process: serves the node's sockets with the whole application, until the consensus process ends."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import uvloop
from prometheus_client import CollectorRegistry

from artemis.api.http.application import Application
from artemis.api.load.meter import StallLog
from artemis.api.load.processes import CALL_S, Args, Processes, T, Usage
from artemis.api.node.app import create_app, wall_clock_ms
from artemis.api.node.metrics import CallbackCollector, EventLoopMetrics, handshake_metrics, stderr_metrics
from artemis.api.node.workers.anonymous_file import create_anonymous_file
from artemis.api.node.workers.channel import READ_BUFFER_BYTES, Channel, Procedure, decoder
from artemis.api.node.workers.messages import Settings, Setup, Tick
from artemis.api.node.workers.replica import Replica
from artemis.api.node.workers.shared_memory import AUDIT_IS_FULL, BACKLOG_EMPTY_MS, SharedMemory
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.server import logs, stderr
from artemis.api.server.interpreter import GrowthCollector, tune_interpreter
from artemis.api.server.lifecycle import EXIT_FATAL, EXIT_START, ListeningSocket, Parts, StartError, serve
from artemis.api.service.access.audit import refusal
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.discovery.filters import installed
from artemis.api.service.discovery.omissions import SkipReason
from artemis.api.service.history.recorder import Recorder
from artemis.consensus.tls.certificates import Certificates, TlsFiles, TlsPolicy
from artemis.errors import Unavailable
from artemis.model import Instance

logger = logging.getLogger("artemis.api.node.workers")

PR_SET_PDEATHSIG = 1
LISTENERS_MAX = 8


class Worker(Processes):
    """Builds the application once the consensus process has sent settings and state."""

    def __init__(
        self, streams: tuple[asyncio.StreamReader, asyncio.StreamWriter], memory: SharedMemory, name: str
    ) -> None:
        super().__init__(name)
        self._memory = memory
        self._procedures: dict[str, Procedure] = {}
        self._channel = Channel(*streams, self._procedures, "the consensus process of this node")
        self._replica = replica = Replica(self._channel, memory)
        self._deployment = Deployment({}, {})
        self._certificates: Certificates | None = None
        self._app: Application | None = None
        self._loop_metrics = EventLoopMetrics(StallLog(logger, f"the event loop of {self.name}"))
        self._stopping = asyncio.Event()
        own = (self.set_up, self.configure, self.on_tick, self.ping, self.stop)
        for function in (replica.on_chunk, replica.on_entry, replica.on_position, *own):
            self._procedures[function.__name__] = Procedure(function)

    def usage(self, name: str) -> Usage:
        return self._memory.usage(name)

    def in_consensus(
        self, name: str, function: Callable[[*Args], Awaitable[T]], timeout_s: float = CALL_S
    ) -> Callable[[*Args], Awaitable[T]]:
        result = decoder(Procedure(function).result_type)
        return lambda *args: self._channel.call(name, args, result, timeout_s, writes=True)

    def in_all(
        self, name: str, function: Callable[[*Args], Awaitable[T]] | Callable[[*Args], T]
    ) -> Callable[[*Args], Awaitable[list[T]]]:
        procedure = self._procedures[name] = Procedure(function)
        results = decoder(list.__class_getitem__(procedure.result_type))
        return lambda *args: self._channel.call(name, args, results, CALL_S)

    # Called by the consensus process

    def set_up(self, setup: Setup, settings: Settings) -> None:
        self._setup = setup
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        logs.configure(settings.log_level, settings.log_style)
        self._deployment.become(Deployment(settings.location, settings.properties, settings.weaknesses))
        if settings.tls is not None:
            if self._certificates is None:
                self._certificates = _certificates(*settings.tls)
                self._deployment.certificates = self._certificates
            elif settings.tls != self._settings.tls:  # only after a change: new contexts cannot resume TLS sessions
                self._certificates.current = _certificates(*settings.tls).current
        self._settings: Settings = settings
        if self._app is not None:
            self._app.use(settings.http)

    def on_tick(self, tick: Tick) -> None:
        self._replica.on_tick(tick)
        self._deployment.children = tick.children
        self._deployment.job_findings = [lambda: tick.job_findings]

    def ping(self) -> None:
        """The reply shows that all earlier messages are processed."""

    def stop(self) -> None:
        self._stopping.set()

    # Serving

    async def run(self, sockets: list[socket.socket]) -> int:
        """Serve ``sockets`` until the worker is stopped. Returns the exit code."""
        following = asyncio.create_task(self._channel.run())
        following.add_done_callback(self._on_channel_closed)
        await self._replica.updated.wait()
        if following.done():
            return EXIT_FATAL
        setup = self._setup
        parts = Parts(
            listeners=[
                ListeningSocket(each, self._certificates if uses_tls else None)
                for each, uses_tls in zip(sockets, setup.uses_tls, strict=True)
            ],
            start_node=lambda _: asyncio.sleep(0, self),
            make_app=Worker._make_app,
            on_stall=self._loop_metrics.observe_stall,
            on_lag=self._loop_metrics.observe_lag,
            connections_max=setup.connections_max,
            keep_alive_s=setup.keep_alive_s,
            shutdown_timeout_s=setup.shutdown_timeout_s,
            in_terminal=False,
            reload=lambda: None,
            report=Worker._while_serving,
            stopping=self._stopping,
            backlog_empty_at=lambda: self._memory.cells[BACKLOG_EMPTY_MS] / 1000,
        )
        try:
            return await serve(parts)
        except StartError as exc:
            # A restarted worker would fail too, so ask the consensus process to stop the whole node.
            self._channel.notify("fail_start", str(exc))
            await self.close()
            return EXIT_START

    async def close(self) -> None:
        """Wait until the consensus process has all messages, such as the last lines of the audit log."""
        with suppress(Unavailable):
            await self._channel.call("liveness", (), decoder(None), CALL_S)

    def _on_channel_closed(self, following: asyncio.Task[None]) -> None:
        if not following.cancelled() and (error := following.exception()) is not None:
            # The copy of the state may be wrong, so not even the open requests may read it.
            logger.critical("%s stops itself", self.name, exc_info=error)
            stderr.drain()
            os._exit(EXIT_FATAL)
        self._replica.updated.set()
        self._stopping.set()

    def _make_app(self) -> Application:
        setup, replica, metrics = self._setup, self._replica, CollectorRegistry()
        metrics.register(self._loop_metrics)
        metrics.register(CallbackCollector(stderr_metrics, ()))
        metrics.register(CallbackCollector(handshake_metrics, self._certificates))
        audit = _ForwardedAudit(self._channel, self._memory) if setup.is_audited else None
        app = self._app = create_app(
            replica,
            setup.http,
            now_ms=wall_clock_ms,
            deployment=self._deployment,
            skipped=_ForwardedSkips(self._channel),
            filters=installed(),
            authorizer=Authorizer(replica, setup.http.access, wall_clock_ms, own=setup.own_token, audit=audit),
            process_metrics=metrics,
            processes=self,
            recorder=Recorder(replica, wall_clock_ms, None),  # the consensus process records, and serves its reads
            lines_bytes_max=setup.lines_bytes_max,
        )
        app.use(self._settings.http)
        app.before_request, app.state.repeater.is_behind = replica.catch_up, replica.is_behind
        return app

    async def _while_serving(self) -> None:
        assert self._app is not None
        GrowthCollector().start()
        self._channel.notify("up")
        while True:
            await asyncio.sleep(1)
            # This worker's requests count towards the rate limits of all workers, so expire them even while it is idle.
            self._app.state.deps.layer.rate_limits.expire(asyncio.get_running_loop().time())


class _ForwardedAudit:
    """Sends lines to the audit log of the consensus process."""

    def __init__(self, channel: Channel, memory: SharedMemory) -> None:
        self._channel, self._memory = channel, memory

    def write(self, operation: str, outcome: str, fields: Mapping[str, object]) -> None:
        self._channel.notify("write", operation, outcome, fields)

    def check(self) -> None:
        if self._memory.cells[AUDIT_IS_FULL]:
            self._channel.notify("note_refusal")
            raise refusal()


class _ForwardedSkips(SkippedInstances):
    """Forwards instances that an API cannot represent to the consensus process, which counts and logs each once."""

    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel = channel

    def report(self, view: str, reason: SkipReason, instances: list[Instance]) -> None:
        self._channel.notify("skip", view, reason, instances)


def _certificates(contents: list[bytes], policy: TlsPolicy) -> Certificates:
    """OpenSSL reads certificates only from paths, so ``contents`` go into anonymous files."""
    with ExitStack() as files:
        paths: list[Any] = []
        for content in contents:
            files.callback(os.close, file := create_anonymous_file("artemis-tls"))
            os.write(file, content)
            paths.append(Path(f"/proc/self/fd/{file}") if content else None)
        return Certificates(TlsFiles(*paths), policy)


async def main(stream: int, memory: int, row: int) -> None:
    # A worker ends when its channel closes. Request SIGCONT at the parent's death, so that a suspended worker resumes
    # and sees the closed channel.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
    connection = socket.socket(fileno=stream)
    try:
        connection.sendall(b".")
        sockets = [socket.socket(fileno=file) for file in socket.recv_fds(connection, 1, LISTENERS_MAX)[1]]
    except ConnectionError:
        return
    streams = await asyncio.open_unix_connection(sock=connection, limit=READ_BUFFER_BYTES)
    code = await Worker(streams, SharedMemory(memory, row), f"reader-{row}").run(sockets)
    stderr.drain()
    # A normal exit would wait for the threads of filters, which may hang.
    os._exit(code)


if __name__ == "__main__":
    stderr.install()
    tune_interpreter()
    uvloop.run(main(*map(int, sys.argv[1:])))
