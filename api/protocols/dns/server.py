"""The DNS process. The node starts it (``process``) and gives it its sockets; it ends with the node."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter

import msgspec
import uvloop

from artemis.api.protocols.dns.answers import Answers
from artemis.api.protocols.dns.clients import HERE, Clients
from artemis.api.protocols.dns.connections import CONNECTIONS_MAX, Connections
from artemis.api.protocols.dns.datagrams import Datagrams
from artemis.api.protocols.dns.lookups import Lookups
from artemis.api.protocols.dns.messages import Lookup, Questions, Setup
from artemis.api.protocols.dns.packets import QUESTION_BYTES_MAX
from artemis.api.protocols.dns.zone import Zone
from artemis.api.server.limits import Budgets


async def serve(setup: Setup) -> None:
    """Answer questions until the node is gone."""
    budgets = Budgets(client_percent=setup.client_percent, exempt=(*HERE, *setup.exempt))
    connections = budgets.budget("connections", CONNECTIONS_MAX)
    clients = Clients(setup.allowed, setup.udp_limit, budgets)
    ignored: Counter[str] = Counter()

    def report(lookups: list[Lookup]) -> Questions:
        codes = {code.name: count for code, count in answers.counts.items()}
        return Questions(lookups, codes, dict(ignored), connections.used, answers.size_bytes + node.size_bytes)

    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=setup.node_fd))
    node = Lookups(reader, writer, report)
    answers = Answers(Zone(setup.domain, setup.region, setup.ttl_s), node)
    udp = socket.socket(fileno=setup.udp_fd)
    tcp = socket.socket(fileno=setup.tcp_fd)
    handler = Connections(answers, clients, connections, ignored).serve
    server = await asyncio.start_server(handler, sock=tcp, limit=QUESTION_BYTES_MAX)
    asyncio.get_running_loop().add_reader(udp, Datagrams(udp, answers, clients, ignored).read)
    try:
        await node.run()
    finally:
        asyncio.get_running_loop().remove_reader(udp)
        udp.close()
        server.close()
        writer.close()


def main() -> None:
    """Run with a ``Setup`` as the only argument."""
    uvloop.run(serve(msgspec.json.decode(sys.argv[1], type=Setup)))


if __name__ == "__main__":
    main()
