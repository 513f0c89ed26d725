"""A simple reference model of which instances operators have drained, and a mirror built from the change feed."""

from __future__ import annotations

from artemis.changes import Change, Compacted
from artemis.model import Instance, InstanceKey, key_of
from artemis.registry import Registry
from artemis.traffic.model import Target


def same(one: str | None, other: str | None) -> bool:
    return (one or "").lower() == (other or "").lower()


def covers(target: Target, one: Instance) -> bool:
    """Whether an operation on ``target`` takes ``one`` out of traffic."""
    if not same(target.region_id, one.region_id):
        return False
    if target.kind == "server":
        return same(target.name, one.ip)
    if not same(target.service_id, one.service_id):
        return False
    if target.kind == "instance":
        return same(target.name, one.instance_id)
    in_group = target.kind == "zone" or same(target.name, one.group_id or "default")
    return same(target.zone_id, one.zone_id) and in_group


def looked_up(registry: Registry, service_id: str) -> dict[InstanceKey, Instance]:
    view = registry.service(service_id)
    return {} if view is None else {key_of(record.instance): record.instance for record in view.records}


class Mirror:
    """A client's copy of one service, loaded once and then updated only from the change feed."""

    def __init__(self, service_id: str) -> None:
        self.service_id = service_id
        self.revision = 0
        self.instances: dict[InstanceKey, Instance] = {}

    def follow(self, registry: Registry) -> str | None:
        """Apply all new changes. Describe any invalid change or mismatch with a lookup, or return None."""
        changes = registry.changes_since(self.revision)
        if isinstance(changes, Compacted) or registry.revision < self.revision:
            self.instances = looked_up(registry, self.service_id)
        else:
            for change in changes:
                if (wrong := self._hear(change)) is not None:
                    return wrong
        self.revision = registry.revision
        found = looked_up(registry, self.service_id)
        return None if self.instances == found else f"changes lead to {list(self.instances)}, look-ups to {list(found)}"

    def _hear(self, change: Change) -> str | None:
        if change.type == "reload" or change.service_id != self.service_id:
            return None
        key = key_of(change.instance)
        if (key in self.instances) == (change.type == "new"):
            return f"{change.type} of {key} at revision {change.revision} does not fit what was told before"
        if change.type == "delete":
            del self.instances[key]
        else:
            self.instances[key] = change.instance
        return None
