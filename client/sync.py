"""The blocking client: the shared operations on blocking IO, with daemon threads for its background work."""

from __future__ import annotations

import atexit
import os
import time
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import cast

import httpx

from artemis.client.base import BaseClient
from artemis.client.checks import Check
from artemis.client.connection.cursor import WAIT_S
from artemis.client.connection.options import HttpOptions
from artemis.client.connection.pool import BlockingPool
from artemis.client.coordination.blocking import Campaign, Keys, Lock, Session
from artemis.client.coordination.campaigns import Callback
from artemis.client.coordination.coordinator import Coordinator, release_budget_s
from artemis.client.coordination.keeper import DEFAULT_TTL_MS
from artemis.client.discovery.views import ServiceView
from artemis.client.operations import ClientOperations
from artemis.client.registration.registrations import Registration, RegistrationView
from artemis.client.results import Consistency, Reply, Service, Services, WatchEvent
from artemis.client.runtime import greenlets
from artemis.client.runtime.base import Environment
from artemis.client.runtime.blocking import iterate_sync, run_sync
from artemis.client.runtime.threads import ThreadRuntime
from artemis.client.traffic import Effect, History, Reason, Target
from artemis.model import Instance, Member
from artemis.traffic.weights import CANARY

_Operations = ClientOperations[httpx.BaseTransport, Registration, Lock, Campaign, Keys, Session]
_clients: weakref.WeakSet[ArtemisClient] = weakref.WeakSet()
_unreleased: deque[Coordinator] = deque(maxlen=100)
"""The coordinators of recently closed clients that left a lock unreleased because another thread held it.

The exit handler releases the lock if that thread has ended by then.
"""


