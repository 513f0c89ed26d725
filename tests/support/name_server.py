"""A DNS server for an in-process application."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from typing import Any

import dns.asyncquery
import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
from msgspec.structs import replace

from artemis.api.config.settings import DnsSettings, HttpSettings
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.dns.process import DnsProcess, DnsSockets
from artemis.api.protocols.dns.server import serve
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry

HOST = "127.0.0.1"


class Server:
    """A name server on loopback."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def ask(self, name: str, rdtype: str = "A", *, tcp: bool = False, **options: Any) -> dns.message.Message:
        question = dns.message.make_query(name, rdtype, **options)
        query = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
        return await query(question, HOST, timeout=5, port=self.port)


def bound() -> DnsSockets:
    tcp = socket.create_server((HOST, 0))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(tcp.getsockname())
    return DnsSockets(udp, tcp)


@contextlib.asynccontextmanager
async def name_server(
    node: ReplicatedRegistry, filters: DiscoveryFilters | None = None, ttl_s: int = 0
) -> AsyncIterator[Server]:
    """Run the DNS server and the node's end of its IPC socket in this process.

    Only ``test_a_new_process_takes_over`` starts a real DNS subprocess.
    """
    sockets, settings = bound(), DnsSettings(ttl_s=ttl_s)
    process = DnsProcess(node, SkippedInstances(), sockets, settings, HttpSettings(region_id="lab"), filters)
    near, far = socket.socketpair()
    setup = process.setup(far.detach())
    setup = replace(setup, udp_fd=os.dup(setup.udp_fd), tcp_fd=os.dup(setup.tcp_fd))
    server = asyncio.ensure_future(serve(setup))
    reader, writer = await asyncio.open_unix_connection(sock=near)
    node_side = asyncio.ensure_future(process.answer(reader, writer))
    try:
        yield Server(sockets.udp.getsockname()[1])
    finally:
        for task in (node_side, server):
            task.cancel()
        await asyncio.gather(node_side, server, return_exceptions=True)
        writer.close()
        for each in sockets:
            each.close()
