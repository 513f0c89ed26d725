"""How many services have an ongoing outage.

No source knows them all. The replicated state has the causes that page: losses, interruptions, and instances that fail.
A member's history also has the others, but may be off or have a gap.
"""

from __future__ import annotations

from artemis.access.scopes import ServiceScope
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.outages.listing import OutageList
from artemis.api.service.outages.lost_services import LossService
from artemis.api.service.reports.counts import ServiceCounter
from artemis.api.service.slicing import slices


async def count_services_down(
    losses: LossService, counter: ServiceCounter, outages: OutageList, scope: ServiceScope | None
) -> int:
    """Count the local services in ``scope`` whose outage pages, or is ongoing and neither orderly nor dismissed.

    The work is bounded by the quotas, the limits on losses, and the outages' share of ``history_bytes``.
    """
    reported = [each.key.service_id for each in losses.current()]
    reported += [each.key.service_id for each in losses.interruptions()]
    down = {service_id async for some in slices(reported) for service_id in some if may_read(scope, service_id)}
    async for service_id, counts in counter.unserved(lambda service_id: may_read(scope, service_id)):
        if counts.is_faulty:
            down.add(service_id)
    async for page in outages.ongoing(scope, has_orderly=False):
        # A history that is behind gives an end to the periods that may have ended.
        down.update(each.service_id for each in page if each.until_ms is None and each.notes.dismissal is None)
    return len(down)
