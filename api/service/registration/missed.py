"""Records the heartbeats and registrations that this process has received but failed to commit.

Overload detection (``load/verdict.py``) uses these records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from artemis.api.load.limits import ResourceLimits
from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.machines import origin_of
from artemis.errors import ArtemisError, Unavailable
from artemis.leases.evidence import Renewal
from artemis.model import InstanceKey

TIMEOUT_MS_MIN = 200
"""Failures of requests with a shorter timeout are not recorded, because they can happen on a healthy node."""


class MissedRenewals:
    """Where every protocol's failed renewals are recorded."""

    def __init__(self, node: ReplicatedRegistry, resources: ResourceLimits) -> None:
        self._node = node
        self._resources = resources

    def recording(self, call: CallContext, renewals: Callable[[], Iterable[Renewal]]) -> _Attempt:
        """A context manager that records ``renewals`` if its body raises ``Unavailable``.

        ``renewals`` is called only then. It may raise ``ArtemisError`` for a request that would have been refused.
        """
        return _Attempt(self, call, renewals)

    def of_registration(self, keys: Iterable[InstanceKey]) -> list[Renewal]:
        """What a registration renews: the leases and TTL checks of those instances that exist."""
        return [Renewal(key, checks=True) for key in keys if self._node.registry.find(key) is not None]

    def record(self, call: CallContext, renewals: Iterable[Renewal], waited_s: float) -> None:
        """Record an authorized request that has failed. ``waited_s``: its age when this node began to serve it."""
        timeout_ms = call.deadline.timeout_ms
        if timeout_ms < TIMEOUT_MS_MIN:
            return
        # A request waits in up to three queues, and ``waited_s`` measures only the first wait. If three such waits
        # would use up the timeout, attribute the failure to queueing delay.
        pressure = self._resources.pressure
        failures = pressure.delayed if 3 * waited_s * 1000 >= timeout_ms else pressure.failed
        origin = origin_of(call.address)
        for renewal in renewals:
            exists = any(renewal.subjects(self._node.registry))
            failures.add(renewal, origin if exists else None)


class _Attempt:
    """The context manager of ``recording``.

    A class, because ``contextlib.contextmanager`` costs three times as much.
    """

    def __init__(self, missed: MissedRenewals, call: CallContext, renewals: Callable[[], Iterable[Renewal]]) -> None:
        self._missed = missed
        self._call = call
        self._renewals = renewals

    def __enter__(self) -> None:
        elapsed = self._call.deadline.elapsed
        self._waited_s = 0.0 if elapsed is None else elapsed()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, Unavailable):
            with suppress(ArtemisError):
                self._missed.record(self._call, self._renewals(), self._waited_s)
