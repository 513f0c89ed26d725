"""Builds the requests of registrations. No IO."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, get_args
from urllib.parse import urlencode

import msgspec

from artemis.client.checks import REPORT_PATH, Check, ReportedVerdict, checked_checks
from artemis.client.connection import responses, wire
from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.call import Call
from artemis.client.connection.factory import CallFactory, check_count, checked_ttl
from artemis.client.connection.policy import RetryBudget
from artemis.client.connection.responses import FailedInstance, PollResult, decode_failures, make_parser
from artemis.client.registration import sharing
from artemis.client.registration.leases import HeartbeatBatch, Lease
from artemis.client.registration.sharing import InstancePage
from artemis.common.text import plural
from artemis.errors import InvalidInput
from artemis.model import Instance

CRASH_HEADER = "x-artemis-crash"
DEFAULT_TTL_MS = 20_000
"""The registry's default TTL. It is always sent explicitly, because a registry may be configured with a shorter one."""


class BatchResult(NamedTuple):
    """The response to a registration, renewal or unregistration of several instances."""

    failed: tuple[FailedInstance, ...]
    response: HttpResponse


class RegistrationCalls:
    """Builds registrations, heartbeats and unregistrations. Invalid arguments raise ``InvalidInput``."""

    def __init__(self, factory: CallFactory, default_ttl_ms: int) -> None:
        self._factory = factory
        self._default_ttl_ms = checked_ttl("default_ttl_ms", default_ttl_ms)
        # A separate retry budget, so that lookups cannot exhaust it in an outage and make a lease expire.
        self._retries = RetryBudget()
        self.crash: str | None = None
        """How the program has crashed whose instances this client registers. Every unregistration reports it."""

    def new_lease(
        self,
        instance: Instance,
        ttl_ms: int | None,
        expected: wire.Precondition = wire.UNCONDITIONAL,
        *,
        shared: bool = False,
        wait: bool = True,
        checks: Iterable[Check] = (),
        permanent: bool = False,
    ) -> Lease:
        """Validate the arguments of ``register`` and create a lease in the state ``registering``."""
        if not isinstance(instance, Instance):
            raise InvalidInput("instance", f"must be an Instance, not {instance!r}")
        for field in ("service_id", "instance_id", "url"):
            value = getattr(instance, field)
            if not (isinstance(value, str) and value.strip()):
                raise InvalidInput(f"instance.{field}", f"must be a non-blank string, not {value!r}")
        for field, value in (("expected_revision", expected.revision), ("expected_epoch", expected.epoch)):
            if value is not None:
                check_count(field, value)
        if shared and expected != wire.UNCONDITIONAL:
            raise InvalidInput("shared", "cannot be combined with expected_revision or expected_epoch")
        if not wait and expected != wire.UNCONDITIONAL:
            raise InvalidInput("wait", "must be True with expected_revision or expected_epoch")
        if permanent and (ttl_ms is not None or shared or not wait):
            raise InvalidInput("permanent", "cannot be combined with ttl_ms, shared or wait=False")
        ttl_ms = self._default_ttl_ms if ttl_ms is None else checked_ttl("ttl_ms", ttl_ms)
        return Lease(
            instance=instance,
            ttl_ms=0 if permanent else ttl_ms,
            checks=checked_checks(checks),
            conditional=expected != wire.UNCONDITIONAL,
            shared=shared,
            state="registering",
        )

    def register(
        self, items: Sequence[wire.WriteItem], what: str, budget_s: float | None = None, leases: Sequence[Lease] = ()
    ) -> Call[BatchResult]:
        """Build a registration. ``budget_s`` is given for background work, which has its own retry budget.

        ``leases`` are the leases being registered. Their TTLs limit the backoff.
        """
        return self._factory.new_call(
            what,
            wire.REGISTER_PATH,
            _parse_batch,
            wire.encode_instances(items),
            changes=True,
            budget_s=budget_s or math.inf,
            retries=None if budget_s is None else self._retries,
            backoff_s_max=_backoff_limit(leases),
            background=budget_s is not None and bool(leases),
            is_ongoing=True,
        )

    def unregister(self, leases: Sequence[Lease], budget_s: float = math.inf) -> Call[BatchResult]:
        """Unregister the instances of ``leases``, within ``budget_s`` seconds."""
        body = wire.encode_instances([(lease.instance, None, lease.expected) for lease in leases])
        what = f"unregistration of {describe(leases)}"
        return self._factory.new_call(
            what,
            wire.UNREGISTER_PATH,
            _parse_batch,
            body,
            changes=True,
            headers=self._crash_headers(),
            budget_s=budget_s,
            is_ongoing=True,
        )

    def _crash_headers(self) -> dict[str, str]:
        return {} if self.crash is None else {CRASH_HEADER: self.crash}

    def report(self, lease: Lease, verdict: str, note: str, name: str | None) -> Call[None]:
        """Build a report to a TTL check. Like a renewal it is idempotent, so it needs no request ID."""
        if verdict not in get_args(ReportedVerdict):
            raise InvalidInput("verdict", f"must be passing, warning or failing, not {verdict!r}")
        key = {"regionId": lease.key.region_id, "serviceId": lease.key.service_id, "instanceId": lease.key.instance_id}
        body = msgspec.json.encode({**key, "name": name, "verdict": verdict, "note": note})
        ttl_s = min([check.ttl_ms / 1000 for check in lease.checks if check.ttl_ms], default=math.inf)
        return self._factory.new_call(
            f"report of {describe([lease])}",
            REPORT_PATH,
            _parse_report,
            body,
            changes=True,
            idempotent=True,
            retries=self._retries,
            backoff_s_max=lambda _: ttl_s / 6,
            is_ongoing=True,
        )

    def stored_registrations(self, leases: Sequence[Lease], after: str | None, budget_s: float) -> Call[InstancePage]:
        """Read one page of the registrations of ``leases``, which all belong to one service."""
        key = leases[0].key
        query = {"service": key.service_id, "limit": sharing.PAGE_SIZE}
        if len(leases) == 1:
            query["instance"] = key.instance_id
        if after is not None:
            query["after"] = after
        return self._factory.new_call(
            f"lookup of {describe(leases)}",
            f"{sharing.INSTANCES_PATH}?{urlencode(query)}",
            sharing.parse_instance_page,
            headers=self._factory.consistency_headers("linearizable"),
            budget_s=budget_s,
            retries=self._retries,
            backoff_s_max=_backoff_limit(leases),
            is_ongoing=True,
        )

    def changes_since(self, lease: Lease, revision: int, budget_s: float) -> Call[PollResult]:
        """Read the changes to the service of ``lease`` after ``revision``, without waiting for new ones."""
        query = urlencode({"since": revision, "wait": 0, "services": lease.key.service_id})
        return self._factory.new_call(
            f"changes of {describe([lease])}",
            f"{wire.WATCH_PATH}?{query}",
            responses.parse_poll,
            budget_s=budget_s,
            is_ongoing=True,
        )

    def heartbeat(self, batch: HeartbeatBatch) -> Call[BatchResult]:
        """Build a batch of renewals or unregistrations.

        A renewal carries no request ID, because it is idempotent. The registry remembers a limited number of request
        IDs, and heartbeats would displace those of registrations.
        """
        body = wire.encode_instances((lease.instance, None, lease.expected) for lease in batch.leases)
        headers: dict[str, str] = {}
        if batch.kind == "unregister":
            headers = self._crash_headers()
        elif any(lease.workers is not None for lease in batch.leases):
            headers = {sharing.RENEWALS_HEADER: "true"}
        return self._factory.new_call(
            f"heartbeat ({batch.kind}) for {describe(batch.leases)}",
            _BATCH_PATHS[batch.kind],
            _parse_batch,
            body,
            changes=True,
            headers=headers,
            idempotent=batch.kind == "renew",
            budget_s=batch.budget_s,
            retries=self._retries,
            backoff_s_max=_backoff_limit(batch.leases),
            background=batch.kind == "renew",
            is_ongoing=True,
        )


def _backoff_limit(leases: Sequence[Lease]) -> Callable[[float], float]:
    """The ``CallSpec.backoff_s_max`` of a request for ``leases``.

    A lease that was never registered cannot expire, so it does not limit the backoff.
    """
    owned = [lease for lease in leases if lease.state in ("active", "lost") and lease.ttl_ms]
    return lambda now: min([lease.backoff_s_max(now) for lease in owned], default=math.inf)


def describe(leases: Sequence[Lease]) -> str:
    """Name leases in a message: ``'orders/orders-1' and 2 others``. Quoted, because IDs may contain anything."""
    first, others = repr(leases[0].name), len(leases) - 1
    if not others:
        return first
    return f"{first} and {others} {plural(others, 'other')}"


_parse_batch = make_parser(
    wire.RegistryResponse, lambda body, _, response: BatchResult(decode_failures(body), response)
)
_parse_report = make_parser(wire.BaseResponse, lambda *_: None)
_BATCH_PATHS = {"unregister": wire.UNREGISTER_PATH, "renew": wire.HEARTBEAT_PATH}
