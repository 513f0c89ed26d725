"""What a process of an ASGI server registers, and how it stays listed while its server replaces it.

The port stays open while a successor imports the application, and calls only wait. So a worker that is replaced must
not unregister its address.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import os
import sys
import tempfile
import time
from collections.abc import Sequence

from artemis.client import ArtemisError, AsyncArtemisClient, AsyncRegistration, Instance, Unavailable
from artemis.client.serving import POLL_S, WARN_AFTER_S, ServerOptions, remove_address, remove_instances
from artemis.client.supervisor import Supervisor
from artemis.worker_ids import WORKER_OF

if sys.platform != "win32":
    import fcntl

logger = logging.getLogger("artemis.client")

EXITED = "artemis.exited"
"""Metadata key of a worker's instance that stays listed until its successor is."""
CONNECT_S = 1.0
HANDOVER_S = 3.0
"""How long a worker that is replaced tries to mark its instance."""
CLEANUP_INTERVAL_S = 1.0


class Port:
    """The port of the application, at any of ``hosts``."""

    def __init__(self, hosts: Sequence[str], number: int) -> None:
        self.hosts = hosts
        self.number = number

    async def accepts(self) -> bool:
        for host in self.hosts:
            try:
                async with asyncio.timeout(CONNECT_S):
                    _, writer = await asyncio.open_connection(host, self.number)
            except OSError:
                continue
            writer.close()
            return True
        return False


class Listing:
    """The registration of one process, from the start of its server to its end."""

    is_shared = False

    def __init__(self, client: AsyncArtemisClient, instance: Instance, options: ServerOptions) -> None:
        self._client = client
        self._instance = instance
        self._options = options
        self.registration: AsyncRegistration | None = None

    async def join(self, *, is_supervised: bool) -> None:
        """Tell the other processes at the address that this one is about to serve."""

    async def run(self, port: Port, supervisor: Supervisor | None) -> None:
        """Register the instance as soon as ``port`` accepts connections."""
        name = self._instance.instance_id
        warn_at = time.monotonic() + WARN_AFTER_S
        while not await port.accepts():
            if time.monotonic() > warn_at:
                text = "%r is not registered yet: port %d accepts no connections at %s"
                logger.warning(text, name, port.number, port.hosts[-1])
                warn_at = math.inf
            await asyncio.sleep(POLL_S)
        if supervisor is not None:
            supervisor.note_listeners()
        try:
            self.registration = await self._client.register(
                self._instance, self._options.ttl_ms, checks=self._options.checks, shared=self.is_shared, wait=False
            )
        except ArtemisError as exc:
            logger.warning("%r cannot be registered: %s", name, exc)

    async def unregister(self) -> None:
        """Unlist the address, because the server stops. Raises ``ArtemisError``."""
        if self.registration is not None:
            await self.registration.unregister()

    async def end(self, *, is_replaced: bool) -> None:
        """Prepare for the end of this process, which then closes the client."""


