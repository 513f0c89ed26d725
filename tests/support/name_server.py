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
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.protocols.dns.process import DnsProcess, DnsSockets
from artemis.api.protocols.dns.server import serve
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.commands import Register, Registration
from artemis.model import Instance

HOST = "127.0.0.1"


class Server:
    """A name server on loopback."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def ask(self, name: str, rdtype: str = "A", *, tcp: bool = False, **options: Any) -> dns.message.Message:
        question = dns.message.make_query(name, rdtype, **options)
        query = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
        return await query(question, HOST, timeout=5, port=self.port)

    async def records(self, name: str, rdtype: str = "A") -> list[str] | str:
        """The sorted data of the answer records, or the response code if it is not NOERROR."""
        response = await self.ask(name, rdtype, tcp=True)
        if response.rcode() != dns.rcode.NOERROR:
            return dns.rcode.to_text(response.rcode())
        return sorted(in_order(response))


def in_order(response: dns.message.Message) -> list[str]:
    """The data of the answer records, in the order of the message."""
    return [str(record) for records in response.answer for record in records]


async def register(node: ReplicatedRegistry, *instances: Instance) -> None:
    items = tuple(Registration(each, 60_000) for each in instances)
    await node.propose(Register(items), timeout_ms=1_000)


def instance(service_id: str, instance_id: str, ip: str | None, **fields: Any) -> Instance:
    return Instance(service_id=service_id, instance_id=instance_id, ip=ip, **{"port": 80, **fields})


def bound() -> DnsSockets:
    tcp = socket.create_server((HOST, 0))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(tcp.getsockname())
    return DnsSockets(udp, tcp)


@contextlib.asynccontextmanager
async def name_server(
    node: ReplicatedRegistry,
    filters: DiscoveryFilters | None = None,
    *,
    consul: ConsulNames | None = None,
    **dns_settings: Any,
) -> AsyncIterator[Server]:
    """Run the DNS server and the node's end of its IPC socket in this process.

    Only ``test_a_new_process_takes_over`` starts a real DNS subprocess.
    """
    # A test that resolves host names has to say so, and to replace the system's resolver.
    sockets, settings = bound(), DnsSettings(**{"resolve_hosts": False, **dns_settings})
    process = DnsProcess(node, SkippedInstances(), sockets, settings, HttpSettings(region_id="lab"), filters, consul)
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
