"""The header ``x-artemis-renewals``, which tells a client whether another process renews its leases too.

If a heartbeat request has this header, so does the response, with one comma-separated entry per instance in request
order: ``epoch:ttl:previous:current``. ``previous`` and ``current`` are the times of the previous renewal and of this
one, in milliseconds since the registration. The entry of an instance that was not renewed is empty.
"""

from __future__ import annotations

from collections.abc import Sequence

from artemis.api.http.responses import Headers
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.validation import ItemFailure, WriteItem
from artemis.model import identity

RENEWALS = b"x-artemis-renewals"
INSTANCES_MAX = 50
"""A larger heartbeat does not get the header, which has to fit into the 4 KiB that proxies allow for all headers."""


class RenewalTimes:
    """Builds the header for one heartbeat. Construct it before the leases are renewed, and call ``headers`` after."""

    def __init__(self, catalog: CatalogReads, items: Sequence[WriteItem]) -> None:
        self._catalog = catalog
        self._before = []
        if len(items) <= INSTANCES_MAX:
            for item in items:
                key = identity(item.region_id, item.service_id, item.instance_id)
                self._before.append((item, key, catalog.lease_of(key)))

    def headers(self, failures: Sequence[ItemFailure]) -> Headers:
        failed = {id(failure.item) for failure in failures} if failures else ()
        entries = []
        for item, key, before in self._before:
            after = self._catalog.lease_of(key)
            if id(item) in failed or before is None or after is None or before[0] != after[0]:
                entries.append(b"")
                continue
            epoch, ttl_ms, current_ms = after
            entries.append(b"%d:%d:%d:%d" % (epoch, ttl_ms, before[2], current_ms))
        return [(RENEWALS, b",".join(entries))] if entries else []
