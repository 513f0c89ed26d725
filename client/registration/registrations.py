"""The handles that ``register`` returns."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from artemis.client.checks import ReportedVerdict
from artemis.client.registration.keepalive import LeaseKeeper
from artemis.client.registration.leases import Lease, LeaseState
from artemis.client.results import InstanceVersion
from artemis.client.runtime.blocking import run_sync
from artemis.client.runtime.clock import to_monotonic
from artemis.model import Instance

Callback = Callable[[Any], object] | None


class RegistrationView:
    """A registration that the client keeps alive until it is unregistered or the client is closed."""

    def __init__(self, lease: Lease, keeper: LeaseKeeper, on_lost: Callback, on_back: Callback) -> None:
        self._lease = lease
        self._keeper = keeper
        lease.on_lost = None if on_lost is None else partial(on_lost, self)
        lease.on_reregistered = None if on_back is None else partial(on_back, self)

    @property
    def instance(self) -> Instance:
        """The instance that this registration keeps in the registry."""
        return self._lease.instance

    @property
    def ttl_ms(self) -> int:
        """TTL of the lease in milliseconds; 0 for a permanent instance."""
        return self._lease.ttl_ms

    @property
    def state(self) -> LeaseState:
        """``registering`` (only after ``wait=False``), ``active``, ``lost`` or ``closed``.

        A registration is lost if the registry no longer has it, or if no renewal was acknowledged for a whole TTL. The
        client tries to recover it, unless it was conditional or a process at another address has replaced it.
        """
        # Computed here, because no heartbeat loop updates the state after a fork or the end of an event loop.
        return "lost" if self._lease.lost_at <= self._keeper.clock() else self._lease.state

    @property
    def version(self) -> InstanceVersion | None:
        """Revision and lease epoch of the registration being renewed; None from the Java and Rust servers."""
        return self._lease.version

    @property
    def last_renewed(self) -> float:
        """Start of the last acknowledged renewal, in seconds of ``time.monotonic()``. The registry keeps the instance
        for at least one TTL from then."""
        return to_monotonic(self._lease.last_renewed, self._keeper.clock)

    @property
    def last_error(self) -> str | None:
        """Reason why the latest heartbeat failed; None if it succeeded."""
        return self._lease.last_error

    def __repr__(self) -> str:
        instance = self._lease.instance
        # IDs are escaped, because they may contain anything and this goes to logs.
        return f"<{type(self).__name__} {instance.service_id!r}/{instance.instance_id!r} {self.state}>"


class AsyncRegistration(RegistrationView):
    """A registration of an ``AsyncArtemisClient``."""

    async def unregister(self) -> None:
        """Stop the heartbeats and unregister the instance. A second call does nothing.

        Raises ``Unavailable`` if no node confirms it. The heartbeats stop all the same, so the instance expires with
        its TTL. For a permanent instance, call it again.
        """
        await self._keeper.unregister(self._lease)

    async def report(self, verdict: ReportedVerdict = "passing", note: str = "", *, name: str | None = None) -> None:
        """Set the verdict of the TTL check ``name``, or of all TTL checks of the instance, and restart its TTL.

        ``note`` has at most 256 bytes, and is stored only with a new verdict. Raises ``InvalidInput``, ``Unavailable``,
        or ``Refused`` if the registry has no such check.
        """
        await self._keeper.report(self._lease, verdict, note, name)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the instance is registered, after ``register(..., wait=False)``.

        Returns False if that took more than ``timeout_s`` seconds, or if the registration has ended. ``last_error``
        gives the reason.
        """
        return await self._keeper.wait_registered(self._lease, timeout_s)


class Registration(RegistrationView):
    """A registration of an ``ArtemisClient``."""

    # The rest of this class is generated from AsyncRegistration by `make fix`. Do not edit it.

    def unregister(self) -> None:
        """Stop the heartbeats and unregister the instance. A second call does nothing.

        Raises ``Unavailable`` if no node confirms it. The heartbeats stop all the same, so the instance expires with
        its TTL. For a permanent instance, call it again.
        """
        return run_sync(AsyncRegistration.unregister(cast(AsyncRegistration, self)))

    def report(self, verdict: ReportedVerdict = "passing", note: str = "", *, name: str | None = None) -> None:
        """Set the verdict of the TTL check ``name``, or of all TTL checks of the instance, and restart its TTL.

        ``note`` has at most 256 bytes, and is stored only with a new verdict. Raises ``InvalidInput``, ``Unavailable``,
        or ``Refused`` if the registry has no such check.
        """
        return run_sync(AsyncRegistration.report(cast(AsyncRegistration, self), verdict, note, name=name))

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the instance is registered, after ``register(..., wait=False)``.

        Returns False if that took more than ``timeout_s`` seconds, or if the registration has ended. ``last_error``
        gives the reason.
        """
        return run_sync(AsyncRegistration.wait(cast(AsyncRegistration, self), timeout_s))


def bind_to_address(registration: RegistrationView) -> None:
    """Make ``registration`` that of a server, which should be listed at its own address for as long as it serves.

    It never renews an instance with its id at another address, even if it is shared. Nor does it replace that instance
    in turn, or the two would keep evicting each other. It waits until that one is gone, and registers again.
    """
    registration._lease.is_bound_to_address = True


def note_crash(registration: RegistrationView, crash: str) -> None:
    """Make the client of ``registration`` report an exit status or a signal's name when it unregisters instances."""
    registration._keeper.note_crash(crash)
