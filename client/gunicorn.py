"""Registers a Gunicorn server: Django, Flask, or any other application, with any worker class.

The master process owns the registration. Reloads and restarts of workers therefore do not interrupt it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from artemis.client import ArtemisClient, Check, InvalidInput
from artemis.client.adapters.gunicorn_master import Hook
from artemis.client.adapters.serving import DRAIN_S, server_options


def register(
    service_id: str,
    port: int | None = None,
    *,
    client: ArtemisClient | None = None,
    drain_s: float = DRAIN_S,
    ttl_ms: int | None = None,
    checks: Sequence[Check] = (),
    **fields: Any,
) -> Callable[[Any], None]:
    """Create the ``when_ready`` hook of a Gunicorn configuration file, which registers the server as one instance.

    The instance is listed once a worker accepts connections, and stays listed during reloads. On SIGTERM it is
    unregistered, and the server keeps serving for ``drain_s`` seconds. A second SIGTERM cuts this short.

    - ``port``, ``fields``: as in ``ArtemisClient.local_instance``. The address defaults to that of ``bind``.
    - ``client``: by default ``ArtemisClient.from_env()``. It is closed when the server stops.
    - ``ttl_ms``, ``checks``: as in ``ArtemisClient.register``.

    To keep a ``when_ready`` of your own, call ``register(...)(server)`` in it. Changed arguments then need a restart;
    otherwise SIGHUP applies all but ``client``.

    Some configurations behave differently:

    - Without ``ip`` or ``url``, the server refuses to start if it binds loopback and the cluster is remote, or
      ``0.0.0.0`` and the cluster is on IPv6.
    - A ``port`` on which the server does not listen is taken for a proxy's, and the instance is unlisted while that
      port is closed. If it has never been open, the adapter assumes NAT, and lists the instance with a warning.
    - Gunicorn's default ``keepalive`` of 2 s becomes 5 s, so that callers close idle connections first.
    - After SIGUSR2 and its SIGTERM, the old master serves until the new one is ready, for up to ``graceful_timeout``.
    - With ``--reload``, the server is unlisted while no worker can import the application.
    - Tornado and aiohttp workers neither wait for a drain nor refuse calls that were meant for another service. The
      ``asgi`` worker refuses such a WebSocket with 403, which is not retried.

    The server starts even if the registry is unreachable. Raises ``InvalidInput``, here or from the hook.
    """
    if not isinstance(client, ArtemisClient | None):
        raise InvalidInput("client", f"must be an ArtemisClient, not {type(client).__name__}")
    return Hook(service_id, {**fields, "port": port}, server_options(drain_s, ttl_ms, checks), client)
