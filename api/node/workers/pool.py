"""The consensus process's side: starts and replaces the workers, sends them the state, and serves their calls."""

from __future__ import annotations

import asyncio
import math
import secrets
import select
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from artemis import snapshot
from artemis.access.actor import Actor
from artemis.access.tokens import Token
from artemis.api.config.machine import this_machine
from artemis.api.config.settings import Config
from artemis.api.jobs.supervisor import ChildProcess
from artemis.api.load.processes import CALL_S, Args, Processes, T, Usage, resolved
from artemis.api.node.workers.channel import READ_BUFFER_BYTES, Channel, Procedure, decoder
from artemis.api.node.workers.messages import Position, Settings, Setup, Tick
from artemis.api.node.workers.shared_memory import (
    ALIVE_MS,
    AUDIT_IS_FULL,
    BACKLOG_EMPTY_MS,
    REACHED_TICK,
    SEQUENCE,
    SharedMemory,
)
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.server.lifecycle import ListeningSocket, StartError
from artemis.api.server.request_age import CLOCK
from artemis.api.service.access.audit import AuditLog
from artemis.api.service.context import Deadline
from artemis.api.service.discovery.omissions import SkipReason
from artemis.commands import AnyCommand
from artemis.consensus.members import ConfigChange
from artemis.consensus.node import RegistryNode
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.model import Instance
from artemis.outcomes import Outcome

TICK_S = 0.1
"""How often workers get the status. A worker's lag is counted in these ticks rather than in seconds, so that a stall of
the consensus process does not count as worker lag."""
BEHIND_TICKS_MAX = 50
LOADING_TICKS_MAX = 1200
"""Replaces ``BEHIND_TICKS_MAX`` while a worker starts or loads a snapshot."""
COLLECT_S = 2.0
"""Timeout of a call to all workers. A worker that takes longer is left out of the results."""
EXIT_S = 2.0
"""How long after ``shutdown_timeout_s`` a worker is killed."""


class NodeCalls:
    """The procedures that a worker's ``Replica`` calls in the consensus process. Deadlines are on ``CLOCK``."""

    def __init__(self, node: RegistryNode, on_members_changed: Callable[[], None]) -> None:
        self._node = node
        self._on_members_changed = on_members_changed

    def propose(
        self,
        command: AnyCommand,
        request: RequestId | None,
        address: str | None,
        actor: Actor | None,
        linger_ms: int,
        deadline: float,
        extension_ms_max: int,
    ) -> Awaitable[Outcome]:
        timeout_ms = self._timeout_ms(deadline, extension_ms_max)
        return self._node.propose(
            command,
            request=request,
            timeout_ms=timeout_ms,
            extension_ms_max=extension_ms_max,
            address=address,
            actor=actor,
            linger_ms=linger_ms,
        )

    def barrier(self, deadline: float, extension_ms_max: int) -> Awaitable[None]:
        timeout_ms = self._timeout_ms(deadline, extension_ms_max)
        return self._node.barrier(timeout_ms=timeout_ms, extension_ms_max=extension_ms_max)

    def applied(self, revision: int, deadline: float, extension_ms_max: int) -> Awaitable[None]:
        timeout_ms = self._timeout_ms(deadline, extension_ms_max)
        return self._node.applied(revision, timeout_ms=timeout_ms, extension_ms_max=extension_ms_max)

    async def change_members(self, change: ConfigChange, deadline: float, extension_ms_max: int) -> None:
        timeout_ms = self._timeout_ms(deadline, extension_ms_max)
        await self._node.change_members(change, timeout_ms=timeout_ms, extension_ms_max=extension_ms_max)
        self._on_members_changed()

    def _timeout_ms(self, deadline: float, extension_ms_max: int) -> int:
        """The time until ``deadline``. Raises ``Unavailable`` if the deadline has passed, including any extension for a
        slow cluster."""
        timeout_ms = math.ceil((deadline - CLOCK()) * 1000)
        if timeout_ms <= 0 and Deadline(timeout_ms, None, extension_ms_max).extended_ms(self._node) <= 0:
            raise Unavailable("the deadline passed before the consensus process got the request", definite=True)
        return timeout_ms