class SharedListing(Listing):
    """The one instance of a server. All its workers renew it, and the last to stop unregisters it.

    uvicorn sends the same SIGTERM for a reload and for a stop. So each worker that serves holds a shared lock on a
    file, and the last one is the one that can then lock it exclusively.
    """

    is_shared = True
    _is_supervised = False
    _lock_file: int | None = None

    async def join(self, *, is_supervised: bool) -> None:
        self._is_supervised = is_supervised
        self._lock_file = self._open_lock_file()
        while not self._try_lock(is_exclusive=False):  # noqa: ASYNC110 - a predecessor is just unregistering
            await asyncio.sleep(POLL_S)

    async def unregister(self) -> None:
        if self.registration is not None:
            if self.registration.state == "closed":
                return
            await self.registration.wait(CONNECT_S)  # a first registration that is in flight must not arrive last
            await self.registration.unregister()  # for a shared one, this only stops the heartbeats
        elif not self._is_supervised:
            return  # it has never served, so a listed instance is that of the server which has the port
        try:
            self._close_lock_file()
            self._lock_file = self._open_lock_file()
            if self._try_lock(is_exclusive=True):
                await remove_address(self._client.request, self._instance)
        finally:
            self._close_lock_file()

    async def end(self, *, is_replaced: bool) -> None:
        try:
            if not is_replaced:
                await self.unregister()
        except ArtemisError as exc:
            logger.warning("stopping, although the instance could not be unregistered: %s", exc)
        finally:
            self._close_lock_file()

    def _open_lock_file(self) -> int | None:
        """Open the file of this instance. It is never deleted, because a starting worker may have opened it."""
        if sys.platform == "win32":
            return None
        digest = hashlib.sha256(repr((os.getuid(), self._instance.key)).encode()).hexdigest()
        try:
            path = os.path.join(tempfile.gettempdir(), f"artemis-{digest[:16]}.lock")
            return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        except OSError as exc:
            self._warn_of_missing_lock(exc)
            return None

    def _try_lock(self, *, is_exclusive: bool) -> bool:
        """Return False if another worker is in the way. Without file locks, each worker counts as the only one."""
        if self._lock_file is not None:
            try:
                # Unlike flock, this kind of lock is not inherited by the application's child processes.
                fcntl.lockf(self._lock_file, (fcntl.LOCK_EX if is_exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                return False
            except OSError as exc:
                self._warn_of_missing_lock(exc)
        return True

    def _warn_of_missing_lock(self, error: OSError) -> None:
        if self._is_supervised:
            name = self._instance.instance_id
            logger.warning("without a lock on a temporary file, a reload unlists %r briefly: %s", name, error)

    def _close_lock_file(self) -> None:
        if self._lock_file is not None:
            os.close(self._lock_file)
            self._lock_file = None


class WorkerListing(Listing):
    """The instance of one worker, with its process id in the instance id.

    A worker that is replaced leaves its instance listed, marked as exited. Marked instances are removed as soon as
    another worker at their address is listed, and otherwise expire. Each worker writes first and then looks for the
    others, so of a leaving and a starting one, at least one sees both.
    """

    _may_have_predecessors = False

    async def run(self, port: Port, supervisor: Supervisor | None) -> None:
        """Register the instance as soon as ``port`` accepts connections, and remove those of its predecessors."""
        self._may_have_predecessors = supervisor is not None
        await super().run(port, supervisor)
        if supervisor is None or self.registration is None or not await self.registration.wait():
            return
        # With checks, this worker is listed only when they pass. After one TTL, its predecessors have expired.
        deadline = time.monotonic() + self.registration.ttl_ms / 1000
        while not await self._remove_exited_workers() and time.monotonic() < deadline:  # noqa: ASYNC110 - remote state
            await asyncio.sleep(CLEANUP_INTERVAL_S)

    async def unregister(self) -> None:
        """Remove this worker's instance and those of its predecessors, because the server stops."""
        await super().unregister()
        if self.registration is not None and self._may_have_predecessors:
            await self._remove_exited_workers(is_stop=True)

    async def end(self, *, is_replaced: bool) -> None:
        """Leave the instance of a replaced worker listed, unless another worker at its address is."""
        if not is_replaced or self.registration is None or self.registration.state != "active":
            return
        marked = self._instance.replace(metadata={**(self._instance.metadata or {}), EXITED: "true"})
        try:
            async with asyncio.timeout(HANDOVER_S):
                # A shared registration takes the place of the former one, and is never unregistered.
                await self._client.register(marked, self._options.ttl_ms, checks=self._options.checks, shared=True)
                await self._remove_exited_workers()
        except (ArtemisError, TimeoutError) as exc:
            logger.warning("%r may be unlisted until its successor starts: %r", self._instance.instance_id, exc)

    async def _remove_exited_workers(self, *, is_stop: bool = False) -> bool:
        """Unregister the marked instances at this address, unless callers need them. Return False to try again."""
        own = self._instance
        # Unlike a lookup, this listing has the instances that are pulled out or fail their checks.
        query = {"service": own.service_id, "metadata": f"{WORKER_OF}={(own.metadata or {})[WORKER_OF]}"}
        try:
            listed = (await self._client.request("/api/instances", query)).content["instances"]
            workers = [each for each in listed if each.get("url") == own.url]
            exited = [each for each in workers if EXITED in each["metadata"]]
            if not exited:
                return True
            serving = [each for each in workers if each["in_traffic"]]
            if serving and all(each in exited for each in serving) and not is_stop:
                return False
            instances = [own.replace(instance_id=each["instance_id"]) for each in exited]
            await remove_instances(self._client.request, instances)
        except Unavailable:
            return False
        except ArtemisError as exc:
            logger.warning("the instances of exited workers stay listed until they expire: %s", exc)
        return True
