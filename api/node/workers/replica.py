"""A worker's ``ReplicatedRegistry``: a copy of the state, and calls to the consensus process for everything else.

The consensus process sends each reply after all entries that it has applied so far. So when a write or a read barrier
returns, this copy already includes the entries that the call waited for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec.msgpack import Decoder
from msgspec.structs import replace

from artemis import snapshot
from artemis.access.actor import Actor
from artemis.api.node.workers.channel import Channel, decoder
from artemis.api.node.workers.messages import Position, Tick
from artemis.api.node.workers.shared_memory import ALIVE_MS, REACHED_TICK, SEQUENCE, SharedMemory
from artemis.api.server.request_age import CLOCK
from artemis.api.service.context import Deadline
from artemis.commands import decode_entry
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.members import ConfigChange
from artemis.consensus.readiness import STATUS_S
from artemis.consensus.status import BEHIND_S, UNKNOWN_MS, MemberList, NodeStatus, ServingStatus
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.outcomes import Outcome
from artemis.part import Command
from artemis.registry import Registry

REPLY_S = 0.25
"""How long after a deadline a worker still waits for the reply. The reply is worth waiting for, because only the
consensus process knows whether a timed-out write was sent to the leader."""
SILENT_S = 1.0
"""If the consensus process has not run for this long, the worker reports that no leader is known."""
SILENT = "the consensus process of this node does not respond"

_OUTCOME, _NOTHING = decoder(Outcome), decoder(None)


class Replica:
    """A worker's copy of the registry. Usable once ``updated`` has been set for the first time."""

    def __init__(self, channel: Channel, memory: SharedMemory) -> None:
        self._channel = channel
        self._memory = memory
        self._state = AppliedState(Registry(), 0.0)
        self._chunks: list[bytes] = []
        self._status_until = 0.0
        self._barriers: dict[Deadline, asyncio.Task[str | None]] = {}
        """The barriers that are not sent yet, by their timeout. All callers of an event-loop iteration share one."""
        self._listeners: list[Callable[[int], None]] = []
        self.updated = asyncio.Event()

    # Called by the consensus process

    async def on_chunk(self, chunk: bytes) -> None:
        """Collect a snapshot. An empty chunk ends it."""
        self._chunks.append(chunk)
        if not chunk:
            data, self._chunks = b"".join(self._chunks), []
            self._state.replace(await asyncio.to_thread(snapshot.decode, data), 0.0)
            self._notify(self.registry.applied_index)

    def on_entry(self, index: int, payload: bytes) -> None:
        if index > self.registry.applied_index:  # otherwise a snapshot already includes the entry
            self._state.free_replaced()
            self.registry.apply(index, decode_entry(payload))
            self._notify(index)

    def on_position(self, position: Position) -> None:
        if (position.revision, position.digest) != (self.registry.revision, self.registry.digest):
            raise RuntimeError("the state of this worker differs from that of the consensus process")
        self._sequence = position.sequence
        self.updated.set()

    def on_tick(self, tick: Tick) -> None:
        self._tick, self._status_until = tick, 0.0
        self._memory.own[REACHED_TICK] = tick.number

    def _notify(self, index: int) -> None:
        for listener in self._listeners:
            listener(index)

    # Called by the application

    def is_behind(self) -> bool:
        """Whether another process of this node may have served a newer state to a client."""
        return self._sequence < self._memory.cells[SEQUENCE]

    def catch_up(self) -> Awaitable[None] | None:
        """Return an awaitable that waits until this copy is as new as any state that this node may have served.

        Returns None if the copy is current. Call this before each request, to keep reads monotonic across workers.
        """
        sequence = self._memory.cells[SEQUENCE]
        return None if self._sequence >= sequence else self._reach(sequence)

    async def _reach(self, sequence: int) -> None:
        # Stop waiting if the consensus process stalls before it has sent the missing entries. ``status`` then reports
        # not ready, which keeps the request from reading the outdated copy.
        while self._sequence < sequence and (timeout_s := SILENT_S - self._silent_s()) >= 0:
            self.updated.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self.updated.wait()
        self._status_until = 0.0

    def _silent_s(self) -> float:
        return float("inf") if self._channel.closed.is_set() else CLOCK() - self._memory.cells[ALIVE_MS] / 1000

    @property
    def registry(self) -> Registry:
        return self._state.registry

    def serving_status(self) -> ServingStatus:
        return self.status()

    def status(self) -> NodeStatus:
        """The last status of the consensus process. The staleness bound includes the age of that status."""
        now = CLOCK()
        if now >= self._status_until:
            self._status_until = now + STATUS_S
            status, silent_s = self._tick.status, self._silent_s()
            lag_ms = status.apply_lag_ms + int((self._status_until - self._tick.at) * 1000) + 1
            self._status = replace(status, apply_lag_ms=min(lag_ms, UNKNOWN_MS))
            if silent_s > SILENT_S:
                is_complete = self._sequence == self._memory.cells[SEQUENCE]
                ready = status.ready and is_complete and silent_s <= BEHIND_S
                self._status = replace(self._status, known_leader=False, allowance_ms=0, ready=ready, reasons=(SILENT,))
        return self._status

    def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> Awaitable[Outcome]:
        if self._silent_s() > BEHIND_S:  # the client can then safely try another node
            raise Unavailable(SILENT, definite=True)
        left = Deadline(timeout_ms, None, extension_ms_max)
        return self._call("propose", (command, request, address, actor, linger_ms), _OUTCOME, left, writes=True)

    async def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        left = Deadline(timeout_ms, None, extension_ms_max)
        if left not in self._barriers:
            self._barriers[left] = asyncio.create_task(self._send_barrier(left))
        if (failure := await asyncio.shield(self._barriers[left])) is not None:
            raise Unavailable(failure, definite=True)

    async def _send_barrier(self, left: Deadline) -> str | None:
        del self._barriers[left]
        try:
            await self._call("barrier", (), _NOTHING, left)
        except Unavailable as exc:
            return exc.message
        return None

    async def applied(self, revision: int, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        if self.registry.revision < revision:
            await self._call("applied", (revision,), _NOTHING, Deadline(timeout_ms, None, extension_ms_max))

    def members(self) -> MemberList:
        return self._tick.members

    async def change_members(self, change: ConfigChange, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        await self._call(
            "change_members", (change,), _NOTHING, Deadline(timeout_ms, None, extension_ms_max), writes=True
        )

    def on_applied(self, listener: Callable[[int], None]) -> None:
        self._listeners.append(listener)

    def _call(
        self, name: str, args: tuple[object, ...], result: Decoder[Any], left: Deadline, *, writes: bool = False
    ) -> Awaitable[Any]:
        """Call a procedure of the consensus process.

        Sends an absolute deadline instead of a timeout, so that time spent in the channel counts if either process
        stalls.
        """
        started_at = CLOCK()
        timeout_s = left.timeout_ms / 1000

        def is_extended() -> bool:
            return CLOCK() < started_at + left.extended_ms(self) / 1000 + REPLY_S

        args = (*args, started_at + timeout_s, left.extension_ms_max)
        return self._channel.call(name, args, result, timeout_s + REPLY_S, writes=writes, is_extended=is_extended)
