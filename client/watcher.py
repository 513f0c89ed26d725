"""The background watch loop that keeps the cache of followed services up to date.

A loop that is blocked in a long poll cannot add a newly followed service to it. A new loop then takes over, and the old
one exits when its poll returns.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable
from functools import partial

from artemis.client.base import HttpT, RegistrationT, TransportT, raised_by_signal_handler
from artemis.client.errors import ClientClosed
from artemis.client.keepalive import LeaseKeeper
from artemis.client.service_cache import FIRST_WAIT_S, CachedService, CacheRequest
from artemis.client.views import ServiceView
from artemis.errors import ArtemisError

logger = logging.getLogger("artemis.client")


class ServiceWatcher(LeaseKeeper[HttpT, TransportT, RegistrationT]):
    """The client layer behind ``follow``."""

    _watcher_token: object = None
    """Identifies the current watch loop. A loop with another token has been superseded."""

    @abstractmethod
    def _watcher_is_running(self) -> bool:
        """Whether the current watch loop is alive in this process and, with asyncio, in an open event loop."""

    @abstractmethod
    def _start_watcher(self, token: object) -> None:
        """Run ``_keep_tables(feed)`` in the background."""

    @abstractmethod
    async def _run_file_io(self, work: Callable[[], None]) -> None:
        """Run ``work`` without blocking the event loop."""

    async def _follow(self, service_id: str, any_status: bool) -> ServiceView:
        self._check_usable()
        with self._lock:
            cached = self._services.get_or_add(service_id)
        is_new = not cached.is_initialized
        while not cached.is_initialized:
            await self._initialize(cached)
        self._ensure_watcher(restart=is_new)
        return ServiceView(cached, self._services, any_status=any_status, clock=self._clock, keep=self._ensure_watcher)

    async def _initialize(self, cached: CachedService) -> None:
        """Read a newly followed service, or wait for the caller that is already reading it: a thousand concurrent
        requests should cause one read."""
        first_read = cached.first_read
        if first_read is not None:
            await self._wait(first_read, self._core.policy.budget_s)
            if cached.first_read is first_read:
                cached.first_read = None  # the first reader was interrupted
            return
        cached.first_read = first_read = self._event_type()
        try:
            if self._disk_cache is not None:
                await self._run_file_io(partial(self._disk_cache.load, cached, self._clock()))
            if self._services.last_error is None:
                await self._refresh(self._services.read_request([cached]))
            if cached.revision is None:
                await self._refresh(self._services.read_request([cached], "stale"))
            cached.is_initialized = True
        finally:
            cached.first_read = None
            first_read.set()

    def _ensure_watcher(self, *, restart: bool = False) -> None:
        """Start the watch loop unless it is running. With ``restart``, also replace a loop whose pending poll would
        delay a new service's changes."""
        self._check_usable()
        if self._watcher_is_running() and not restart:
            return
        with self._lock:
            now = self._clock()
            if self._watcher_is_running():
                if self._services.poll_deadline <= now + FIRST_WAIT_S:
                    return
            elif self._watcher_token is not None:
                self._services.invalidate_all(now)  # a fork or the end of an event loop ended the previous one
            self._services.reset_poll_wait(now)
            self._watcher_token = token = object()
            try:
                self._start_watcher(token)
            except RuntimeError as exc:  # no thread can be started now
                logger.warning("followed services are not updated, until the next use tries again: %s", exc)

    async def _run_watcher(self, token: object) -> None:
        while not self._stopping.is_set():
            with self._lock:
                if self._watcher_token is not token:
                    return
                now = self._clock()
                delay_s = self._services.delay_s(now)
                request = None if delay_s else self._services.next_request(now)
            if request is None:
                await self._wait(self._event_type(), delay_s)
            else:
                await self._refresh(request, token)

    async def _refresh(self, request: CacheRequest, token: object = None) -> None:
        """Send ``request`` and update the cache, unless the loop with ``token`` has been superseded meanwhile."""
        try:
            result = await self._read(request.call, self._stopping)
        except ClientClosed:
            return
        except Exception as exc:  # a custom transport may raise anything, and views must not stop updating
            if token is None and raised_by_signal_handler(exc):
                raise
            if not isinstance(exc, ArtemisError):
                logger.exception("unexpected error in the watch of followed services; the watch continues")
            with self._lock:
                if not self._stopping.is_set() and token in (None, self._watcher_token):
                    self._services.on_error(request, exc, self._clock())
            return
        with self._lock:
            if token in (None, self._watcher_token):
                self._services.on_response(request, result, self._clock())
        if self._disk_cache is not None and self._services.last_error is None:
            await self._run_file_io(partial(self._disk_cache.save, tuple(request.services)))
