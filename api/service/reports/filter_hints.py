"""Why a list of services, instances or machines is empty: the filters that match nothing even by themselves.

Only the services that the caller may read are examined, so a hint says nothing about any other.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import readable
from artemis.api.service.reports.inventory import InstanceFilter, InventoryQuery, plain_tags
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices, weight
from artemis.api.service.spelling import COMPARED_MAX, closest_name
from artemis.api.service.teams.usage import owner_of
from artemis.catalog.services import ServiceView
from artemis.model import Instance, canonical
from artemis.registry import Registry
from artemis.traffic.model import DEFAULT_GROUP


class _Condition:
    """One filter of a query. It collects what the user may have meant, until an instance meets it."""

    def __init__(self, wanted: InstanceFilter, value: str, complaint: str) -> None:
        self.wanted = wanted
        self.value = value
        self.complaint = complaint
        self.is_met = False
        self._names: set[str] = set()
        self._entry: str | None = None
        """A metadata entry that the filter names in another case, or by its value alone."""

    def examine(self, instance: Instance) -> None:
        self.is_met = self.wanted.matches(instance)
        if self.wanted.metadata and self._entry is None:
            self._entry = next(_entries_meant(instance, *self.wanted.metadata[0]), None)
        if len(self._names) < COMPARED_MAX:
            self._names.update(self._values_of(instance))

    def _values_of(self, instance: Instance) -> Iterable[str]:
        if self.wanted.zone_id is not None:
            return [instance.zone_id or ""]
        if self.wanted.group_id is not None:
            return [instance.group_id or DEFAULT_GROUP]
        if self.wanted.metadata:
            entries = (instance.metadata or {}).items()
            has_value = self.wanted.metadata[0][1] is not None
            return [f"{key}={value}" if has_value else key for key, value in entries]
        return plain_tags(instance) if self.wanted.tags else ()

    async def hint(self) -> str:
        text = f"No instance {self.complaint} {shown(self.value)}."
        if self._entry is None:
            return text + await _did_you_mean(self.value, self._names)
        if canonical(self._entry) == canonical(self.value):
            return f"{text} Metadata is case-sensitive. Did you mean {shown(self._entry)}?"
        return f"{text} A value needs its name. Did you mean {shown(self._entry)}?"


def _entries_meant(instance: Instance, key: str, value: str | None) -> Iterator[str]:
    """The filters that differ from ``key`` and ``value`` only in case, or that give a lone value its name."""
    key = canonical(key)
    # A lone value that contains a separator, such as an image's tag, has been split like a name and a value.
    lone_values = [key] if value is None else [f"{key}{separator}{canonical(value)}" for separator in ":="]
    for name, text in (instance.metadata or {}).items():
        if value is not None and (canonical(name), canonical(text)) == (key, canonical(value)):
            yield f"{name}={text}"
        elif value is None and canonical(name) == key:
            yield name
        elif canonical(text) in lone_values:
            yield f"{name}={text}"


def _conditions(wanted: InstanceFilter) -> Iterator[_Condition]:
    if wanted.zone_id is not None:
        yield _Condition(InstanceFilter(zone_id=wanted.zone_id), wanted.zone_id, "is in the zone")
    if wanted.group_id is not None:
        yield _Condition(InstanceFilter(group_id=wanted.group_id), wanted.group_id, "is in the group")
    if wanted.machine is not None:
        yield _Condition(InstanceFilter(machine=wanted.machine), wanted.machine, "is on the machine")
    for tag in sorted(wanted.tags):
        yield _Condition(InstanceFilter(tags=frozenset([tag])), tag, "has the tag")
    for key, value in wanted.metadata:
        entry = key if value is None else f"{key}={value}"
        yield _Condition(InstanceFilter(metadata=((key, value),)), entry, "has the metadata")


async def filter_hints(registry: Registry, query: InventoryQuery, *, text_is_service: bool) -> list[str]:
    """A hint for each filter that matches nothing. It visits each instance at most once for each filter."""
    views = await _services(registry, query)
    hints: list[str] = []
    if query.team:
        owners = {owner_of(registry, canonical(view.service_id)) async for some in slices(views) for view in some}
        if query.team not in owners:
            hints.append(
                f"No service belongs to the team {shown(query.team)}.{await _did_you_mean(query.team, owners)}"
            )
    if text_is_service and query.text:
        names = [canonical(view.service_id) async for some in slices(views) for view in some]
        if not any(query.text in name for name in names):
            text = f"No service with instances has {shown(query.text)} in its name."
            hints.append(text + await _did_you_mean(query.text, names))
    return hints + [await each.hint() for each in await _unmet(list(_conditions(query.wanted)), views)]


async def _services(registry: Registry, query: InventoryQuery) -> list[ServiceView]:
    if query.service_id:
        view = registry.frozen_service(query.service_id)
        return [] if view is None else [view]
    region = query.imported_from
    return await readable(
        query.scope, registry.imports.frozen_services(region) if region else registry.frozen_services()
    )


async def _unmet(conditions: list[_Condition], views: Sequence[ServiceView]) -> list[_Condition]:
    slicer = Slicer(2 * HEAVY_BATCH_SIZE)
    for view in views:
        for record in view.all_records:
            if not conditions:
                return []
            instance = record.instance
            for each in conditions:
                each.examine(instance)
            await slicer.spend(len(conditions) * weight(record))
            conditions = [each for each in conditions if not each.is_met]
    return conditions


async def _did_you_mean(wanted: str, names: Iterable[str]) -> str:
    similar = await closest_name(wanted, names, cutoff=0.7)
    return "" if similar is None else f" Did you mean {shown(similar)}?"
