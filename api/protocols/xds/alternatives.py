"""Finds out whether another member could serve the xDS clients of a node that has no quorum.

Raft cannot tell: its connections are equally silent whether this node is partitioned or the other members are down. So
the node requests their ``/readyz``, at the addresses that clients use.

If no other member is ready, the clients stay. If one is, the node closes its ports for 2 s every 30 s, so that they
move. If some do not respond, it disconnects its clients every 30 s, and delays new connections for up to 2.5 s.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

from artemis.api.protocols.common.deployment import XDS_HEADER
from artemis.api.protocols.xds.messages import Alternative

TIMEOUT_S = 2.0


async def find_alternative(urls: Iterable[str | None], tls: ssl.SSLContext | None) -> Alternative:
    """Probe the members at ``urls``. Return ``ready`` if any can serve xDS, ``none`` if none can, else ``unknown``.

    A URL of None stands for a member that cannot be probed.
    """
    best: Alternative = "none"
    for url in urls:
        # One at a time, because the node shares its few threads with other jobs.
        result = "unknown" if url is None else await asyncio.to_thread(_probe, url, tls)
        if result == "ready":
            return "ready"
        if result == "unknown":
            best = "unknown"
    return best


def _probe(url: str, tls: ssl.SSLContext | None) -> Alternative:
    # httpx would take megabytes of memory for this one request, and does not say whether a connection was refused.
    try:
        parts = urlsplit(url)
        connection: HTTPConnection
        if parts.scheme == "https":
            connection = HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=tls)
        else:
            connection = HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
        with contextlib.closing(connection):
            connection.request("GET", f"{parts.path}/readyz")
            with connection.getresponse() as response:
                status = response.status
                serves_xds = response.getheader(XDS_HEADER) != "off"  # a proxy may drop the header
    except ConnectionRefusedError:
        return "none"
    except (OSError, HTTPException, ValueError):
        return "unknown"
    if status == HTTPStatus.SERVICE_UNAVAILABLE or not serves_xds:
        return "none"
    return "ready" if status == HTTPStatus.OK else "unknown"
