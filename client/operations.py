"""The public operations of both clients, written once as coroutines."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import datetime

from artemis.client import traffic
from artemis.client.base import BaseClient, CampaignT, KeysT, LockT, RegistrationT, SessionT, TransportT
from artemis.client.checks import Check
from artemis.client.connection.cursor import WAIT_S
from artemis.client.connection.factory import checked_ttl
from artemis.client.connection.responses import reply_parser
from artemis.client.connection.watch import watch_events
from artemis.client.connection.wire import Precondition
from artemis.client.coordination.campaigns import Callback
from artemis.client.coordination.keeper import DEFAULT_TTL_MS, SessionKeeper, process_name
from artemis.client.discovery.views import ServiceView
from artemis.client.discovery.watch_cursor import WatchCursor
from artemis.client.registration.registrations import RegistrationView
from artemis.client.results import Consistency, Reply, Service, Services, WatchEvent
from artemis.client.traffic import Effect, History, Reason, Target
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import Instance, Member
from artemis.traffic.weights import CANARY


class ClientOperations(BaseClient[TransportT, RegistrationT, LockT, CampaignT, KeysT, SessionT]):
    """The public operations. They may use only members of ``BaseClient``, because ``ArtemisClient`` wraps them without
    inheriting from this class."""

    async def register(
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
        on_lease_lost: Callable[[RegistrationT], object] | None = None,
        on_reregistered: Callable[[RegistrationT], object] | None = None,
    ) -> RegistrationT:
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
        parts = self._for_handle()
        expected = Precondition(expected_revision, expected_epoch)
        lease = parts.registration_calls.new_lease(
            instance, ttl_ms, expected, shared=shared, wait=wait, checks=checks, permanent=permanent
        )
        registration = self._registration_type(lease, parts.leases, on_lease_lost, on_reregistered)
        if permanent:
            await parts.leases.register_permanent(lease, expected)
        else:
            await parts.leases.register([lease], expected, wait=wait)
        return registration

    async def register_all(
        self,
        instances: Iterable[Instance],
        ttl_ms: int | None = None,
        *,
        checks: Sequence[Check] = (),
        shared: bool = False,
        wait: bool = True,
        on_lease_lost: Callable[[RegistrationT], object] | None = None,
        on_reregistered: Callable[[RegistrationT], object] | None = None,
    ) -> list[RegistrationT]:
        """Register many instances, up to 500 in one request. Options and errors are as in ``register``.

        If one is refused, its error is raised, and those that were already registered are unregistered.
        """
        parts = self._for_handle()
        leases = [
            parts.registration_calls.new_lease(instance, ttl_ms, shared=shared, wait=wait, checks=checks)
            for instance in instances
        ]
        registrations = [
            self._registration_type(lease, parts.leases, on_lease_lost, on_reregistered) for lease in leases
        ]
        await parts.leases.register_all(leases, wait=wait)
        return registrations

    async def lookup(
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
        parts = self._for_call()
        call = parts.service_calls.lookup(service_id, consistency, max_stale_ms, versions=versions, rule=rule)
        return await parts.connection.read(call)

    async def services(self, consistency: Consistency = "linearizable", max_stale_ms: int | None = None) -> Services:
        """Look up all services that have instances. Consistency and errors are as in ``lookup``."""
        parts = self._for_call()
        return await parts.connection.read(parts.service_calls.services(consistency, max_stale_ms))

    def watch(
        self,
        services: str | Sequence[str] | None = None,
        *,
        since: int | None = None,
        wait_s: float = WAIT_S,
        reloads: bool = False,
    ) -> AsyncIterator[WatchEvent]:
        """Yield every change of ``services`` once and in order, until the client is closed. None means all services.

        The watch continues after revision ``since``. Without it, the first event is a ``WatchState``. A new
        ``WatchState`` also follows if the nodes no longer keep the missed changes, or the cluster was rebuilt. With
        ``reloads``, a change of type ``reload`` reports that the route rules of a service have changed; its
        ``instance`` is a placeholder that names the service.

        There is an event at least every ``wait_s`` seconds. While no node responds, a ``WatchInterrupted`` comes at
        least every ``policy.budget_s`` plus twice ``wait_s``. Raises ``InvalidInput`` or ``Refused``.
        """
        parts = self._for_handle()
        cursor = WatchCursor(parts.service_calls, services, since, wait_s, reloads=reloads)
        return watch_events(parts.connection, cursor)

    async def follow(self, service_id: str, *, any_status: bool = False, rule: str | None = CANARY) -> ServiceView:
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
        return await self._for_handle().followed.follow(service_id, any_status=any_status, rule=rule)

    async def campaign(
        self,
        registration: RegistrationView,
        *,
        on_elected: Callback = None,
        on_deposed: Callback = None,
        ttl_ms: int = DEFAULT_TTL_MS,
        standby: bool = False,
    ) -> CampaignT:
        """Let a registered instance compete to be the primary of its service, until it resigns or is unregistered.

        - ``on_elected``, ``on_deposed``: called at the start and end of each term, with the campaign if they take an
          argument. They may be ``async def``. The lock is released after both have returned. When the term ends, the
          asyncio client cancels a running ``on_elected``. If it still runs up to a second later, either client calls
          ``on_deposed`` concurrently, and again once ``on_elected`` has returned.
        - ``ttl_ms``: how long the service is without a primary after this one has died.
        - ``standby``: compete although the instance does not serve yet, for a program that starts when elected.

        Returns at once, also during an outage. Raises ``InvalidInput``.
        """
        coordinator = self._for_handle().coordinator
        return self._campaign_type(coordinator, registration, (on_elected, on_deposed), ttl_ms=ttl_ms, standby=standby)

    async def session(self, name: str | None = None, *, ttl_ms: int = DEFAULT_TTL_MS) -> SessionT:
        """Open a session, to write keys that are deleted when this process ends. The default name is ``host:pid``.

        Raises ``InvalidInput``, ``Refused`` or ``Unavailable``.
        """
        coordinator = self._for_handle().coordinator
        keeper = await SessionKeeper.open(coordinator, name or process_name(), checked_ttl("ttl_ms", ttl_ms))
        return self._session_type(keeper)

    async def pull_out(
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
        traffic.check_minimum_options(min_available, wait_s)
        parts = self._for_call()
        until_ms = None if until is None else int(until.timestamp() * 1000)
        options = {"by": by, "reason": reason, "strict": strict, "until": until_ms, "min_available": min_available}

        async def attempt(*, dry_run: bool) -> Effect:
            body = traffic.encode_override(target, parts.region_id, {**options, "dry_run": dry_run})
            call = traffic.override_call(parts.factory, traffic.PULL_OUT_PATH, target, body, dry_run=dry_run)
            return await parts.connection.call(call)

        wait = traffic.MinimumWait(wait_s, parts.runtime.clock, parts.factory.rng)
        while True:
            try:
                if wait.is_waiting:
                    await attempt(dry_run=True)
                return await attempt(dry_run=dry_run)
            except ArtemisError as exc:
                if (pause_s := wait.pause_s(exc)) is None:
                    raise
            await parts.runtime.wait(parts.runtime.stopping, pause_s)
            parts.runtime.check_usable()

    async def bring_back(
        self, target: Target, *, by: str, reason: str, dry_run: bool = False, strict: bool = True, all: bool = False
    ) -> Effect:
        """End the pull-out of ``target`` that has the same ``by``. With ``all``, also end those of other authors.

        Raises ``InvalidInput`` if that ends nothing, and other authors keep the target out. Instances that another
        pull-out also covers stay out, with a warning. Other options and errors are as in ``pull_out``.
        """
        parts = self._for_call()
        options = {"by": by, "reason": reason, "dry_run": dry_run, "strict": strict, "all": all}
        body = traffic.encode_override(target, parts.region_id, options)
        call = traffic.override_call(parts.factory, traffic.BRING_BACK_PATH, target, body, dry_run=dry_run)
        return await parts.connection.call(call)

    async def history(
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
        parts = self._for_call()
        since_ms = None if since is None else int(since.timestamp() * 1000)
        query = {"service": service_id, "instance": instance_id, "since": since_ms, "limit": limit}
        until_ms = None if until is None else int(until.timestamp() * 1000)
        query |= {"until": until_ms, "actor": actor, "before": before}
        return await parts.connection.call(parts.factory.get(traffic.HISTORY_PATH, query, traffic.parse_history))

    async def why(
        self, service_id: str | None = None, instance_id: str | None = None, *, ip: str | None = None
    ) -> tuple[Reason, ...]:
        """Explain why an instance is missing from lookups. Identify it by its IDs or by the ``ip`` of its machine.

        With only ``service_id``, explain each instance of the service that is not available. If there are over 100
        reasons, the first 100 are followed by one with the code ``more``.

        Raises ``InvalidInput`` or ``Unavailable``.
        """
        parts = self._for_call()
        query = {"service": service_id, "instance": instance_id, "ip": ip}
        return await parts.connection.call(parts.factory.get(traffic.WHY_PATH, query, traffic.parse_reasons))

    async def members(self) -> tuple[Member, ...]:
        """List the nodes that can serve requests now. Raises ``Unavailable``."""
        parts = self._for_call()
        return await parts.connection.call(parts.factory.members())

    async def request(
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
        parts = self._for_call()
        try:
            if body is None:
                call = parts.factory.get(path, query or {}, reply_parser(path), headers or {})
            else:
                call = parts.factory.post(path, body, changes=changes, request_id=request_id, headers=headers or {})
        except UnicodeEncodeError:  # such as a command-line argument that is not UTF-8
            raise InvalidInput("request", "must contain only valid Unicode") from None
        return await parts.connection.call(call)

    async def close(self) -> None:
        """Release all locks, unregister all instances and close the connections. A second call does nothing.

        A lock that a ``with`` statement or another thread or task has acquired is marked as lost, but not released,
        because work may still run under it. It is freed when its holder releases it, or expires. If the holder's thread
        has ended, the lock is released at program exit at the latest.

        This takes at most about 2 s, and another second with locks, or up to 3 s with hundreds of them. Any lock or
        registration that remains after that time is logged, and expires with its TTL. Entering a ``with`` block opens a
        closed client again.
        """
        await self._parts.close()
