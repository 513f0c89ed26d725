"""Entry point of the probing process. It probes what its node assigns, and exits with the node."""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import socket
import sys
import traceback
from contextlib import suppress
from functools import partial
from typing import NoReturn

import msgspec
import uvloop

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.jobs.checks.closer import CLOSING_MAX, Closer
from artemis.api.jobs.checks.connections import Connector
from artemis.api.jobs.checks.lag import LagMonitor
from artemis.api.jobs.checks.messages import (
    Assign,
    Configure,
    Instruction,
    Observation,
    ProbeOnce,
    Release,
    ResultBatch,
)
from artemis.api.jobs.checks.prober import Prober
from artemis.api.jobs.checks.resolver import Resolver
from artemis.api.jobs.checks.resumption import FULL_HANDSHAKE_S
from artemis.api.jobs.checks.schedule import OPEN_PROBES_MAX, ProbeSchedule
from artemis.api.jobs.frames import read_frame, write_frame
from artemis.api.server import stderr
from artemis.api.server.interpreter import GrowthCollector
from artemis.api.service.checks.results import ProbeResult

TICK_S = 0.05
"""Probes start and results are sent in batches, which takes less processor time than waking up for each."""
STARTS_PER_TICK_MAX = 200
"""Spreads a burst, such as that of many new checks, so that it does not stall the event loop."""
STARTS_PER_ITERATION_MAX = 16
BUSY_ITERATION_S = 0.01
"""After an event-loop iteration longer than this, only one probe starts in the next iteration.

Under overload, probes thus wait in the schedule, before their timeouts begin, and running probes finish promptly.
"""
HEARTBEAT_MS = 500
GC_THRESHOLDS = (10_000, 10, 10)
SPARE_FILES = 256
"""Descriptors for name lookups and for the probes that operators ask for."""

_decoder = msgspec.msgpack.Decoder(list[Instruction])
ProbeTask = asyncio.Task[ProbeResult | None]


