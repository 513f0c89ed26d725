"""What a process of an ASGI server registers, and how it stays listed while its server replaces it.

While a server replaces a worker, its port stays open: requests queue until the new worker has imported the application.
The address is still usable, so the exiting worker must not unregister it.
"""

from __future__ import annotations

import asyncio
import logging
import time

from artemis.catalog.worker_ids import WORKER_OF
from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.serving import ServerOptions, remove_if_last, remove_instances
from artemis.client.adapters.supervisor import Supervisor
from artemis.client.aio import AsyncArtemisClient
from artemis.client.registration.registrations import AsyncRegistration, bind_to_address
from artemis.errors import ArtemisError, Unavailable
from artemis.model import Instance

logger = logging.getLogger("artemis.client")

EXITED = "artemis.exited"
"""Metadata key that marks the instance of an exited worker, which stays listed until a successor has registered."""
REGISTRATION_WAIT_S = 1.0
"""How long a process waits for a first registration that is in flight."""
HANDOVER_S = 3.0
"""How long a worker that is replaced tries to mark its instance as ``EXITED``."""
CLEANUP_INTERVAL_S = 1.0


class Listing:
    """The registration of one process, from the start of its server to its end."""

    is_shared = False

    def __init__(self, client: AsyncArtemisClient, instance: Instance, options: ServerOptions) -> None:
        self._client = client
        self._options = options
        self.instance = instance
        self.registration: AsyncRegistration | None = None
        self.is_listed = False
        """True from ``register`` until an attempt to unregister has run to its end."""

    async def register(self, supervisor: Supervisor | None) -> None:
        """List the address. If the registry is unreachable, the client keeps trying in the background."""
        try:
            self.registration = await self._client.register(
                self.instance, self._options.ttl_ms, checks=self._options.checks, shared=self.is_shared, wait=False
            )
        except ArtemisError as exc:
            logger.warning("%r cannot be registered: %s", self.instance.instance_id, exc)
            return
        bind_to_address(self.registration)
        self.is_listed = True
        if supervisor is not None:
            await self.registration.wait(REGISTRATION_WAIT_S)
            supervisor.note_started()

    async def unregister(self) -> bool:
        """Unlist the address, unless another process serves it. Return False if the registry has not confirmed that."""
        is_confirmed = True
        try:
            await self._remove()
        except ArtemisError as exc:
            logger.warning("%r could not be unregistered, and will expire: %s", self.instance.instance_id, exc)
            is_confirmed = False
        self.is_listed = False
        return is_confirmed

    async def _remove(self) -> None:
        if self.registration is not None:
            await self.registration.unregister()

    async def hand_over(self) -> None:
        """Leave the address listed for the successor of this worker, which is about to close the client."""


class SharedListing(Listing):
    """The one instance of a server. All its workers renew it, and the last to stop unregisters it."""

    is_shared = True

    def __init__(self, client: AsyncArtemisClient, instance: Instance, options: ServerOptions) -> None:
        super().__init__(client, instance, options)
        self._claim = ProcessClaim.to_serve(instance)

    async def register(self, supervisor: Supervisor | None) -> None:
        self._claim.hold()
        await super().register(supervisor)

    async def _remove(self) -> None:
        try:
            if self.registration is not None:
                await self.registration.wait(REGISTRATION_WAIT_S)  # or it could be applied after the removal
                await self.registration.unregister()  # for a shared registration, this only stops the heartbeats
        finally:
            self._claim.release()
        await remove_if_last(self._client.request, self.instance, self._claim)

    async def hand_over(self) -> None:
        self._claim.release()


class WorkerListing(Listing):
    """The instance of one worker, with its process id in the instance id.

    A worker that is replaced leaves its instance listed, marked as exited. Marked instances are removed as soon as
    another worker at their address is listed, and otherwise expire. Each worker writes its own instance before it
    reads the others. So if one worker exits while another starts, at least one of the two sees both writes.
    """

    _may_have_predecessors = False

    async def register(self, supervisor: Supervisor | None) -> None:
        """Register the instance, and remove those of its predecessors."""
        self._may_have_predecessors = supervisor is not None
        await super().register(supervisor)
        if supervisor is None or self.registration is None or not await self.registration.wait():
            return
        # With checks, this worker is listed only when they pass. After one TTL, its predecessors have expired.
        deadline = time.monotonic() + self.registration.ttl_ms / 1000
        while not await self._remove_exited_workers() and time.monotonic() < deadline:  # noqa: ASYNC110 - remote state
            await asyncio.sleep(CLEANUP_INTERVAL_S)

    async def _remove(self) -> None:
        """Remove this worker's instance and those of its predecessors, because the server stops."""
        await super()._remove()
        if self.registration is not None and self._may_have_predecessors:
            await self._remove_exited_workers(is_stop=True)

    async def hand_over(self) -> None:
        """Leave the instance of a replaced worker listed, unless another worker is listed at the same address."""
        if self.registration is None or self.registration.state != "active":
            return
        marked = self.instance.replace(metadata={**(self.instance.metadata or {}), EXITED: "true"})
        try:
            async with asyncio.timeout(HANDOVER_S):
                # Replace the registration with a shared one, which closing the client does not unregister.
                await self._client.register(marked, self._options.ttl_ms, checks=self._options.checks, shared=True)
                await self._remove_exited_workers()
        except (ArtemisError, TimeoutError) as exc:
            logger.warning("%r may be unlisted until its successor starts: %r", self.instance.instance_id, exc)

    async def _remove_exited_workers(self, *, is_stop: bool = False) -> bool:
        """Unregister the instances at this address that are marked ``EXITED``. Return False if a retry is needed.

        They are kept while they are the only instances in traffic at this address, because removing them would unlist
        it. With ``is_stop``, the server is stopping, and they are removed regardless.
        """
        own = self.instance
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
