"""The node's side of the xDS process: supervises it, authorizes its streams, and sends it the routing tables."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import NoReturn

import msgspec

from artemis.api.http.dependencies import Dependencies
from artemis.api.jobs.frames import read_frame, write_frame
from artemis.api.jobs.supervisor import ChildProcess
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.common.watchers import Listener
from artemis.api.protocols.xds.access import StreamGrants
from artemis.api.protocols.xds.alternatives import find_alternative
from artemis.api.protocols.xds.messages import (
    TICK_S,
    Alternative,
    Closed,
    FromNode,
    ListStreams,
    NodeState,
    Opened,
    Port,
    Report,
    StreamList,
    TlsSettings,
    ToNode,
    Unwatch,
    Update,
    Watch,
    XdsServerSettings,
)
from artemis.api.protocols.xds.publisher import Publisher
from artemis.api.service.discovery.consistency import is_current
from artemis.api.service.findings import HealthFinding
from artemis.consensus.tls.certificates import Certificates

logger = logging.getLogger(__name__)

BATCH_SIZE = 100
BATCH_PAUSE_S = 0.01
"""The pause after each batch of messages caps a flood of new streams or names at 10,000 a second."""
PROBE_S = 3.0
"""Interval at which a node that may be out of date asks whether the other members are ready."""
LIST_S = 3.0

_decoder = msgspec.msgpack.Decoder[ToNode](ToNode)


def _check_key(tls: TlsSettings) -> str | None:
    """Log and return the problem, if grpcio cannot use the node's key."""
    from artemis.api.protocols.xds.certificates import has_supported_key

    if has_supported_key(tls.certificate):
        return None
    problem = "every xDS handshake will fail: tls_cert_file must have an RSA, P-256 or P-384 key"
    logger.error("%s", problem)
    return problem