class Worker:
    """Follows the instructions of a node. Create it inside a running event loop."""

    def __init__(self, schedule: ProbeSchedule, closer: Closer) -> None:
        self._loop = asyncio.get_running_loop()
        self._schedule = schedule
        self._prober = Prober(Connector(CheckNetworks(())), Resolver(), LagMonitor(), closer)
        self._probes: dict[int, ProbeTask] = {}
        self._requested: set[ProbeTask] = set()
        self._batch = ResultBatch()

    async def receive(self, reader: asyncio.StreamReader) -> NoReturn:
        """Execute instructions. Raises ``IncompleteReadError`` or ``ConnectionError`` when the node is gone."""
        while True:
            for instruction in await read_frame(reader, _decoder):
                self._execute(instruction)
            await asyncio.sleep(0)  # reading buffered frames does not yield to the running probes

    async def run(self, writer: asyncio.StreamWriter) -> None:
        """Start due probes and send results, until the node is gone."""
        heartbeat_due_ms = 0
        while not writer.is_closing():
            tick_end = self._loop.time() + TICK_S
            await self._start_due(tick_end)
            now_ms = self._now_ms()
            if self._batch.observations or self._batch.responses or now_ms >= heartbeat_due_ms:
                batch, self._batch = self._batch, ResultBatch()
                batch.delay_ms = self._schedule.delay_ms(now_ms)
                batch.skipped, self._schedule.skipped = self._schedule.skipped, 0
                batch.dropped_log_lines = stderr.dropped_lines()
                heartbeat_due_ms = now_ms + HEARTBEAT_MS
                write_frame(writer, batch)
                await writer.drain()  # backpressure: no probe starts while the node does not read
            await asyncio.sleep(max(0.0, tick_end - self._loop.time()))

    async def _start_due(self, tick_end: float) -> None:
        """Start due probes as fast as the event loop finishes the work of the running ones."""
        now_ms, allowance, limit = self._now_ms(), STARTS_PER_TICK_MAX, 1
        while assignments := self._schedule.start_due(now_ms, min(limit, allowance)):
            for assignment in assignments:
                self._start(assignment)
            allowance -= len(assignments)
            before = self._loop.time()
            await asyncio.sleep(0)
            after = self._loop.time()
            if after >= tick_end:
                return
            limit = 1 if after - before > BUSY_ITERATION_S else min(2 * limit, STARTS_PER_ITERATION_MAX)

    def _start(self, assignment: Assign) -> None:
        # A resumed TLS session skips certificate verification, so a probe that may confirm a failure or a recovery
        # makes a full handshake.
        is_routine = assignment.is_healthy and not assignment.immediately
        may_resume = is_routine and assignment.interval_ms < FULL_HANDSHAKE_S * 1000
        probe = asyncio.create_task(self._prober.probe(assignment.target, assignment.check_id if may_resume else None))
        self._probes[assignment.check_id] = probe
        probe.add_done_callback(partial(self._on_probed, assignment))

    def _execute(self, instruction: Instruction) -> None:
        match instruction:
            case Configure(networks, ca_pem):
                self._prober.connector = Connector(CheckNetworks(networks), ca_pem)
                # A running probe could still follow a redirect under the old settings.
                for probe in (*self._probes.values(), *self._requested):
                    probe.cancel()
            case Assign(check_id):
                self._prober.connector.sessions.forget(check_id)
                self._schedule.assign(instruction, self._now_ms())
            case Release(check_id):
                self._prober.connector.sessions.forget(check_id)
                self._schedule.release(check_id)
                if check_id in self._probes:
                    self._probes[check_id].cancel()
            case ProbeOnce(request_id, target):
                probe = asyncio.create_task(self._prober.probe(target))
                self._requested.add(probe)
                probe.add_done_callback(partial(self._on_requested, request_id))

    def _on_probed(self, assignment: Assign, probe: ProbeTask) -> None:
        del self._probes[assignment.check_id]
        self._schedule.finish(assignment.check_id, self._now_ms())
        if not probe.cancelled():
            observation = Observation(assignment.check_id, assignment.token, assignment.target.type, _result_of(probe))
            self._batch.observations.append(observation)

    def _on_requested(self, request_id: int, probe: ProbeTask) -> None:
        self._requested.remove(probe)
        self._batch.responses.append((request_id, None if probe.cancelled() else _result_of(probe)))

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)


def _result_of(probe: ProbeTask) -> ProbeResult | None:
    """Return a probe's result, or log its exception and return None.

    A bug in a probe says nothing about the instance, and must not stop the other probes.
    """
    error = probe.exception()
    if error is None:
        return probe.result()
    # The error's message is left out, because it may quote the response.
    stack = "".join(traceback.format_tb(error.__traceback__))
    sys.stderr.write(f"a probe has no result because of an unexpected {type(error).__name__}:\n{stack}")
    return None


def _sockets_max() -> int:
    """Raise the limit of open files as far as needed and allowed, and return how many connections fit into it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_PROBES_MAX + CLOSING_MAX + SPARE_FILES
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return OPEN_PROBES_MAX + CLOSING_MAX
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return max(limit - SPARE_FILES, limit // 4)


async def serve(node_fd: int) -> NoReturn:
    """Work for the node at the other end of ``node_fd``, and exit when it closes the connection."""
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=node_fd))
    GrowthCollector().start()
    sockets = _sockets_max()
    closing_max = max(1, sockets * CLOSING_MAX // (OPEN_PROBES_MAX + CLOSING_MAX))
    worker = Worker(ProbeSchedule(sockets - closing_max), Closer(closing_max))
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        await asyncio.gather(worker.receive(reader), worker.run(writer))
    stderr.drain()
    os._exit(0)  # a normal exit would wait for name lookups that hang


if __name__ == "__main__":
    stderr.install()
    # Each batch of probes would otherwise trigger a collection, although reference counting frees nearly all of it.
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()
    uvloop.run(serve(int(sys.argv[1])))
