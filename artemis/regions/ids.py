"""Ids of imported services and instances: ``orders`` of the region ``eu`` is ``orders@eu`` in the importing cluster."""

from __future__ import annotations

from artemis.model import Instance, InstanceKey

REGION_NAME_LENGTH_MAX = 63
_REGION_NAME_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789_-")


def is_region_name(name: str) -> bool:
    """Whether a region with this name can be imported: ``[a-z0-9_-]{1,63}``."""
    return 0 < len(name) <= REGION_NAME_LENGTH_MAX and _REGION_NAME_CHARACTERS.issuperset(name)


def suffix_of(identifier: str) -> str | None:
    """The text after the last ``@`` of an id, or None if it has no ``@``."""
    return identifier.rpartition("@")[2] if "@" in identifier else None


def plain_id(identifier: str) -> str:
    """An imported service or instance id without its region."""
    return identifier.rpartition("@")[0]


def imported_instance(instance: Instance, region: str) -> Instance:
    """An instance of ``region`` as the importing cluster lists it."""
    return instance.replace(
        service_id=f"{instance.service_id}@{region}", instance_id=f"{instance.instance_id}@{region}"
    )


def imported_key(key: InstanceKey, region: str) -> InstanceKey:
    """The key that an instance of ``region`` has in the importing cluster."""
    return InstanceKey(key.region_id, f"{key.service_id}@{region}", f"{key.instance_id}@{region}")


def exported_key(key: InstanceKey) -> InstanceKey:
    """The key that an imported instance has in its own region."""
    return InstanceKey(key.region_id, plain_id(key.service_id), plain_id(key.instance_id))


class ReservedIds:
    """The ids that clients cannot write, because they end in ``@`` and the name of an imported region."""

    __slots__ = ("regions",)

    def __init__(self) -> None:
        self.regions: set[str] = set()

    def region_of(self, identifier: str) -> str | None:
        """The imported region that a canonical service or instance id names, or None for an ordinary id."""
        suffix = suffix_of(identifier)
        return suffix if suffix in self.regions else None

    def covers(self, key: InstanceKey) -> bool:
        """Whether the service id or the instance id of ``key`` is reserved."""
        return bool(self.regions) and bool(self.region_of(key.service_id) or self.region_of(key.instance_id))
