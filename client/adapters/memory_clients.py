"""Connects ``from_env()`` to the in-memory registry, for ``ARTEMIS_SERVERS=memory://``."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from artemis.client.base import ClientT


def new_memory_client(kind: type[ClientT], /, **arguments: Any) -> ClientT:
    """Create a client of the in-memory registry of this process."""
    # Imported on demand, because the module loads the whole server and needs the optional extra ``testing``.
    registry = import_module("artemis.client.adapters.process_registry").process_registry()
    client: ClientT = registry.new_client(kind, **arguments)
    return client
