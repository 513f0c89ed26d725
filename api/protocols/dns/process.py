"""The node's side of the DNS process: supervises it and resolves the names that it asks for."""

from __future__ import annotations

import asyncio
import logging
import socket
from typing import NamedTuple, NoReturn

import msgspec

from artemis.api.config.rate_limits import DEFAULT_LIMITS
from artemis.api.config.settings import DnsSettings, HttpSettings
from artemis.api.jobs.frames import read_frame, write_frame
from artemis.api.jobs.supervisor import ChildProcess
from artemis.api.protocols.common.targets import REGION, SkippedInstances
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.protocols.dns.directory import NameDirectory
from artemis.api.protocols.dns.messages import DnsServerSettings, QueryBatch
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry

logger = logging.getLogger(__name__)

PAUSE_PER_LOOKUP_S = 0.0001
"""Pause per resolved name. It caps a flood of new names at 10,000 a second, a tenth of the node's time."""

_batch_decoder = msgspec.msgpack.Decoder(QueryBatch)


class DnsSockets(NamedTuple):
    """The listening sockets. The node holds them open, so queries queue up while the DNS process restarts."""

    udp: socket.socket
    tcp: socket.socket


class DnsProcess:
    """Manages the DNS child process of a node."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        skipped: SkippedInstances,
        sockets: DnsSockets,
        dns: DnsSettings,
        http: HttpSettings,
        filters: DiscoveryFilters | None = None,
        consul: ConsulNames | None = None,
    ) -> None:
        """``consul``: the further names to serve if Consul's API is enabled."""
        region = http.region_id.lower() or REGION
        limits = {**DEFAULT_LIMITS, **http.rate_limits}
        self._sockets = sockets
        self._setup = DnsServerSettings(
            node_fd=-1,  # ``setup`` fills this in for each process
            udp_fd=sockets.udp.fileno(),
            tcp_fd=sockets.tcp.fileno(),
            domain=dns.domain,
            region=region,
            ttl_s=dns.ttl_s,
            resolve_hosts=dns.resolve_hosts,
            allowed=tuple(map(str, dns.allowed)),
            udp_limit=limits["dns"] if http.rate_limiting else None,
            client_percent=http.client_percent_max,
            exempt=tuple(map(str, http.client_percent_exempt)),
        )
        self._directory = NameDirectory(node, skipped, region, filters or DiscoveryFilters({}), consul)
        self.child = ChildProcess("dns", "artemis.api.protocols.dns.server", required=True)
        self.report = QueryBatch()
        """The latest message from the DNS process, with its counters."""

    async def run(self) -> None:
        """Keep a DNS process running until cancelled."""
        await self.child.supervise(lambda: self.child.converse(self._spawn, self.answer))

    def _spawn(self, node_fd: int) -> None:
        setup = self.setup(node_fd)
        self.child.spawn([msgspec.json.encode(setup).decode()], (setup.node_fd, setup.udp_fd, setup.tcp_fd))

    def setup(self, node_fd: int) -> DnsServerSettings:
        """Return the settings for a DNS process that inherits its connection to the node as ``node_fd``."""
        return msgspec.structs.replace(self._setup, node_fd=node_fd)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> NoReturn:
        """Serve one DNS process until it disconnects, which raises ``IncompleteReadError`` or ``ConnectionError``."""
        while True:
            self.report = await read_frame(reader, _batch_decoder)
            self.child.mark_up()
            self.child.note_dropped_lines(self.report.dropped_log_lines)
            self.child.note_alive()
            for warning in self.report.warnings:
                logger.warning("%s", warning)
            for lookup in self.report.lookups:
                write_frame(writer, await self._directory.find(lookup))
                await writer.drain()
                self.child.note_alive()
            await asyncio.sleep(PAUSE_PER_LOOKUP_S * len(self.report.lookups))