class XdsProcess:
    """Manages the xDS child process of a node."""

    def __init__(
        self, deps: Dependencies, views: Views, ports: Sequence[Port], certificates: Certificates | None
    ) -> None:
        """The process binds the ``ports`` itself, because grpcio cannot adopt a socket."""
        self._deps = deps
        self._views = views
        self._ports = tuple(ports)
        self._alternative: Alternative = "unknown"
        self._send: Callable[[FromNode], None] | None = None
        self._list_ids = count()
        self._list_lock = asyncio.Lock()
        self._lists: dict[int, asyncio.Future[StreamList]] = {}
        self._certificates = certificates
        self.child = ChildProcess("xds", "artemis.api.protocols.xds.server", required=True)
        self.report = Report()
        """The latest counters of the xDS process."""

    async def run(self) -> None:
        """Keep an xDS process running until cancelled."""
        await self.child.supervise(lambda: self.child.converse(self._spawn, self.talk))

    async def list_watchers(self, service_id: str) -> tuple[int, list[Listener]]:
        """Return the count and a capped list of the streams that subscribe to a service (empty id: to any)."""
        request_id = next(self._list_ids)
        try:
            # One at a time, so that requests cannot pile up in the xDS process.
            async with asyncio.timeout(LIST_S), self._list_lock:
                if self._send is None or not self.report.is_listening:
                    return 0, []
                self._lists[request_id] = asyncio.get_running_loop().create_future()
                self._send(ListStreams(request_id, service_id))
                found = await self._lists[request_id]
                return found.count, found.rows
        except TimeoutError:
            return self.report.streams, []  # the list is then marked as truncated
        finally:
            self._lists.pop(request_id, None)

    def findings(self) -> Iterator[HealthFinding]:
        """Yield what has recently gone wrong for xDS clients."""
        for problem in self.report.problems:
            yield HealthFinding("xds-client", "warning", problem, self._deps.node.status().node_id)

    def _spawn(self, node_fd: int) -> None:
        # grpcio writes a line to stderr for each failed handshake, even as an error, so anybody could flood the log.
        # Turn its logging off by default.
        environment = {"GRPC_VERBOSITY": os.environ.get("GRPC_VERBOSITY", "NONE")}
        self.child.spawn([msgspec.json.encode(self.setup(node_fd)).decode()], [node_fd], environment)

    def setup(self, node_fd: int) -> XdsServerSettings:
        """Return the settings for an xDS process that inherits its connection to the node as ``node_fd``."""
        settings = self._deps.settings
        return XdsServerSettings(
            node_fd=node_fd,
            ports=self._ports,
            client_percent=settings.client_percent_max,
            exempt=tuple(map(str, settings.client_percent_exempt)),
        )

    async def talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> NoReturn:
        """Serve one xDS process until it disconnects, which raises ``IncompleteReadError`` or ``ConnectionError``."""
        layer = self._deps.layer

        def send(message: FromNode) -> None:
            write_frame(writer, message)

        async def send_update(update: Update) -> None:
            await layer.guard.wait_for_sweep()  # so that a stream whose token is gone gets its ``Deny`` first
            send(update)
            await writer.drain()

        self._send = send
        grants = StreamGrants(layer.guard, send)
        publisher = Publisher(layer, self._views, self._deps.filters, send_update)
        jobs = (
            self._receive(reader, grants, publisher),
            self._send_states(send),
            self._probe_members(),
            *publisher.jobs(),
        )
        tasks = [asyncio.ensure_future(job) for job in jobs]
        try:
            await asyncio.gather(*tasks)
            raise AssertionError("the jobs end only with an exception")
        finally:
            for task in tasks:
                task.cancel()
            grants.close_all()
            self.report = Report()

    async def _receive(self, reader: asyncio.StreamReader, grants: StreamGrants, publisher: Publisher) -> NoReturn:
        while True:
            for _ in range(BATCH_SIZE):
                message = await read_frame(reader, _decoder)
                self.child.note_alive()
                match message:
                    case Opened():
                        grants.open(message)
                    case Closed():
                        grants.close(message.stream_id)
                    case Watch():
                        publisher.watch(message.name)
                    case Unwatch():
                        publisher.unwatch(message.name)
                    case StreamList():
                        waiter = self._lists.get(message.request_id)
                        if waiter is not None and not waiter.done():
                            waiter.set_result(message)
                    case Report():
                        self._on_report(message)
            await asyncio.sleep(BATCH_PAUSE_S)

    def _on_report(self, report: Report) -> None:
        if report.is_listening:
            self.child.mark_up()
        self.child.note_dropped_lines(report.dropped_log_lines)
        if report.last_rejection != self.report.last_rejection:
            logger.warning("an xDS client has rejected a response: %s", report.last_rejection)
        self.report = report

    async def _send_states(self, send: Callable[[FromNode], None]) -> NoReturn:
        sent_tls = None
        while True:
            if (tls := self._tls()) is not None and tls != sent_tls:
                self.child.warning = _check_key(tls)
                send(tls)
                sent_tls = tls
            status = self._deps.node.serving_status()
            layer = self._deps.layer
            is_ready = status.ready and not layer.feed.draining
            send(NodeState(is_ready, is_current(status), layer.catalog.revision, self._alternative))
            await asyncio.sleep(TICK_S)

    async def _probe_members(self) -> NoReturn:
        """While this node may be out of date and has streams, keep track of whether another member could serve them."""
        node = self._deps.node
        while True:
            await asyncio.sleep(PROBE_S)
            if is_current(node.serving_status()) or not self.report.streams:
                self._alternative = "unknown"
                continue
            urls = {member.node_id: member.url for member in self._deps.layer.catalog.members.values()}
            own_url = urls.pop(node.status().node_id, None)
            tls = None if self._certificates is None else self._certificates.current.dialer
            # Do not probe a member that has this node's URL, such as a load balancer's or a loopback URL: the response
            # might come from another member.
            self._alternative = await find_alternative([None if url == own_url else url for url in urls.values()], tls)

    def _tls(self) -> TlsSettings | None:
        if self._certificates is None:
            return None
        certificate, key, cas, revocation_lists = self._certificates.contents
        # grpcio has no optional client certificates, so the policy ``accepted`` acts like ``required``.
        client_cas = None if self._certificates.policy.clients == "ignored" else cas
        return TlsSettings(certificate, key, client_cas, revocation_lists)
