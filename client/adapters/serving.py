"""What the adapters for web servers share: their arguments, and how they list and unlist an address.

Servers of one machine may share an instance, as behind one nginx, and the last one to stop unregisters it. They find
each other through ``claims``. Without a quorum, unregistering delays the shutdown by the client's ``budget_s``. A
caller that watches a frozen node needs up to 15 s to learn of a drain.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from artemis.client.adapters.claims import ProcessClaim
from artemis.client.checks import Check, checked_checks
from artemis.client.connection.factory import checked_ttl
from artemis.client.errors import Refused
from artemis.client.results import Reply
from artemis.errors import InvalidInput
from artemis.model import Instance

DRAIN_S = 5.0
"""How long a server keeps serving after it has unregistered, by default. The same as for ``artemis run --drain``."""
TTL_MS_MIN = 1_000
"""The shortest TTL that nodes accept by default. A lower value was most likely meant as seconds."""
POLL_S = 0.05
"""Delay between attempts to connect to the application's port."""
WARN_AFTER_S = 10.0
"""A warning is logged if the application still does not serve after this many seconds."""

Request = Callable[..., Awaitable[Reply]]
"""The ``request`` method of a client."""
Address = tuple[Any, ...] | str
"""A socket address: host and port, or the path of a Unix socket."""


class ServerOptions(NamedTuple):
    drain_s: float
    ttl_ms: int | None
    checks: tuple[Check, ...]


def server_options(drain_s: float, ttl_ms: int | None, checks: Sequence[Check]) -> ServerOptions:
    """Validate the arguments now, so that a mistake fails at startup. Raises ``InvalidInput``."""
    if isinstance(drain_s, bool) or not isinstance(drain_s, int | float) or not 0 <= drain_s < math.inf:
        raise InvalidInput("drain_s", f"must be a number of seconds, 0 or higher, not {drain_s!r}")
    if ttl_ms is not None and checked_ttl("ttl_ms", ttl_ms) < TTL_MS_MIN:
        raise InvalidInput("ttl_ms", f"must be at least {TTL_MS_MIN} milliseconds, not {ttl_ms}")
    return ServerOptions(drain_s, ttl_ms, checked_checks(checks))


async def remove_instances(request: Request, instances: Sequence[Instance], **condition: int) -> None:
    """Unregister instances that the client does not own, unless ``condition`` fails. Raises ``ArtemisError``."""
    # This route needs only the permission to register, which the application already has.
    body = {"instances": [{**instance.to_dict(), **condition} for instance in instances]}
    reply = await request("/api/registry/unregister.json", body=body)
    for failed in reply.content.get("failed_instances") or ():
        if failed["error_code"] != "condition-failed":
            raise Refused(failed["error_code"], failed.get("error_message", ""))


async def remove_if_last(request: Request, instance: Instance, claim: ProcessClaim) -> None:
    """Unregister ``instance``, unless its URL has changed or another local process holds ``claim`` to serve it.

    Raises ``ArtemisError``.
    """
    if claim.has_other_holder():
        return
    reply = await request("/api/instances", {"service": instance.service_id, "instance": instance.instance_id})
    for row in reply.content["instances"]:
        # A process takes the claim before it registers. So a new process is either seen as a holder here, or
        # registers after the read above, which makes ``expected_epoch`` fail.
        if row.get("url") == instance.url and not claim.has_other_holder():
            await remove_instances(request, [instance], expected_epoch=row["lease_epoch"])


class AcceptProbe:
    """Tells when a worker accepts connections. The port itself is open before any worker has loaded the application.

    The probe connects and half-closes the connection. A worker that accepts it reads EOF, and closes it.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._connection: socket.socket | None = None

    def was_accepted(self) -> bool:
        """Wait briefly for a worker. The connection stays queued between calls, until this returns True."""
        try:
            if self._connection is None:
                self._connection = self._connect()
            self._connection.recv(1)
            is_accepted = True
        except TimeoutError:
            return False
        except OSError:
            time.sleep(POLL_S)
            is_accepted = False
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        return is_accepted

    def _connect(self) -> socket.socket:
        address = self._address
        if isinstance(address, tuple):
            family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
            address = ({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(address[0], address[0]), *address[1:])
        else:
            family = socket.AF_UNIX
        connection = socket.socket(family)
        try:
            connection.settimeout(POLL_S)
            connection.connect(address)
            connection.shutdown(socket.SHUT_WR)
        except OSError:
            connection.close()
            raise
        return connection
