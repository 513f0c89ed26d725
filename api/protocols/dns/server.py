"""Entry point of the DNS process. It inherits its sockets from the node (``process``) and exits with it."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter
from ipaddress import ip_address

import msgspec
import uvloop

from artemis.api.load.limits import ResourceLimits
from artemis.api.protocols.dns.access import LOOPBACK, ClientPolicy
from artemis.api.protocols.dns.host_names import HostNames
from artemis.api.protocols.dns.messages import DnsServerSettings, NameQuery, QueryBatch
from artemis.api.protocols.dns.node_client import NodeClient
from artemis.api.protocols.dns.responder import Responder
from artemis.api.protocols.dns.system_resolver import SystemResolver
from artemis.api.protocols.dns.tcp import CONNECTIONS_MAX, TcpServer
from artemis.api.protocols.dns.udp import UdpServer
from artemis.api.protocols.dns.wire import QUESTION_BYTES_MAX
from artemis.api.protocols.dns.zone import Zone
from artemis.api.server import stderr
from artemis.api.server.interpreter import GrowthCollector


def _is_loopback(listener: socket.socket) -> bool:
    return ip_address(listener.getsockname()[0]).is_loopback


async def serve(setup: DnsServerSettings) -> None:
    """Serve DNS queries until the node closes its connection."""
    resources = ResourceLimits(client_percent=setup.client_percent, exempt=(*LOOPBACK, *setup.exempt))
    connections = resources.add("connections", CONNECTIONS_MAX)
    policy = ClientPolicy(setup.allowed, setup.udp_limit, resources)
    ignored: Counter[str] = Counter()

    def report(lookups: list[NameQuery]) -> QueryBatch:
        codes = {code.name: count for code, count in responder.counts.items()}
        cache_bytes = responder.size_bytes + node.size_bytes
        dropped_lines, warnings = stderr.dropped_lines(), resolver.take_warnings()
        return QueryBatch(lookups, codes, dict(ignored), connections.used, cache_bytes, dropped_lines, warnings)

    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=setup.node_fd))
    node = NodeClient(reader, writer, report)
    zone = Zone(setup.domain, setup.region, setup.ttl_s)
    udp = socket.socket(fileno=setup.udp_fd)
    resolver = SystemResolver(zone.contains, has_remote_callers=not _is_loopback(udp))
    responder = Responder(zone, node, HostNames(zone, node, resolver) if setup.resolve_hosts else None)
    tcp = socket.socket(fileno=setup.tcp_fd)
    handler = TcpServer(responder, policy, connections, ignored).serve
    server = await asyncio.start_server(handler, sock=tcp, limit=QUESTION_BYTES_MAX)
    asyncio.get_running_loop().add_reader(udp, UdpServer(udp, responder, policy, ignored).read)
    GrowthCollector().start()
    try:
        await node.run()
    finally:
        asyncio.get_running_loop().remove_reader(udp)
        resolver.close()
        udp.close()
        server.close()
        writer.close()


def main() -> None:
    """Run with ``DnsServerSettings``, in JSON, as the only argument."""
    stderr.install()
    uvloop.run(serve(msgspec.json.decode(sys.argv[1], type=DnsServerSettings)))


if __name__ == "__main__":
    main()
