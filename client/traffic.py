"""Taking instances out of traffic, their history, and why one is not there: requests, answers and results. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

import msgspec

from artemis.client.responses import Parser, make_parser
from artemis.client.wire import BaseResponse
from artemis.errors import InvalidInput
from artemis.model import Instance

PULL_OUT_PATH = "/artemis/api/pull-out"
BRING_BACK_PATH = "/artemis/api/bring-back"
HISTORY_PATH = "/artemis/api/history"
WHY_PATH = "/artemis/api/why"


class Machine(msgspec.Struct, frozen=True, omit_defaults=True):
    """All instances with this IP address, of all services. ``region_id``: that of the client if None."""

    ip: str
    region_id: str | None = None


class Zone(msgspec.Struct, frozen=True, omit_defaults=True):
    """The instances of a service in one zone."""

    service_id: str
    zone_id: str
    region_id: str | None = None


class Group(msgspec.Struct, frozen=True, omit_defaults=True):
    """The instances of a service in one zone that name this group. Those that name none are in ``default``."""

    service_id: str
    zone_id: str
    group_id: str
    region_id: str | None = None


Target = Instance | Machine | Zone | Group
"""What is taken out of traffic. Of an instance only its IDs count."""


class CoveredService(msgspec.Struct, frozen=True, rename="camel"):
    """What an order does to one service."""

    service_id: str
    instances: int
    """Registered instances that the target covers."""
    registered: int
    """All registered instances of the service."""
    in_traffic: int
    """Those that look-ups list after the order."""


class Effect(msgspec.Struct, frozen=True):
    """What an order does."""

    summary: str
    """For people: ``3 of 5 instances of orders``."""
    services: tuple[CoveredService, ...]


class Event(msgspec.Struct, frozen=True, rename="camel"):
    """What happened to an instance, or the order of an operator with its target."""

    at: int
    """Unix milliseconds."""
    event: str
    """``registered``, ``changed``, ``replaced``, ``expired``, ``unregistered``, ``pulled-out`` or ``brought-back``. Of
    orders ``pull-out`` or ``bring-back``. ``removed``: expired or unregistered under version 0.1.0."""
    region_id: str | None = None
    zone_id: str | None = None
    service_id: str | None = None
    instance_id: str | None = None
    group_id: str | None = None
    ip: str | None = None
    by: str | None = None
    reason: str | None = None
    address: str | None = None
    """IP address of the client that asked for it."""


class History(msgspec.Struct, frozen=True, rename="camel"):
    """The newest events first."""

    events: tuple[Event, ...]
    complete_since: int
    """All changes since this time are known. Unix milliseconds."""
    truncated: bool = False
    """There are older events."""

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)


class Reason(msgspec.Struct, frozen=True, rename="camel"):
    """Why an instance is not there, or not as expected."""

    code: str
    text: str
    region_id: str | None = None
    service_id: str | None = None
    instance_id: str | None = None


class _ReasonsResponse(BaseResponse):
    reasons: tuple[Reason, ...] = ()


parse_effect = make_parser(BaseResponse, lambda _response, _, raw: msgspec.json.decode(raw.body, type=Effect))
parse_history = make_parser(BaseResponse, lambda _response, _, raw: msgspec.json.decode(raw.body, type=History))
parse_reasons: Parser[tuple[Reason, ...]] = make_parser(_ReasonsResponse, lambda response, *_: response.reasons)


def encode_override(
    target: Target, region_id: str | None, by: str, reason: str, until: datetime | None, *, dry_run: bool
) -> bytes:
    """The body of an order. ``region_id``: the default. Raises ``InvalidInput``."""
    if not isinstance(target, Target):
        raise InvalidInput("target", f"must be an Instance, Machine, Zone or Group, not {target!r}")
    if isinstance(target, Instance):
        # The region is a part of its identity, also if it has none.
        fields = {
            "service_id": target.service_id,
            "instance_id": target.instance_id,
            "region_id": target.region_id or "",
        }
    else:
        fields = msgspec.to_builtins(target)
        if region_id is not None:
            fields = {"region_id": region_id, **fields}
    override = {type(target).__name__.lower(): fields, "by": by, "reason": reason, "dry_run": dry_run}
    if until is not None:
        override["until"] = int(until.timestamp() * 1000)
    return msgspec.json.encode(override)
