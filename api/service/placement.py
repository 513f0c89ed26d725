"""Which regions and zones a node serves (``java-http.md`` 4.2, 6.1)."""

from __future__ import annotations

from artemis.api.common.errors import PermissionDenied
from artemis.api.config.settings import HttpSettings


class Placement:
    """Compares the region and zone of a client or an instance with those of this node."""

    def __init__(self, settings: HttpSettings) -> None:
        self._region_id = "" if settings.any_region else settings.region_id
        self._zone_id = "" if settings.any_zone else settings.zone_id
        self.is_restricted = bool(self._region_id or self._zone_id)

    def region_mismatch(self, region_id: str | None) -> str | None:
        """An error message if this node does not serve the region, else None."""
        return _mismatch("regionId", region_id, self._region_id)

    def zone_mismatch(self, zone_id: str | None) -> str | None:
        """An error message if this node does not serve the zone, else None."""
        return _mismatch("zoneId", zone_id, self._zone_id)

    def check(self, region_id: str | None, zone_id: str | None) -> None:
        """Raise ``PermissionDenied`` unless this node serves both the region and the zone."""
        if self.is_restricted and (mismatch := self.region_mismatch(region_id) or self.zone_mismatch(zone_id)):
            raise PermissionDenied(mismatch)


def _mismatch(field: str, given: str | None, required: str) -> str | None:
    """The message of the Java server. ``required`` is empty if any value is accepted."""
    if not required or (given or "").lower() == required.lower():
        return None
    given = "null" if given is None else given
    return f"{field} is not the same as the registry node. {field}: {given}, registry node.{field}: {required}"