class WorkerPool(Processes):
    """All workers of a node."""

    def __init__(
        self, config: Config, listeners: Sequence[ListeningSocket], deployment: Deployment, audit: AuditLog | None
    ) -> None:
        super().__init__()
        self._config = config
        self._listeners = listeners
        self._deployment = deployment
        self._audit = audit
        self.memory = SharedMemory.create(config.readers)
        self.sockets = [listener.socket for listener in listeners]
        self.environment = {"PYTHONHASHSEED": str(1 + secrets.randbelow(2**32 - 1))}
        self.procedures: dict[str, Procedure] = {}
        self.copying = asyncio.Lock()
        self.stopping = asyncio.Event()
        """Set when the node begins to stop. Setting it stops the node, as a signal does."""
        self._start_error: str | None = None
        self.ticks = 0
        self._was_healthy = False
        self.workers = [WorkerProcess(self, row) for row in range(1, config.readers + 1)]
        self.children = [worker.child for worker in self.workers]
        deployment.children.extend(self.children)

    def usage(self, name: str) -> Usage:
        return self.memory.usage(name)

    def count(self) -> int:
        return 1 + len(self.workers)

    def in_consensus(
        self, name: str, function: Callable[[*Args], Awaitable[T]], timeout_s: float = CALL_S
    ) -> Callable[[*Args], Awaitable[T]]:
        self.procedures[name] = Procedure(function)
        return function

    def in_all(
        self, name: str, function: Callable[[*Args], Awaitable[T]] | Callable[[*Args], T]
    ) -> Callable[[*Args], Awaitable[list[T]]]:
        procedure = self.procedures[name] = Procedure(function)
        result = decoder(procedure.result_type)

        async def collect(*args: *Args) -> list[T]:
            return [await resolved(function(*args)), *await self._call_all(name, args, result)]

        procedure.function = collect
        return collect

    async def _call_all(self, name: str, args: tuple[object, ...], result: Any) -> list[Any]:
        channels = [worker.channel for worker in self.workers if worker.channel and not worker.child.problem]
        calls = [channel.call(name, args, result, COLLECT_S) for channel in channels]
        results = await asyncio.gather(*calls, return_exceptions=True)
        return [each for each in results if not isinstance(each, BaseException)]

    def start(self, node: RegistryNode, own_token: Token, skipped: SkippedInstances) -> None:
        """Start the workers. Call it once the application of this process is built."""
        config, audit, calls = self._config, self._audit, NodeCalls(node, self._on_members_changed)
        self.node = node
        self.setup = Setup(
            http=config.http,
            connections_max=config.connections_max,
            lines_bytes_max=this_machine().lines_bytes_max(readers=config.readers),
            keep_alive_s=config.keep_alive_s,
            shutdown_timeout_s=config.shutdown_timeout_s,
            uses_tls=[listener.certificates is not None for listener in self._listeners],
            own_token=own_token,
            is_audited=audit is not None,
        )
        self.settings = self._settings_of(config)

        def skip(view: str, reason: SkipReason, instances: list[Instance]) -> None:
            skipped.add(view, reason, instances)

        functions: list[Callable[..., Any]] = [calls.propose, calls.barrier, calls.applied, calls.change_members, skip]
        functions.append(self.fail_start)
        if audit is not None:
            functions += [audit.write, audit.note_refusal]
            audit.on_change = self._share_audit_state
        self.procedures |= {function.__name__: Procedure(function) for function in functions}
        node.on_entry(self._on_entry)
        self._ticking = asyncio.create_task(self._keep_ticking())
        for worker in self.workers:
            worker.task = asyncio.create_task(worker.child.supervise(worker.session))

    async def use(self, config: Config) -> None:
        """Pass on reloaded settings and certificates, and wait until the workers have them."""
        self.settings = self._settings_of(config)
        self.memory.own[SEQUENCE] += 1
        self._notify_all("configure", self.settings)
        await self._call_all("ping", (), decoder(None))

    def fail_start(self, reason: str) -> None:
        """Stop the node, because a worker cannot listen: another program has taken the address."""
        self._start_error = reason
        self.stopping.set()

    async def stop(self) -> None:
        """Refuse new connections, and wait until the workers have completed their requests.

        Raises ``StartError`` after ``fail_start``.
        """
        for each in self.sockets:
            each.close()
        await asyncio.gather(*(worker.stop(self._config.shutdown_timeout_s + EXIT_S) for worker in self.workers))
        self._ticking.cancel()
        if self._start_error is not None:
            raise StartError(self._start_error)

    def tick(self) -> Tick:
        # Read the clock before the status, so that a pause between the two overestimates the age of the status.
        children, findings = self._deployment.children, self._deployment.collect_job_findings()
        return Tick(self.ticks, CLOCK(), self.node.status(), self.node.members(), children, findings)

    def end_frame(self, channel: Channel) -> None:
        # The node may have just recovered. Send the current status now. Otherwise a worker could complete one request,
        # and then refuse the next because it still has the unhealthy status.
        if not self._was_healthy:
            channel.notify("on_tick", self.tick())
        registry = self.node.registry
        channel.notify("on_position", Position(self.memory.own[SEQUENCE], registry.revision, registry.digest))

    def _settings_of(self, config: Config) -> Settings:
        deployment, certificates = self._deployment, self._listeners[0].certificates
        return Settings(
            http=config.http,
            log_level=config.log_level,
            log_style=config.log_format,
            location=dict(deployment.location),
            properties=dict(deployment.properties),
            weaknesses=list(deployment.weaknesses),
            tls=None if certificates is None else (certificates.contents, certificates.policy),
        )

    def _on_entry(self, index: int, payload: bytes | None) -> None:
        self.memory.own[SEQUENCE] += 1
        if payload is not None:
            self._notify_all("on_entry", index, payload)
            return
        for worker in self.workers:
            worker.replace_state()

    def _on_members_changed(self) -> None:
        self.memory.own[SEQUENCE] += 1
        self._notify_all("on_tick", self.tick())

    def _notify_all(self, name: str, *args: object) -> None:
        for worker in self.workers:
            if worker.channel is not None:
                worker.channel.notify(name, *args)

    def _share_audit_state(self) -> None:
        self.memory.own[AUDIT_IS_FULL] = self._audit is not None and self._audit.is_full

    async def _keep_ticking(self) -> None:
        backlogs = select.poll()
        for each in self.sockets:
            backlogs.register(each, select.POLLIN)
        while True:
            self.ticks += 1
            now_ms = self.memory.own[ALIVE_MS] = int(CLOCK() * 1000)
            if not any(event & select.POLLIN for _, event in backlogs.poll(0)):
                self.memory.own[BACKLOG_EMPTY_MS] = now_ms
            none_serves = all(child.problem for child in self.children)
            for worker in self.workers:
                worker.child.required = none_serves
                worker.check_progress()
            self._share_audit_state()
            self._notify_all("on_tick", tick := self.tick())
            self._was_healthy = not tick.status.reasons
            await asyncio.sleep(TICK_S)


