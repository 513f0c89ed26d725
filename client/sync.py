"""The blocking client: the shared operations on blocking IO, with daemon threads for its background work."""

from __future__ import annotations

import atexit
import os
import time
import warnings
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial

import httpx

from artemis.client.base import BaseClient
from artemis.client.connection.options import HttpOptions
from artemis.client.connection.pool import BlockingPool
from artemis.client.coordination.blocking import Campaign, Keys, Lock, Session
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.operations import ClientOperations
from artemis.client.registration.registrations import Registration
from artemis.client.runtime import greenlets
from artemis.client.runtime.base import CLOSE_STEP_S, Environment
from artemis.client.runtime.blocking import blocking, blocking_iterator, run_sync
from artemis.client.runtime.threads import ThreadRuntime

_Operations = ClientOperations[httpx.BaseTransport, Registration, Lock, Campaign, Keys, Session]
_clients: weakref.WeakSet[ArtemisClient] = weakref.WeakSet()
_unreleased: deque[Coordinator] = deque(maxlen=100)
"""The latest closed clients that had to leave a lock to another thread. That thread may have ended by the exit."""


class ArtemisClient(BaseClient[httpx.BaseTransport, Registration, Lock, Campaign, Keys, Session]):
    """A blocking client for one cluster. Threads and greenlets may share it.

    It also works in a forked child, with its own connections; registrations, locks and campaigns stay with the parent.
    A custom ``transport`` would be shared with the parent, so create a new client in that case.

    At the end of the program it is closed if that was forgotten, with a ``ResourceWarning``.
    """

    _registration_type = Registration
    _lock_type = Lock
    _campaign_type = Campaign
    _keys_type = Keys
    _session_type = Session

    register = blocking(_Operations.register)
    register_all = blocking(_Operations.register_all)
    lookup = blocking(_Operations.lookup)
    services = blocking(_Operations.services)
    watch = blocking_iterator(_Operations.watch)
    follow = blocking(_Operations.follow)
    campaign = blocking(_Operations.campaign)
    session = blocking(_Operations.session)
    members = blocking(_Operations.members)
    pull_out = blocking(_Operations.pull_out)
    bring_back = blocking(_Operations.bring_back)
    history = blocking(_Operations.history)
    why = blocking(_Operations.why)
    request = blocking(_Operations.request)

    def _close(self) -> None:
        parts = self._parts
        run_sync(parts.close())
        # A custom transport has just been closed, and cannot send a release later.
        has_own_transport = parts.connection.can_interrupt
        if has_own_transport and parts.coordinator.resources and parts.coordinator not in _unreleased:
            _unreleased.append(parts.coordinator)

    def _close_at_exit(self) -> None:
        self._parts.runtime.is_exiting = True
        self.close()

    def close(self) -> None:
        """Release all locks, unregister all instances and close the connections, like ``AsyncArtemisClient.close``.

        In a signal handler under gevent, which cannot block, this returns at once and completes in a greenlet.
        """
        if greenlets.is_in_hub():
            greenlets.run_before_exit(self._close)
        else:
            self._close()

    @staticmethod
    def _new_runtime(
        environment: Environment, options: HttpOptions
    ) -> tuple[ThreadRuntime, Callable[[], BlockingPool]]:
        runtime = ThreadRuntime(environment)
        return runtime, partial(BlockingPool, runtime, options)

    def _open(self) -> None:
        super()._open()
        close_at_exit(self)

    @property
    def _needs_closing(self) -> bool:
        if not hasattr(self, "_parts"):  # the constructor has failed
            return False
        return not self._parts.runtime.is_closed and self._parts.runtime.pid == os.getpid()

    def __enter__(self) -> ArtemisClient:
        self._reopen_if_closed()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._needs_closing:
            warnings.warn("an ArtemisClient was not closed", ResourceWarning, stacklevel=2, source=self)
            self.close()


def close_at_exit(client: object) -> None:
    """Close ``client`` when the interpreter exits. Each ``ArtemisClient`` arranges this itself."""
    if isinstance(client, ArtemisClient):
        _clients.add(client)
    else:
        warnings.warn(f"a {type(client).__name__} cannot be closed at exit", RuntimeWarning, stacklevel=2)


@atexit.register
def _close_all() -> None:
    """Close the open clients at interpreter exit, so that their instances do not stay listed until the TTL expires."""
    deadline = time.monotonic() + CLOSE_STEP_S
    for coordinator in list(_unreleased):
        if coordinator.runtime.pid == os.getpid():
            coordinator.runtime.is_exiting = True
            for resource in coordinator.resources:
                run_sync(resource.give_up(max(0.001, deadline - time.monotonic())))
    for client in list(_clients):
        if client._needs_closing:
            warnings.warn("an ArtemisClient was not closed before the program ended", ResourceWarning, stacklevel=1)
            client._close_at_exit()
