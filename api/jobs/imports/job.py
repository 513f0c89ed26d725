"""The import job of a node: one ``Follower`` for each imported region. It implements ``Links``."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from random import Random

from artemis.api.config.addresses import Url
from artemis.api.jobs.imports.client import ExporterClient, LinkError
from artemis.api.jobs.imports.follower import BACKOFF_S_MAX, Environment, Follower, is_https
from artemis.api.jobs.imports.transport import Connector
from artemis.api.jobs.imports.wire import Resync
from artemis.api.service.regions.export import NOW
from artemis.api.service.regions.links import Endpoint, LinkFailure
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import InvalidInput, Unavailable

logger = logging.getLogger(__name__)

_TRANSIENT = ("connect", "timeout", "unavailable")
"""Failure reasons that may not recur on another node or in a later attempt."""


class ImportJob:
    """Starts and restarts the followers.

    It reads time only from the event loop and ``now_ms``, and reaches the network only through ``connect``.
    """

    def __init__(
        self,
        node: ReplicatedRegistry,
        connect: Connector,
        now_ms: Callable[[], int],
        rng: Random,
        *,
        insecure: bool = False,
    ) -> None:
        """``now_ms``: the wall clock. ``insecure``: allow ``http://`` to other machines."""
        self.followers: dict[str, Follower] = {}
        """The running followers by region. Callers must not modify the dictionary."""
        self._node = node
        self._environment = Environment(node, connect, now_ms, rng, insecure)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._has_work = asyncio.Event()
        node.on_applied(self._on_applied)

    async def run(self) -> None:
        """Start a follower for each import, until cancelled. A follower exits when its import is removed."""
        try:
            while True:
                self._has_work.clear()
                for name in self._node.registry.imports.by_name:
                    if name not in self._tasks:
                        self._start(name)
                await self._has_work.wait()
        finally:
            for task in self._tasks.values():
                task.cancel()

    async def failures(self) -> dict[str, LinkFailure]:
        return {name: failure for name, each in self.followers.items() if (failure := each.failure) is not None}

    async def verify(self, endpoint: Endpoint, timeout_ms: int) -> None:
        for url in endpoint.urls:
            if not (is_https(url) or Url(url).address.is_loopback or self._environment.insecure):
                raise InvalidInput("urls", f"{url} would send the token unencrypted; use https://, or set `insecure`")
        attempts = [asyncio.ensure_future(self._try(endpoint, url)) for url in endpoint.urls]
        errors: list[LinkError] = []
        try:
            for attempt in asyncio.as_completed(attempts, timeout=timeout_ms / 1000):
                if (error := await attempt) is None:
                    return
                errors.append(error)
        except TimeoutError:
            silent = next((url for url, each in zip(endpoint.urls, attempts, strict=True) if not each.done()), "")
            errors.append(LinkError("timeout", f"{silent}: no response within {timeout_ms} ms"))
        finally:
            for each in attempts:
                each.cancel()
        if lasting := next((error for error in errors if error.reason not in _TRANSIENT), None):
            raise InvalidInput("invitation", lasting.message)
        raise Unavailable(f"this node cannot reach {endpoint.region}: {errors[0].message}", definite=True)

    async def _try(self, endpoint: Endpoint, url: str) -> LinkError | None:
        client = ExporterClient(endpoint, self._environment.connect)
        try:
            if isinstance(await client.changes(url, NOW, 0), Resync):
                return LinkError("unavailable", f"{url}: the export is being changed")
        except LinkError as exc:
            return LinkError(exc.reason, exc.message)  # without the traceback, which refers to this task
        finally:
            await client.close()
        return None

    def _on_applied(self, _index: int) -> None:
        imports = self._node.registry.imports.by_name
        if imports and not imports.keys() <= self._tasks.keys():
            self._has_work.set()

    def _start(self, name: str) -> None:
        follower = self.followers[name] = Follower(name, self._environment)
        task = self._tasks[name] = asyncio.ensure_future(follower.run())
        task.add_done_callback(partial(self._on_end, name))

    def _on_end(self, name: str, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is None:
            self._forget(name)
        else:
            logger.error("the follower of %s has failed, and starts again", name, exc_info=task.exception())
            task.get_loop().call_later(BACKOFF_S_MAX, self._forget, name)

    def _forget(self, name: str) -> None:
        del self._tasks[name], self.followers[name]
        self._has_work.set()
