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

    The server starts even if the registry is unreachable. Raises ``InvalidInput``, here or from the hook.
    """
    if not isinstance(client, ArtemisClient | None):
        raise InvalidInput("client", f"must be an ArtemisClient, not {type(client).__name__}")
    return Hook(service_id, {**fields, "port": port}, server_options(drain_s, ttl_ms, checks), client)
