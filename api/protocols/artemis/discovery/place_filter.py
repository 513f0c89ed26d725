"""The query parameters ``region_id`` and ``zone_id``: only instances of these places (``java-http.md`` 6.2).

Several values are separated by commas or given in several parameters. ``region_ids``, ``regionIds`` and the same for
zones mean the same. ``regionId`` and ``zoneId`` are no filters: Java clients send their own place with every request,
and see the instances of all places.
"""

from __future__ import annotations

from artemis.api.http.cache import Wanted
from artemis.api.http.requests import ApiRequest
from artemis.model import Instance, canonical

_REGIONS = frozenset(("region_id", "region_ids", "regionids"))
_ZONES = frozenset(("zone_id", "zone_ids", "zoneids"))


def read_filter(request: ApiRequest) -> Wanted | None:
    """None if the request names no place. Only the query of GET does."""
    if request.method != "GET":
        return None
    query = request.query
    regions, zones = (
        frozenset(
            canonical(item) for name, value in query if name.lower() in names for item in value.split(",") if item
        )
        for names in (_REGIONS, _ZONES)
    )

    def wanted(instance: Instance) -> bool:
        return (not regions or canonical(instance.region_id) in regions) and (
            not zones or canonical(instance.zone_id) in zones
        )

    return wanted if regions or zones else None
