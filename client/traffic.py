"""Requests and results of ``pull_out``, ``bring_back``, ``history`` and ``why``. No IO."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping

import msgspec

from artemis.client.connection.call import Call
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.responses import Parser, make_parser
from artemis.client.connection.wire import BaseResponse
from artemis.client.errors import BelowMinimum
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from artemis.model import Instance

PULL_OUT_PATH = "/artemis/api/pull-out"
BRING_BACK_PATH = "/artemis/api/bring-back"
HISTORY_PATH = "/artemis/api/history"
WHY_PATH = "/artemis/api/why"
MINIMUM_POLL_S = 1.0


class Machine(msgspec.Struct, frozen=True, omit_defaults=True):
    """All instances at this address: their ``ip``, or else their URL's host."""

    ip: str
    region_id: str | None = None


class Zone(msgspec.Struct, frozen=True, omit_defaults=True):
    """The instances of a service in one zone. With None as ``service_id``, those of all services."""

    service_id: str | None
    zone_id: str
    region_id: str | None = None


class Group(msgspec.Struct, frozen=True, omit_defaults=True):
    """The instances of a service in one zone that name this group. Those that name none are in ``default``.

    With None as ``zone_id``, those in all zones. An empty one means the instances without a zone.
    """

    service_id: str
    zone_id: str | None
    group_id: str
    region_id: str | None = None


Target = Instance | Machine | Zone | Group
"""What ``pull_out`` and ``bring_back`` apply to. For an ``Instance``, only its IDs matter.

The ``region_id`` of the others defaults to the client's. Without any, the node finds the region.
"""


class CoveredService(msgspec.Struct, frozen=True, rename="camel"):
    """The effect of a pull-out or bring-back on one service."""

    service_id: str
    instances: int
    """Registered instances that the target covers."""
    registered: int
    """All registered instances of the service."""
    in_traffic: int
    """Instances that lookups return afterwards, whatever their status."""
    changed: int = 0
    """Instances that leave lookups, or that become available."""
    available_before: int = 0
    available: int = 0
    """Available instances afterwards."""


class EffectWarning(msgspec.Struct, frozen=True):
    """Something about a pull-out or bring-back that the caller may not expect."""

    code: str
    """Such as ``no-match``, ``none-available`` or ``still-out``."""
    text: str


class Effect(msgspec.Struct, frozen=True, rename="camel"):
    """The effect of a pull-out or bring-back."""

    summary: str
    """Human-readable, such as ``3 of 5 instances of orders``."""
    services: tuple[CoveredService, ...]
    warnings: tuple[EffectWarning, ...] = ()
    needs_confirmation: bool = False
    """True if a service loses its last available instance."""


class Actor(msgspec.Struct, frozen=True):
    """Who made a change, as the node has verified it."""

    token: str
    """Name of the token. Several are separated by commas."""
    subject: str | None = None
    """For a JWT, the value of its issuer's name claim."""


class FieldChange(msgspec.Struct, frozen=True):
    """A field of an instance that changed. A value is None if it was not set, or if it could be a secret."""

    field: str
    before: str | None = None
    after: str | None = None


class HistoryGap(msgspec.Struct, frozen=True):
    """A gap in the responding member's history, in Unix milliseconds. Another member may have its events."""

    since: int
    until: int


class Event(msgspec.Struct, frozen=True, rename="camel"):
    """A change to an instance, or an operator's pull-out or bring-back with its target."""

    at: int
    """Unix milliseconds."""
    event: str
    """For instances: ``registered``, ``changed``, ``replaced``, ``expired``, ``unregistered``, ``pulled-out``,
    ``brought-back``, ``check-failed``, ``check-passed``, ``check-changed``, ``check-removed``, ``failover``,
    ``failback``, ``unlinked``, ``elected`` or ``deposed``.
    For operator actions: ``pull-out`` or ``bring-back``."""
    region_id: str | None = None
    zone_id: str | None = None
    service_id: str | None = None
    instance_id: str | None = None
    group_id: str | None = None
    ip: str | None = None
    by: str | None = None
    reason: str | None = None
    address: str | None = None
    """IP address of the client that made the request."""
    detail: str | None = None
    """The verdicts of the instance's checks, if they caused the event."""
    actor: Actor | None = None
    """None if the request had no token, or the cluster made the change. ``by`` is only what the caller claimed."""
    port: int | None = None
    url: str | None = None
    """Set only for an instance without ``ip``, or a removed permanent one."""
    serving: int | None = None
    """The service's serving instances afterwards. None if the member did not record the event as it happened."""
    changes: tuple[FieldChange, ...] = ()
    deleted_token: str | None = None
    """For an expiry: the token that had registered the instance, if it was deleted since."""
    token_deleted_at: int | None = None


