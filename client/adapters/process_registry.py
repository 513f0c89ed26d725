"""The in-memory registry that ``from_env()`` uses with ``ARTEMIS_SERVERS=memory://``. There is one per process.

Applications create their clients and views at import, so those outlive each test. The registry therefore stays the
same object when it is emptied. It also updates the views of its clients before a write returns, so that a test need
not wait for their watches.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
import threading
import weakref
from functools import cache
from typing import Any

from artemis.client.base import AnyClient, end_leases, reload_views
from artemis.client.testing import ClientT, MemoryRegistry


class ProcessRegistry(MemoryRegistry):
    """A ``MemoryRegistry`` that keeps the views of its clients current."""

    _url = "http://127.0.0.1"
    """A dummy URL. It has an IP address, because a host name would make ``local_instance`` query DNS."""

    def __init__(self) -> None:
        super().__init__()
        self._clients: weakref.WeakSet[AnyClient] = weakref.WeakSet()
        self._lock = threading.RLock()
        self._published_revision = self.revision

    def new_client(self, kind: type[ClientT], **options: Any) -> ClientT:
        if options.get("cache_dir") is not None:
            # The application's files describe its real cluster, and must be neither read nor replaced.
            options["cache_dir"] = tempfile.mkdtemp(prefix="artemis-cache-")
            atexit.register(shutil.rmtree, options["cache_dir"], ignore_errors=True)
        options.pop("transport", None)
        client = super().new_client(kind, **options)
        with self._lock:
            self._clients.add(client)
        return client

    def reset(self) -> None:
        with self._lock:
            for client in self._clients:
                end_leases(client)  # or its heartbeats would register its instances again in a later test
        super().reset()

    def in_this_process(self) -> MemoryRegistry:
        return process_registry()

    def after_operation(self) -> None:
        with self._lock:
            if not self.available or self.revision == self._published_revision:
                return
            self._published_revision = self.revision  # first, because the reads below re-enter this method
            clients = list(self._clients)
            with self.client() as reader:
                for client in clients:
                    reload_views(client, reader)


def process_registry() -> ProcessRegistry:
    """Return the registry of this process. A forked child begins with an empty one."""
    return _registry_of(os.getpid())


@cache
def _registry_of(pid: int) -> ProcessRegistry:
    return ProcessRegistry()
