"""The target of a pull-out, in the terms of the request that names it."""

from __future__ import annotations

from typing import Any, Literal

from msgspec import UNSET, Struct, UnsetType

from artemis.traffic.model import Target

TargetKind = Literal["instance", "machine", "zone", "group"]


class TargetFields(Struct):
    """The target of a pull-out."""

    target: TargetKind
    region_id: str
    zone_id: str | None = None
    service_id: str | None = None
    instance_id: str | UnsetType = UNSET
    group_id: str | UnsetType = UNSET
    ip: str | UnsetType = UNSET
    all_zones: bool | UnsetType = UNSET


def target_fields(target: Target) -> TargetFields:
    """Describe a target in the terms of a ``pull-out`` request."""
    if target.kind == "whole-group":
        return TargetFields("group", target.region_id, None, target.service_id, group_id=target.name, all_zones=True)
    kind: TargetKind = "machine" if target.kind == "server" else target.kind
    name_field = {"instance": "instance_id", "machine": "ip", "group": "group_id"}.get(kind)
    name: dict[str, Any] = {} if name_field is None else {name_field: target.name}
    return TargetFields(kind, target.region_id, target.zone_id or None, target.service_id or None, **name)