class ArtemisClient(BaseClient[httpx.BaseTransport, Registration, Lock, Campaign, Keys, Session]):
    """A blocking client for one cluster. Threads and greenlets may share it.

    It also works in a forked child, with its own connections; registrations, locks and campaigns stay with the parent.
    A custom ``transport`` would be shared with the parent, so create a new client in that case.

    A client that is still open at program exit is closed, with a ``ResourceWarning``.
    """

    _registration_type = Registration
    _lock_type = Lock
    _campaign_type = Campaign
    _keys_type = Keys
    _session_type = Session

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
        _clients.add(self)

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

    # The rest of this class is generated from ClientOperations by `make fix`. Do not edit it.

    def register(
        self,
        instance: Instance,
        ttl_ms: int | None = None,
        *,
        checks: Iterable[Check] = (),
        permanent: bool = False,
        expected_revision: int | None = None,
        expected_epoch: int | None = None,
        shared: bool = False,
        wait: bool = True,
        on_lease_lost: Callable[[Registration], object] | None = None,
        on_reregistered: Callable[[Registration], object] | None = None,
    ) -> Registration:
        """Register ``instance`` and keep its lease alive. Returns once a quorum has stored it.

        - ``ttl_ms``: TTL of the lease in milliseconds; None for the client's default.
        - ``checks``: health checks. The instance is listed only while all of them pass.
        - ``permanent``: register without a lease. The client neither renews the instance nor unregisters it when it
          closes. Without a check, this requires the ``operate`` permission.
        - ``expected_revision``, ``expected_epoch``: register only if the current registration has these values; 0 means
          that there is none. If a conditional registration expires, it is not registered again.
        - ``shared``: renew whichever registration of this instance exists, at any address, and never unregister it.
          Worker processes that register the same address do not need this option.
        - ``wait``: False returns immediately, even during an outage. The client retries until it succeeds;
          ``registration.wait()`` waits for that.
        - ``on_lease_lost``: called when the registry no longer has this registration. If a process at another address
          has replaced it, ``last_error`` says so, and the client does not register again.
        - ``on_reregistered``: called when a lost lease is recovered.

        Callbacks run on the heartbeat thread or in the event loop, so keep them short. They may be ``async def``.

        Raises ``InvalidInput``, ``ConditionFailed``, ``Refused`` or ``Unavailable``. After an ``Unavailable`` that is
        not definite, the instance may still appear. It then expires with its TTL, unless it is permanent.
        """
        return run_sync(
            ClientOperations.register(
                cast(_Operations, self),
                instance,
                ttl_ms,
                checks=checks,
                permanent=permanent,
                expected_revision=expected_revision,
                expected_epoch=expected_epoch,
                shared=shared,
                wait=wait,
                on_lease_lost=on_lease_lost,
                on_reregistered=on_reregistered,
            )
        )

    def register_all(
        self,
        instances: Iterable[Instance],
        ttl_ms: int | None = None,
        *,
        checks: Sequence[Check] = (),
        shared: bool = False,
        wait: bool = True,
        on_lease_lost: Callable[[Registration], object] | None = None,
        on_reregistered: Callable[[Registration], object] | None = None,
    ) -> list[Registration]:
        """Register many instances, up to 500 in one request. Options and errors are as in ``register``.

        If one is refused, its error is raised, and those that were already registered are unregistered.
        """
        return run_sync(
            ClientOperations.register_all(
                cast(_Operations, self),
                instances,
                ttl_ms,
                checks=checks,
                shared=shared,
                wait=wait,
                on_lease_lost=on_lease_lost,
                on_reregistered=on_reregistered,
            )
        )

    def lookup(
        self,
        service_id: str,
        consistency: Consistency = "linearizable",
        max_stale_ms: int | None = None,
        *,
        versions: bool = False,
        rule: str | None = CANARY,
    ) -> Service:
        """Look up the instances of a service. A service without registrations has none.

        ``consistency`` determines what the response contains:

        - ``linearizable``: every write acknowledged before the call.
        - ``session``: everything that this client has read or written.
        - ``stale``: the node's own state, at most ``max_stale_ms`` milliseconds old if that is given.

        Serving instances with a traffic share of 0, by the route rule ``rule`` or by their own weight, are left out.
        ``rule=None`` lists them too, as a ``watch`` that continues from the result needs. ``versions=True`` fills in
        ``Service.versions``. Raises ``InvalidInput``, ``Refused`` or ``Unavailable``.
        """
        return run_sync(
            ClientOperations.lookup(
                cast(_Operations, self), service_id, consistency, max_stale_ms, versions=versions, rule=rule
            )
        )

    def services(self, consistency: Consistency = "linearizable", max_stale_ms: int | None = None) -> Services:
        """Look up all services that have instances. Consistency and errors are as in ``lookup``."""
        return run_sync(ClientOperations.services(cast(_Operations, self), consistency, max_stale_ms))

    def watch(
        self,
        services: str | Sequence[str] | None = None,
        *,
        since: int | None = None,
        wait_s: float = WAIT_S,
        reloads: bool = False,
    ) -> Iterator[WatchEvent]:
        """Yield every change of ``services`` once and in order, until the client is closed. None means all services.

        The watch continues after revision ``since``. Without it, the first event is a ``WatchState``. A new
        ``WatchState`` also follows if the nodes no longer keep the missed changes, or the cluster was rebuilt. With
        ``reloads``, a change of type ``reload`` reports that the route rules of a service have changed; its
        ``instance`` is a placeholder that names the service.

        There is an event at least every ``wait_s`` seconds. While no node responds, a ``WatchInterrupted`` comes at
        least every ``policy.budget_s`` plus twice ``wait_s``. Raises ``InvalidInput`` or ``Refused``.
        """
        return iterate_sync(
            ClientOperations.watch(cast(_Operations, self), services, since=since, wait_s=wait_s, reloads=reloads)
        )

    def follow(self, service_id: str, *, any_status: bool = False, rule: str | None = CANARY) -> ServiceView:
        """Cache the instances of a service and keep them up to date until the client is closed.

        Followed services share their watch. Returns when a node has responded or, during an outage, within
        ``policy.budget_s`` with what is cached. ``any_status`` includes instances whose status is not ``up``.

        The view's ``instances`` leave out those with a traffic share of 0, by the route rule ``rule`` or by their own
        weight. ``rule=None`` lists them too. That does not affect ``pick``, which has its own ``rule``.

        Unlike ``lookup``, a view does not show which instances are held. The watch leaves a silent node after 10 s plus
        ``policy.read_timeout_s``. If its URL gets too long for a node or proxy, it is divided among up to 64
        connections, and services that still do not fit are read every 10 s.

        Raises ``InvalidInput``.
        """
        return run_sync(ClientOperations.follow(cast(_Operations, self), service_id, any_status=any_status, rule=rule))

    def campaign(
        self,
        registration: RegistrationView,
        *,
        on_elected: Callback = None,
        on_deposed: Callback = None,
        ttl_ms: int = DEFAULT_TTL_MS,
        standby: bool = False,
    ) -> Campaign:
        """Let a registered instance compete to be the primary of its service, until it resigns or is unregistered.

        - ``on_elected``, ``on_deposed``: called at the start and end of each term, with the campaign if they take an
          argument. They may be ``async def``. The lock is released after both have returned. When the term ends, the
          asyncio client cancels a running ``on_elected``. If it still runs up to a second later, either client calls
          ``on_deposed`` concurrently, and again once ``on_elected`` has returned.
        - ``ttl_ms``: how long the service is without a primary after this one has died.
        - ``standby``: compete although the instance does not serve yet, for a program that starts when elected.

        Returns at once, also during an outage. Raises ``InvalidInput``.
        """
        return run_sync(
            ClientOperations.campaign(
                cast(_Operations, self),
                registration,
                on_elected=on_elected,
                on_deposed=on_deposed,
                ttl_ms=ttl_ms,
                standby=standby,
            )
        )

    def session(self, name: str | None = None, *, ttl_ms: int = DEFAULT_TTL_MS) -> Session:
        """Open a session, to write keys that are deleted when this process ends. The default name is ``host:pid``.

        Raises ``InvalidInput``, ``Refused`` or ``Unavailable``.
        """
        return run_sync(ClientOperations.session(cast(_Operations, self), name, ttl_ms=ttl_ms))

    def pull_out(
        self,
        target: Target,
        *,
        by: str,
        reason: str,
        until: datetime | None = None,
        dry_run: bool = False,
        min_available: int | None = None,
        wait_s: float = 0,
        strict: bool = True,
    ) -> Effect:
        """Take instances out of traffic: one ``Instance``, or those of a ``Machine``, ``Zone`` or ``Group``.

        They keep their leases and stay out, even if they register again, until ``bring_back`` or the time ``until``.
        ``dry_run`` only reports the effect. Raises ``InvalidInput``, ``Refused`` or ``Unavailable``.

        A target that matches nothing raises ``InvalidInput``, and so does an instance that ``artemis bridge`` has
        copied from another registry. ``strict=False`` drains the former in advance, and of the latter only the copy.

        With ``min_available``, the pull-out applies only if each service that loses an instance keeps that many
        available ones. It waits up to ``wait_s`` seconds for that, and then raises ``BelowMinimum``.
        """
        return run_sync(
            ClientOperations.pull_out(
                cast(_Operations, self),
                target,
                by=by,
                reason=reason,
                until=until,
                dry_run=dry_run,
                min_available=min_available,
                wait_s=wait_s,
                strict=strict,
            )
        )

    def bring_back(
        self, target: Target, *, by: str, reason: str, dry_run: bool = False, strict: bool = True, all: bool = False
    ) -> Effect:
        """End the pull-out of ``target`` that has the same ``by``. With ``all``, also end those of other authors.

        Raises ``InvalidInput`` if that ends nothing, and other authors keep the target out. Instances that another
        pull-out also covers stay out, with a warning. Other options and errors are as in ``pull_out``.
        """
        return run_sync(
            ClientOperations.bring_back(
                cast(_Operations, self), target, by=by, reason=reason, dry_run=dry_run, strict=strict, all=all
            )
        )

    def history(
        self,
        service_id: str | None = None,
        instance_id: str | None = None,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        actor: str | None = None,
        before: str | None = None,
        limit: int = 100,
    ) -> History:
        """Return the newest ``limit`` events of one instance, one service, or all services.

        ``actor`` is the name of a token or the subject of a JWT, and ``before`` is the previous page's ``older``
        cursor.

        Raises ``InvalidInput`` or ``Unavailable``.
        """
        return run_sync(
            ClientOperations.history(
                cast(_Operations, self),
                service_id,
                instance_id,
                since=since,
                until=until,
                actor=actor,
                before=before,
                limit=limit,
            )
        )

    def why(
        self, service_id: str | None = None, instance_id: str | None = None, *, ip: str | None = None
    ) -> tuple[Reason, ...]:
        """Explain why an instance is missing from lookups. Identify it by its IDs or by the ``ip`` of its machine.

        With only ``service_id``, explain each instance of the service that is not available. If there are over 100
        reasons, the first 100 are followed by one with the code ``more``.

        Raises ``InvalidInput`` or ``Unavailable``.
        """
        return run_sync(ClientOperations.why(cast(_Operations, self), service_id, instance_id, ip=ip))

    def members(self) -> tuple[Member, ...]:
        """List the nodes that can serve requests now. Raises ``Unavailable``."""
        return run_sync(ClientOperations.members(cast(_Operations, self)))

    def request(
        self,
        path: str,
        query: Mapping[str, str | int | Sequence[str] | None] | None = None,
        *,
        body: Mapping[str, object] | None = None,
        changes: bool = True,
        request_id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Call an endpoint that has no method of its own, with the usual retries.

        - ``path``: a path below ``/api/`` whose responses are in snake_case.
        - ``query``: parameters of a GET request. Those that are None are omitted, and a sequence is repeated.
        - ``body``: makes it a POST request.
        - ``changes``: False for a POST request that is read-only.
        - ``request_id``: the ID of an earlier attempt, to retrieve its outcome.
        - ``headers``: further HTTP headers of this request.

        Raises ``InvalidInput``, ``Refused`` or ``Unavailable``.
        """
        return run_sync(
            ClientOperations.request(
                cast(_Operations, self), path, query, body=body, changes=changes, request_id=request_id, headers=headers
            )
        )


@atexit.register
def _close_all() -> None:
    """Close the open clients at interpreter exit, so that their instances do not stay listed until the TTL expires."""
    coordinators = [each for each in list(_unreleased) if each.runtime.pid == os.getpid()]
    deadline = time.monotonic() + release_budget_s(sum(len(each.resources) for each in coordinators))
    for coordinator in coordinators:
        coordinator.runtime.is_exiting = True
        releases = coordinator.give_up(coordinator.resources).releases
        run_sync(coordinator.send(releases, coordinator.runtime.clock() + deadline - time.monotonic()))
    for client in list(_clients):
        if client._needs_closing:
            warnings.warn("an ArtemisClient was not closed before the program ended", ResourceWarning, stacklevel=1)
            client._close_at_exit()
