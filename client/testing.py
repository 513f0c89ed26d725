"""An in-memory registry for application tests. It needs the extra ``testing``.

It runs the real state machine behind the real HTTP API, without ports, files or other nodes. Leases expire only when
``advance`` is called, so a slow test loses no instance. Nothing is probed: HTTP, TCP and gRPC checks pass until
``set_health`` says otherwise.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

import httpx

from artemis.access.actor import Actor
from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.checks.commands import CheckResult, Report, ResultKind
from artemis.checks.definitions import ProbeReason
from artemis.checks.table import Check
from artemis.client.aio import AsyncArtemisClient
from artemis.client.base import AnyClient
from artemis.client.checks import ReportedVerdict
from artemis.client.sync import ArtemisClient
from artemis.cluster.members import Announce
from artemis.commands import Entry, Proposal, decode_entry, encode_entry, encode_proposal
from artemis.consensus.members import ConfigChange
from artemis.consensus.status import MemberList, MemberStatus, NodeStatus, ServingStatus
from artemis.coordination.locks import RESTORE_GRACE_MS_MAX
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput, Unavailable
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import Instance, Member
from artemis.outcomes import Outcome
from artemis.part import Command
from artemis.registry import Registry

try:
    from artemis.api.node.app import create_app
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        "artemis.client.testing requires the extra 'testing': pip install 'artemis-registry[testing]'",
        name=missing.name,
    ) from missing

NODE_ID = "memory"
URL = "http://artemis.test"
_ALL_NETWORKS = tuple(map(IpNetwork, ("0.0.0.0/0", "::/0", "127.0.0.0/8", "::1/128")))
"""Checks may name any address, because none is probed."""
_RESULTS: dict[str, tuple[ResultKind, ProbeReason | None, int]] = {
    "passing": ("pass", None, 0),
    "warning": ("warn", "status", 429),
    "failing": ("fail", "refused", 0),
}

ClientT = TypeVar("ClientT", bound=AnyClient)


class MemoryRegistry:
    """A registry for one test. Threads and event loops may share it, and it has any number of clients."""

    _url = URL

    def __init__(self) -> None:
        self.available = True
        """Set to False to simulate an outage, in which no client can connect."""
        self._start_node(_Node())
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="artemis-memory-registry", daemon=True)
        self._thread.start()

    def _start_node(self, node: _Node) -> None:
        self._node = node
        settings = HttpSettings(checks=CheckSettings(networks=_ALL_NETWORKS))
        self._app = httpx.ASGITransport(create_app(node, settings, now_ms=lambda: int(time.time() * 1000)))

    @property
    def revision(self) -> int:
        """The revision of the latest change."""
        return self._node.registry.revision

    def reset(self) -> None:
        """Remove everything, and end an outage. Revisions keep growing, so that clients discard what they cached."""
        self._start_node(_Node(continues_revisions=True))
        self.available = True
        self.after_operation()

    def after_operation(self) -> None:
        """For subclasses: runs in the caller's thread after each request or method that may have changed the state."""

    def in_this_process(self) -> MemoryRegistry:
        """For subclasses: return the registry that handles this process's requests. A forked child needs a new one,
        because the registry's thread does not survive a fork."""
        return self

    def new_client(self, kind: type[ClientT], **options: Any) -> ClientT:
        return kind([self._url], transport=_Transport(self), **options)

    def client(self, **options: Any) -> ArtemisClient:
        """Create a client of this registry. ``options`` are passed to ``ArtemisClient``."""
        return self.new_client(ArtemisClient, **options)

    def async_client(self, **options: Any) -> AsyncArtemisClient:
        """Create an asyncio client of this registry. ``options`` are passed to ``AsyncArtemisClient``."""
        return self.new_client(AsyncArtemisClient, **options)

    def advance(self, seconds: float) -> None:
        """Advance the lease clock as if no client had sent a heartbeat. Instances and locks with a shorter TTL expire.

        A client that still keeps such an instance registers it again with its next heartbeat.
        """
        asyncio.run_coroutine_threadsafe(self._node.advance(round(seconds * 1000)), self._loop).result()
        self.after_operation()

    def set_health(self, instance: Instance, verdict: ReportedVerdict, *, name: str | None = None) -> None:
        """Set the verdict of the instance's HTTP, TCP or gRPC check ``name``, or of all such checks if it is None.

        Raises ``InvalidInput`` if there is no such check.
        """
        if verdict not in _RESULTS:
            raise InvalidInput("verdict", f"must be passing, warning or failing, not {verdict!r}")
        asyncio.run_coroutine_threadsafe(self._node.set_health(instance, verdict, name), self._loop).result()
        self.after_operation()

    def lose_lock(self, name: str) -> None:
        """Take a lock from its holders, and give it to the next waiters. Primaries hold the lock ``primary/SERVICE``.

        A holder notices shortly afterwards; use ``wait_lost`` to wait for that. Raises ``InvalidInput`` if the lock has
        no holder.
        """
        with self.client() as client:
            revoked = client.request("/api/locks/revoke", body={"name": name, "force": True}).content["revoked"]
        if not revoked:
            raise InvalidInput("name", f"the lock {name!r} has no holder")

    def close(self) -> None:
        """Stop the registry. Pending requests fail."""
        self.available = False
        asyncio.run_coroutine_threadsafe(self._cancel_all(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> MemoryRegistry:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def answer(self, request: httpx.Request, body: bytes) -> Future[httpx.Response]:
        """Start handling ``request`` on the registry's thread. Raises ``httpx.ConnectError`` during an outage."""
        if not self.available:
            raise httpx.ConnectError("the registry in memory is not available", request=request)
        return asyncio.run_coroutine_threadsafe(self._handle(request, body), self._loop)

    async def _cancel_all(self) -> None:
        waiting = asyncio.all_tasks() - {asyncio.current_task()}
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)

    async def _handle(self, request: httpx.Request, body: bytes) -> httpx.Response:
        sent = httpx.Request(request.method, request.url, headers=request.headers, content=body)
        response = await self._app.handle_async_request(sent)
        assert isinstance(response.stream, httpx.AsyncByteStream)
        content = b"".join([part async for part in response.stream])
        return httpx.Response(response.status_code, headers=response.headers, stream=httpx.ByteStream(content))


def registry() -> MemoryRegistry:
    """A new, empty registry. Use it in a ``with`` statement, or close it."""
    return MemoryRegistry()


class _Transport(httpx.BaseTransport, httpx.AsyncBaseTransport):
    def __init__(self, registry: MemoryRegistry) -> None:
        self._registry = registry

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        memory = self._registry.in_this_process()
        try:
            response = memory.answer(request, request.read()).result()
        except CancelledError:
            raise httpx.ReadError("the registry in memory was closed", request=request) from None
        memory.after_operation()
        return response

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        memory = self._registry.in_this_process()
        response = await asyncio.wrap_future(memory.answer(request, await request.aread()))
        memory.after_operation()
        return response


class _Node:
    """A cluster of one whose log is applied at once. Implements ``artemis.api.service.replicated_registry``."""

    node_id = NODE_ID

    def __init__(self, *, continues_revisions: bool = False) -> None:
        self.registry = Registry()
        self.registry.wall_times.is_recording = False
        if continues_revisions:  # as after a restore, revisions begin above those of any earlier registry
            self.registry.start_new_cluster(saved_at_ms=0)
        self._clock_ms = 1
        self._seq = 0
        self._listeners: list[Callable[[int], None]] = []
        self._order(Announce(Member(node_id=NODE_ID, url=URL, region_id="", zone_id="")))
        # Self-preservation would keep ``advance`` from expiring many leases at once.
        self._order(SetProtection(ProtectionSettings(enabled=False)))
        if continues_revisions:  # a restored registry grants no lock until its grace period has passed
            self._clock_ms += 2 * RESTORE_GRACE_MS_MAX
            self._append(())

    async def advance(self, ms: int) -> None:
        self._clock_ms += ms
        self._append(())
        self._probe([check for check in self._probed() if check.verdict == "failing"], "remove", "refused", 0)

    async def set_health(self, instance: Instance, verdict: str, name: str | None) -> None:
        checks = [each for each in self._probed() if each.key == instance.key and name in (None, each.definition.name)]
        if not checks:
            raise InvalidInput("instance", "has no such HTTP, TCP or gRPC check")
        self._probe(checks, *_RESULTS[verdict])

    def _probed(self) -> list[Check]:
        return [check for check in self.registry.checks.table.by_id.values() if check.definition.is_probed]

    def _probe(self, checks: Iterable[Check], kind: ResultKind, reason: ProbeReason | None, code: int) -> None:
        if results := tuple([CheckResult(check.id, check.step, kind, reason, code) for check in checks]):
            self._order(Report(NODE_ID, results, alone=True))

    def _order(
        self,
        command: Command,
        request: RequestId | None = None,
        timeout_ms: int = 1,
        address: str | None = None,
        actor: Actor | None = None,
    ) -> Outcome:
        self._seq += 1
        expires_at_ms = self._clock_ms + timeout_ms
        (outcome,) = self._append([Proposal(NODE_ID, 1, self._seq, request, expires_at_ms, command, address, actor)])
        assert outcome is not None
        return outcome

    def _append(self, proposals: Iterable[Proposal]) -> list[Outcome | None]:
        at_ms = int(time.time() * 1000)
        entry = decode_entry(encode_entry(self._clock_ms, list(map(encode_proposal, proposals)), at_ms=at_ms))
        outcomes = self.registry.apply(self.registry.applied_index + 1, entry)
        while self.registry.unfinished:
            self.registry.apply(self.registry.applied_index + 1, Entry(self._clock_ms, at_ms=at_ms))
        for listener in self._listeners:
            listener(self.registry.applied_index)
        return outcomes

    async def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> Outcome:
        outcome = self._order(command, request, timeout_ms, address, actor)
        if self.registry.checks.table.verdict_counts["starting"]:
            self._probe([check for check in self._probed() if check.verdict == "starting"], *_RESULTS["passing"])
        return outcome

    async def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        """Do nothing: every acknowledged write is already applied."""

    async def applied(self, revision: int, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        if self.registry.revision < revision:
            raise Unavailable(f"revision {revision} is not reached", definite=True)

    def on_applied(self, listener: Callable[[int], None]) -> None:
        self._listeners.append(listener)

    def members(self) -> MemberList:
        return MemberList((MemberStatus(NODE_ID, votes=True, address=None, connected=True, behind=0),), ())

    async def change_members(self, change: ConfigChange, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        raise InvalidInput("id", "a registry in memory has one member")

    def serving_status(self) -> ServingStatus:
        return self.status()

    def status(self) -> NodeStatus:
        index = self.registry.applied_index
        return NodeStatus(
            node_id=NODE_ID,
            role="leader",
            term=1,
            leader_id=NODE_ID,
            known_leader=True,
            commit_index=index,
            applied_index=index,
            last_log_index=index,
            first_log_index=1,
            snapshot_index=0,
            apply_lag_ms=0,
            ready=True,
            reasons=(),
            peers=(),
        )
