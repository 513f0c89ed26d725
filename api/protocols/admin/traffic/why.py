"""``GET …/api/why``: why is an instance not there, or not as expected?

``service`` and ``instance`` name it, or ``ip`` names a machine. ``region`` and ``zone`` are those of the client that
does not find it. Each answer has a code for programs and a sentence for people.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from functools import partial
from typing import NamedTuple

from artemis.api.http.cache import parts_of
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_parameters
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.traffic.operations import PULL_OUT
from artemis.api.protocols.artemis.dialects.reading import is_blank
from artemis.management.model import Operation, Target
from artemis.model import Change, Instance, InstanceKey, Record, canonical, is_available
from artemis.registry import Registry

REASONS_MAX = 100
NAMES_AT_ONCE = 200
"""Names compared for their spelling before other work gets its turn: some milliseconds."""
NAME_CHARACTERS_MAX = 100
"""Longer names are not compared: the time grows with the square of their length."""

_PARAMETERS = ("service", "instance", "ip", "region", "zone")


class Reason(NamedTuple):
    """One reason. ``code`` is for programs, ``text`` for people."""

    code: str
    text: str
    key: InstanceKey | None = None


class Place(NamedTuple):
    """Where the client looks, in canonical form. Empty: anywhere."""

    region_id: str
    zone_id: str


async def why(context: HandlerContext, request: ApiRequest) -> ApiResponse:
    """All reasons. Raises ``HTTPException`` for parameters that cannot be read."""
    given = read_parameters(request.query, (*_PARAMETERS, *READ_PARAMETERS))
    by_name = [not is_blank(given.get(name)) for name in ("service", "instance")]
    if is_blank(given.get("ip")) != all(by_name) or any(by_name) != all(by_name):
        raise bad_request("query: must have either service and instance, or ip")
    return await context.reported(request, partial(_reasons, context, given))


async def _reasons(context: HandlerContext, given: dict[str, str]) -> dict[str, object]:
    registry, place = context.node.registry, Place(canonical(given.get("region")), canonical(given.get("zone")))
    inquiry = Inquiry(registry, place, context.epoch_offset_ms())
    reasons = (
        await inquiry.of_machine(canonical(given["ip"]))
        if "ip" in given
        else await inquiry.of_instance(canonical(given["service"]), canonical(given["instance"]))
    )
    if not any(reason.key for reason in reasons):
        reasons.insert(0, await _unknown(registry, given))
    fields = [{"code": code, "text": text, **_named(key)} for code, text, key in reasons[:REASONS_MAX]]
    return {"reasons": fields, "truncated": len(reasons) > REASONS_MAX}


def _named(key: InstanceKey | None) -> dict[str, object]:
    return {"regionId": key.region_id, "serviceId": key.service_id, "instanceId": key.instance_id} if key else {}


async def _unknown(registry: Registry, given: dict[str, str]) -> Reason:
    """Nothing is known of it: the name may be misspelled."""
    since_ms = registry.tombstones.complete_since_ms
    known = f", at least since {_shown(since_ms)}" if since_ms else ""
    if "ip" in given:
        return Reason("never-seen", f"No instance has registered with the address {given['ip']}{known}.")
    view = registry.whole_service(given["service"])
    if view is None:
        names, wanted, what = [each.service_id for each in registry.services()], given["service"], "service"
    else:
        names = [record.instance_id for record in view.all_records]
        wanted, what = given["instance"], f"instance of {view.service_id}"
    if alike := await _alike(wanted, names):
        return Reason("other-spelling", f"There is no {what} {wanted!r}, but {alike!r}.")
    named = f"{given['instance']!r} of {given['service']!r}"
    return Reason("never-seen", f"No instance {named} has registered{known}.")


async def _alike(wanted: str, names: Sequence[str]) -> str | None:
    """The name that is spelled most like ``wanted``, if one is close."""
    if len(wanted) > NAME_CHARACTERS_MAX:
        return None
    close: list[str] = []
    async for some in parts_of(names, NAMES_AT_ONCE):
        close += get_close_matches(wanted, [name for name in some if len(name) <= NAME_CHARACTERS_MAX], n=1, cutoff=0.8)
    return next(iter(get_close_matches(wanted, close, n=1, cutoff=0.8)), None)


class Inquiry:
    """Looks for reasons in the applied state."""

    def __init__(self, registry: Registry, place: Place, offset_ms: int) -> None:
        """``offset_ms`` turns lease clock times into wall clock times."""
        self._registry = registry
        self._place = place
        self._offset_ms = offset_ms

    async def of_instance(self, service_id: str, instance_id: str) -> list[Reason]:
        """Everything that is known of an instance, in all regions. Ids are canonical."""
        view = self._registry.whole_service(service_id)
        records = () if view is None else view.all_records
        keys = [record.key for record in records if record.instance_id == instance_id]
        return await self._of_present(keys) or [
            *await self._ended(lambda key, _: (key.service_id, key.instance_id) == (service_id, instance_id)),
            *self._out_later(Target("instance", "", service_id, name=instance_id)),
        ]

    async def of_machine(self, ip: str) -> list[Reason]:
        """The same for all instances that are or were at an address."""
        machine = Target("server", "", name=ip)
        return await self._of_present(self._registry.at_machine(ip, REASONS_MAX + 1)) or [
            *await self._moved_from(ip),
            *await self._ended(lambda _, at: canonical(at) == ip),
            *self._out_later(machine),
        ]

    async def _of_present(self, keys: Sequence[InstanceKey]) -> list[Reason]:
        """The reasons for registered instances, for as many as an answer has room for."""
        some = dict.fromkeys(keys[: REASONS_MAX + 1])
        moves = await self._latest_moves(set(some)) if some else {}
        records = filter(None, map(self._registry.find, some))  # some may have ended meanwhile
        return [reason for record in records for reason in self._present(record, moves)]

    def _present(self, record: Record, moves: Mapping[InstanceKey, str]) -> Iterator[Reason]:
        """Why a registered instance may not be found. ``moves``: see ``_latest_moves``."""
        instance, key = record.instance, record.key
        found = [*self._elsewhere(instance), *self._out(instance, key)]
        if not is_available(instance):
            text = f"Its status is {instance.status!r}, and most clients take only instances that are up."
            found.append(("not-up", text))
        listed = "It is listed, " if not found else "It is registered, "
        term = self._registry.lease(record.lease_id)
        assert term is not None
        renewed = self._time(term.renewed_ms)
        view = self._registry.whole_service(key.service_id)
        if view is not None and record.lease_id in view.held:
            text = f"{listed}but silent since {renewed}. Protection against mass eviction keeps it for now."
            found.append(("held", text))
        elif key in moves:
            found.append(("replaced", f"{listed}but not by the process at {moves[key]}"))
        elif not found:
            found.append(("listed", f"It is listed at {_address(instance)}, and last renewed its lease at {renewed}."))
        yield from (Reason(code, text, key) for code, text in found)

    def _elsewhere(self, instance: Instance) -> Iterator[tuple[str, str]]:
        region_id, zone_id = self._place
        if region_id and canonical(instance.region_id) != region_id:
            yield "other-region", f"It is in region {instance.region_id!r}, not {region_id!r}."
        elif zone_id and canonical(instance.zone_id) != zone_id:
            yield "other-zone", f"It is in zone {instance.zone_id!r}, not {zone_id!r}."

    def _out(self, instance: Instance, key: InstanceKey) -> Iterator[tuple[str, str]]:
        for held in self._registry.management.hiding(instance, key):
            for operation in held.operations:
                yield "pulled-out", self._operation(held.target, operation)

    def _out_later(self, wanted: Target) -> Iterator[Reason]:
        """Why it will be out of traffic when it registers. ``wanted`` is canonical, and meant in all regions."""
        for target, held in self._registry.management.operations.items():
            if (target.kind, target.service_id, target.name) == (wanted.kind, wanted.service_id, wanted.name):
                for operation in held.operations:
                    yield Reason("pulled-out", self._operation(held.target, operation).replace("Its", "The", 1))

    def _operation(self, target: Target, operation: Operation) -> str:
        by = operation.by
        what = {
            "instance": "The instance",
            "server": f"Its machine {target.name}",
            "zone": f"Its zone {target.zone_id!r}",
            "group": f"Its group {target.name!r}",
        }[target.kind]
        text = f"{what} was pulled out by {by.operator_id or 'somebody'} at {_shown(by.at_ms)}"
        if operation.name != PULL_OUT:
            text += f" for {operation.name!r}"
        if operation.until_ms is not None:
            text += f", until {self._time(operation.until_ms)}"
        return f"{text}: {by.reason}" if by.reason else f"{text}."

    async def _latest_moves(self, wanted: set[InstanceKey]) -> dict[InstanceKey, str]:
        """The former address of each instance that changed it lately, and when and from where it did.

        Takes from ``wanted`` what is decided.
        """
        moves: dict[InstanceKey, str] = {}
        newer: dict[InstanceKey, Change] = {}
        async for some in parts_of(self._registry.history()[::-1]):
            for change in some:
                key = change.key
                if key not in wanted:
                    continue
                if key in newer:
                    by = f" from {newer[key].address}" if newer[key].address else ""
                    moves[key] = (
                        f"{_address(change.instance)}: another one registered{by} at {_shown(newer[key].at_ms)}."
                    )
                    wanted.remove(key)
                elif change.because == "replaced":
                    newer[key] = change
                else:
                    wanted.remove(key)
            if not wanted:
                break
        return moves

    async def _moved_from(self, ip: str) -> list[Reason]:
        """Instances that were at this address lately and are registered at another one now."""
        moved: dict[InstanceKey, None] = {}
        async for some in parts_of(self._registry.history()):
            moved.update(
                [(each.key, None) for each in some if each.type != "reload" and canonical(each.instance.ip) == ip]
            )
        reasons: list[Reason] = []
        for key in moved:
            record = self._registry.find(key)
            if record is not None:
                text = f"It was at {ip}. Since then it has registered at {_address(record.instance)}."
                reasons.append(Reason("replaced", text, key))
        return reasons

    async def _ended(self, wanted: Callable[[InstanceKey, str | None], bool]) -> list[Reason]:
        reasons: dict[InstanceKey, Reason] = {}
        # Before log format 4 a removal left only its change, without a cause.
        async for some in parts_of(self._registry.history()):
            for change in some:
                reasons.pop(change.key, None)
                if change.type == "delete" and change.because is None and wanted(change.key, change.instance.ip):
                    text = f"It expired or was unregistered at {self._time(change.clock_ms)}."
                    reasons[change.key] = Reason("removed", text, change.key)
        for key, row in self._registry.tombstones.items():
            if not wanted(key, row.ip):
                continue
            ended, renewed = _shown(row.at_ms), _shown(row.at_ms - row.silent_ms)
            if row.because == "expired":
                text = f"Its lease ended at {ended}, because it was last renewed at {renewed}."
            else:
                text = f"It was unregistered at {ended} by {row.address or 'its owner'}."
            reasons[key] = Reason(row.because, text, key)
        return list(reasons.values())

    def _time(self, clock_ms: int) -> str:
        return _shown(clock_ms + self._offset_ms)


def _address(instance: Instance) -> str:
    return f"{instance.ip}:{instance.port}" if instance.ip else instance.url or "an unknown address"


def _shown(at_ms: int) -> str:
    """``2026-12-21 05:10:03 UTC``. 0: not known."""
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC" if at_ms else "an unknown time"