class WorkerProcess:
    """One worker process, across its restarts."""

    task: asyncio.Task[None]

    def __init__(self, pool: WorkerPool, row: int) -> None:
        self._pool = pool
        self._row = row
        self._cells = pool.memory.row(row)
        self.child = ChildProcess(f"reader-{row}", "artemis.api.node.workers.worker", required=True)
        self.channel: Channel | None = None
        self._needs_state = asyncio.Event()
        self._snapshot_tick = 0
        self._ticks_max = LOADING_TICKS_MAX
        self._failure: str | None = None

    def replace_state(self) -> None:
        """Send a snapshot ahead of all messages that are not sent yet."""
        if self.channel is not None:
            self.channel.is_paused = True
            self._needs_state.set()
            self._snapshot_tick, self._ticks_max = self._pool.ticks, LOADING_TICKS_MAX

    def check_progress(self) -> None:
        if self.channel is None:
            return
        reached = self._cells[REACHED_TICK]
        behind = self._pool.ticks - max(reached, self._snapshot_tick)
        if reached > self._snapshot_tick and behind < BEHIND_TICKS_MAX // 2 and not self.child.problem:
            self._ticks_max = BEHIND_TICKS_MAX
        elif behind > self._ticks_max:
            self._failure = f"it is {self._ticks_max * TICK_S:g} s behind"
            self.channel.close()

    async def session(self) -> str | None:
        """Run the process once. Returns what went wrong."""
        pool = self._pool
        self._failure = "it has exited"
        near, far = socket.socketpair()
        with near:
            with far:
                files = (far.fileno(), pool.memory.file)
                process = self.child.spawn([*map(str, files), str(self._row)], files, pool.environment)
            # Send the listening sockets only after the worker has finished its slow imports. While importing, it would
            # not notice that the node has exited, and would keep a restarted node from binding the addresses.
            near.setblocking(False)
            async with asyncio.timeout(LOADING_TICKS_MAX * TICK_S):
                if not await asyncio.get_running_loop().sock_recv(near, 1):
                    return self._failure
            socket.send_fds(near, [b"."], [each.fileno() for each in pool.sockets])
            streams = await asyncio.open_unix_connection(sock=near.dup(), limit=READ_BUFFER_BYTES)
        channel = self.channel = Channel(*streams, pool.procedures | {"up": Procedure(self.child.mark_up)}, "a worker")
        channel.before_flush = lambda: pool.end_frame(channel)
        channel.notify("set_up", pool.setup, pool.settings)
        self.replace_state()
        try:
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(self._keep_sending_state(channel))
                await channel.run()
                sending.cancel()
        finally:
            self.channel = None
            process.kill()
            await asyncio.to_thread(process.wait)
            pool.memory.clear(self._row)
        return self._failure

    async def stop(self, timeout_s: float) -> None:
        if self.channel is not None:
            self._failure = None
            self.channel.notify("stop")
            with suppress(TimeoutError):
                await asyncio.wait_for(self.channel.closed.wait(), timeout_s)
        self.task.cancel()
        await asyncio.wait([self.task])

    async def _keep_sending_state(self, channel: Channel) -> None:
        pool = self._pool
        with suppress(ConnectionError):
            while await self._needs_state.wait():
                async with pool.copying:  # each copy of the state gets an event-loop iteration of its own
                    await asyncio.sleep(0)
                self._needs_state.clear()
                for chunk in snapshot.encode(pool.node.registry.freeze()):
                    await channel.notify_first("on_chunk", chunk)
                    await asyncio.sleep(0)
                await channel.notify_first("on_chunk", b"")
                channel.notify("on_tick", pool.tick())
                channel.is_paused = self._needs_state.is_set()
                channel.flush()
