"""The node's side of the probing process: starts it on first use, supervises it, and exchanges messages with it."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from typing import NoReturn

import msgspec

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.messages import Configure, Instruction, Observation, ProbeOnce, ResultBatch
from artemis.api.jobs.frames import read_frame, write_frame
from artemis.api.jobs.supervisor import ChildProcess
from artemis.api.service.checks.results import ProbeResult
from artemis.errors import Unavailable

RESPONSIVE_S = 2.0
"""If the probing process is silent for this long, the member stops reporting, so other members take over its checks."""
REQUESTS_MAX = 64
"""Maximum number of concurrent on-demand probes, which operators request."""
REQUEST_GRACE_S = 5.0
"""Time for the process to start and respond, beyond the timeout of a requested probe."""
OVERLOAD_DELAY_MS = 10_000
OVERLOAD_S = 30.0
"""How long the node warns after the last sign of overload: a skipped probe, one without a result, or a long delay."""
UNSENT_BYTES_MAX = 1024 * 1024
OVERLOAD_WARNING = (
    "cannot keep up with its health checks, so failures are noticed late; lengthen their intervals, or give it more "
    "processor time or open files"
)

_decoder = msgspec.msgpack.Decoder(ResultBatch)


class ProbingProcess:
    """Manages the child process that probes. Probes never run in the node, whose event loop has no time for them."""

    def __init__(self, on_first_use: Callable[[ChildProcess], None] = lambda _: None) -> None:
        self.child = ChildProcess("checks", "artemis.api.jobs.checks.worker", required=False)
        self.on_observation: Callable[[Observation], None] = lambda _: None
        self.generation = 0
        """Counts the processes that have started. A new process has no assignments."""
        self.probes: Counter[tuple[str, str]] = Counter()
        """Periodic probes since the node started, by type and outcome.

        The outcome ``none`` counts probes without a result.
        """
        self.skipped = 0
        """Periodic probes that were left out since the node started, because the process did not keep up."""
        self.delay_ms = 0
        self._overloaded_until = 0.0
        self._on_first_use = on_first_use
        self._settings = Configure()
        self._wanted = asyncio.Event()
        self._up = asyncio.Event()
        self._writer: asyncio.StreamWriter | None = None
        self._heard_at = 0.0
        self._request_ids = count()
        self._requests: dict[int, asyncio.Task[ProbeResult | None]] = {}
        self._responses: dict[int, asyncio.Future[ProbeResult | None]] = {}

    @property
    def is_enabled(self) -> bool:
        """Whether ``check_networks`` is set."""
        return bool(self._settings.networks)

    @property
    def is_responsive(self) -> bool:
        return self._up.is_set() and time.monotonic() - self._heard_at < RESPONSIVE_S

    @property
    def is_congested(self) -> bool:
        """Whether the process is behind with reading its instructions, so that no more should be sent."""
        return self._writer is not None and self._writer.transport.get_write_buffer_size() > UNSENT_BYTES_MAX

    @property
    def is_overloaded(self) -> bool:
        """Whether checks have recently been probed less often than their intervals say."""
        return time.monotonic() < self._overloaded_until

    def configure(self, networks: Sequence[str], ca_pem: str | None) -> None:
        """Apply ``check_networks`` and the content of ``check_ca_file``."""
        settings = Configure(tuple(networks), ca_pem)
        if settings != self._settings:
            self._settings = settings
            self.send([settings])

    def start(self) -> None:
        """Have ``run`` start the process, unless it has done so already."""
        self._wanted.set()

    def send(self, instructions: Sequence[Instruction]) -> None:
        """Send instructions to the probing process, or drop them if none runs.

        Callers detect a restart by ``generation``, and then assign their checks again.
        """
        if instructions and self._writer is not None:
            write_frame(self._writer, instructions)

    async def probe(self, target: CheckTarget) -> ProbeResult:
        """Probe ``target`` once from this node, without any effect on its check. Raises ``Unavailable``."""
        if not self.is_enabled:
            raise Unavailable("this node does not probe, because check_networks is not set", definite=True)
        if len(self._requests) >= REQUESTS_MAX:
            raise Unavailable(f"this node is already running {REQUESTS_MAX} requested probes", definite=True)
        self.start()
        request_id = next(self._request_ids)
        self._requests[request_id] = asyncio.create_task(self._request(request_id, target))
        # If the caller is cancelled, the probe goes on, and so it must count towards ``REQUESTS_MAX`` until it ends.
        result = await asyncio.shield(self._requests[request_id])
        if result is None:
            raise Unavailable("the probing process of this node is overloaded or restarting", definite=True)
        return result

    async def run(self) -> NoReturn:
        """Wait for ``start``, then keep a probing process running until cancelled."""
        await self._wanted.wait()
        self._on_first_use(self.child)
        await self.child.supervise(lambda: self.child.converse(self._spawn, self._talk))

    async def _request(self, request_id: int, target: CheckTarget) -> ProbeResult | None:
        try:
            async with asyncio.timeout(target.timeout_ms / 1000 + REQUEST_GRACE_S):
                await self._up.wait()
                self._responses[request_id] = asyncio.get_running_loop().create_future()
                self.send([ProbeOnce(request_id, target)])
                return await asyncio.shield(self._responses[request_id])
        except TimeoutError:
            return None
        finally:
            del self._requests[request_id]
            self._responses.pop(request_id, None)

    def _spawn(self, node_fd: int) -> None:
        self.child.spawn([str(node_fd)], [node_fd])

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> NoReturn:
        self._writer = writer
        self.generation += 1
        self.send([self._settings])
        try:
            while True:
                self._on_batch(await read_frame(reader, _decoder))
                await asyncio.sleep(0)  # reading buffered frames does not yield to requests
        finally:
            self._writer, self.delay_ms, self.child.warning = None, 0, None
            self._up.clear()
            while self._responses:
                self._responses.popitem()[1].set_result(None)

    def _on_batch(self, batch: ResultBatch) -> None:
        self.child.mark_up()
        self.child.note_dropped_lines(batch.dropped_log_lines)
        self._up.set()
        self.child.note_alive()
        self._heard_at = time.monotonic()
        self.delay_ms = batch.delay_ms
        self.skipped += batch.skipped
        has_gaps = batch.skipped > 0 or any(observation.result is None for observation in batch.observations)
        if has_gaps or batch.delay_ms > OVERLOAD_DELAY_MS:
            self._overloaded_until = self._heard_at + OVERLOAD_S
        self.child.warning = OVERLOAD_WARNING if self.is_overloaded else None
        for observation in batch.observations:
            self.probes[observation.type, observation.result.outcome if observation.result else "none"] += 1
            self.on_observation(observation)
        for request_id, result in batch.responses:
            if request_id in self._responses:
                self._responses.pop(request_id).set_result(result)