class History(msgspec.Struct, frozen=True, rename="camel"):
    """The result of ``history``: events, newest first."""

    events: tuple[Event, ...]
    complete_since: int
    """All changes since this time are known. Unix milliseconds."""
    truncated: bool = False
    """True if older events were omitted."""
    older: str | None = None
    """Pass it as ``before`` to get the next page. None on the last page."""
    gaps: tuple[HistoryGap, ...] = ()
    """The periods of this page whose events lack details, or are missing."""
    degraded: str | None = None
    """Why the member's history database was not used, or lacks the latest events."""

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)


class Reason(msgspec.Struct, frozen=True, rename="camel"):
    """One reason why an instance is missing from lookups, or differs from what is expected."""

    code: str
    text: str
    region_id: str | None = None
    service_id: str | None = None
    instance_id: str | None = None


class _ReasonsResponse(BaseResponse):
    reasons: tuple[Reason, ...] = ()
    truncated: bool = False


def _reasons_of(response: _ReasonsResponse) -> tuple[Reason, ...]:
    if not response.truncated:
        return response.reasons
    return (*response.reasons, Reason("more", "Further reasons are omitted. Ask about one instance."))


parse_effect = make_parser(BaseResponse, lambda _response, _, raw: msgspec.json.decode(raw.body, type=Effect))
parse_history = make_parser(BaseResponse, lambda _response, _, raw: msgspec.json.decode(raw.body, type=History))
parse_reasons: Parser[tuple[Reason, ...]] = make_parser(_ReasonsResponse, lambda response, *_: _reasons_of(response))


def override_call(factory: CallFactory, path: str, target: Target, body: bytes, *, dry_run: bool) -> Call[Effect]:
    """Build a pull-out or bring-back of ``target``, depending on ``path``."""
    return factory.new_call(f"{path.rpartition('/')[2]} of {target!r}", path, parse_effect, body, changes=not dry_run)


def encode_override(target: Target, region_id: str | None, options: Mapping[str, object]) -> bytes:
    """Encode a pull-out or bring-back, with those of its other fields in ``options`` that are not None.

    ``region_id`` applies to targets without one. Raises ``InvalidInput``.
    """
    if not isinstance(target, Target):
        raise InvalidInput("target", f"must be an Instance, Machine, Zone or Group, not {target!r}")
    if isinstance(target, Instance):
        # The region is part of an instance's identity, so an empty one must not default to the client's.
        fields = {
            "service_id": target.service_id,
            "instance_id": target.instance_id,
            "region_id": target.region_id or "",
        }
    else:
        fields = msgspec.to_builtins(target)
        if isinstance(target, Zone) and target.service_id is None:
            del fields["service_id"]
            fields["all_services"] = True
        if isinstance(target, Group) and target.zone_id is None:
            del fields["zone_id"]
            fields["all_zones"] = True
        if region_id is not None:
            fields = {"region_id": region_id, **fields}
    given = {name: value for name, value in options.items() if value is not None}
    return msgspec.json.encode({type(target).__name__.lower(): fields, **given})


def check_minimum_options(min_available: int | None, wait_s: float) -> None:
    """Raise ``InvalidInput`` unless these arguments of ``pull_out`` are valid."""
    if min_available is not None and (type(min_available) is not int or min_available < 1):
        raise InvalidInput("min_available", f"must be None, or an integer of at least 1, not {min_available!r}")
    if isinstance(wait_s, bool) or not isinstance(wait_s, int | float) or not wait_s >= 0:
        raise InvalidInput("wait_s", f"must be 0 or more seconds, not {wait_s!r}")
    if wait_s and min_available is None:
        raise InvalidInput("wait_s", "requires min_available")


class MinimumWait:
    """Schedules the attempts of a pull-out that waits for its minimum of available instances.

    The client waits and not the node, so that an interrupted wait cannot turn into a pull-out later.
    """

    def __init__(self, wait_s: float, clock: Callable[[], float], rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng
        self._deadline = clock() + wait_s
        self.is_waiting = False
        """Whether an attempt was refused.

        Later attempts start with a dry run. It changes nothing, so if it fails during an outage, the pull-out is known
        not to have applied.
        """

    def pause_s(self, error: ArtemisError) -> float | None:
        """Return the delay after an attempt that raised ``error``, or None if the pull-out has failed."""
        # A rolling maintenance may also restart registry members, so an outage does not end a wait that has begun.
        is_temporary = isinstance(error, BelowMinimum) or (self.is_waiting and isinstance(error, Unavailable))
        remaining_s = self._deadline - self._clock()
        if not is_temporary or not error.definite or remaining_s <= 0:
            return None
        self.is_waiting = True
        return min(remaining_s, self._rng.uniform(0.5, 1.5) * MINIMUM_POLL_S)
