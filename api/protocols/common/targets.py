"""Helpers for views, which list instances in the formats of other systems, such as Prometheus or Envoy.

Those systems reject a whole response for one invalid value, and silently keep their old data. So a view skips the
instances that it cannot represent.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable
from sys import getsizeof

import msgspec

from artemis.api.common.text import shown
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.discovery.omissions import Requirement, SkipReason
from artemis.api.service.discovery.routing import Endpoint, RoutingTable
from artemis.model import Instance, InstanceKey, Record, encode_instance, key_of
from artemis.regions.ids import plain_id

logger = logging.getLogger(__name__)

REGION = "dc1"
"""The datacenter name in DNS and Consul if this node has no region."""

SEPARATOR = b",\n"
JSON_LINE = b"%b" + SEPARATOR
"""Formats one element of a JSON list. A view encodes each instance as one such line."""


def without_region(record: Record, *, in_instance_id: bool) -> Record:
    """Return a record imported from another region without the ``@region`` suffix in its service id, for protocols that
    convey the region in another way.

    ``in_instance_id``: remove the region from the instance id too. The result is only good for encoding.
    """
    instance = record.instance
    instance_id = plain_id(instance.instance_id) if in_instance_id else instance.instance_id
    plain = instance.replace(service_id=plain_id(instance.service_id), instance_id=instance_id)
    return msgspec.structs.replace(record, encoded=encode_instance(plain))


class SkippedInstances:
    """Counts and logs the instances that a view cannot represent, once per view and reason."""

    SEEN_BYTES_MAX = 4 * 1024 * 1024
    """Remembers about 10,000 reported instances. Beyond that, the oldest are reported again."""
    NAMED_MAX = 5

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, SkipReason]] = Counter()
        """The number of skipped instances, by view and reason."""
        self._seen: BoundedCache[tuple[str, SkipReason, InstanceKey], None] = BoundedCache(
            self.SEEN_BYTES_MAX, lambda key, _: 300 + sum(map(getsizeof, msgspec.structs.astuple(key[2])))
        )

    def endpoints(
        self,
        view: str,
        records: Iterable[Record],
        table: RoutingTable,
        requirement: Requirement = Requirement.HOST_AND_PORT,
    ) -> list[Endpoint]:
        """The endpoints of ``records`` in the routing ``table``, skipping those that do not meet ``requirement``."""
        found: list[Endpoint] = []
        skipped: dict[SkipReason, list[Instance]] = {"no-host": [], "no-port": [], "host-name": []}
        for record in records:
            endpoint = table.endpoint(record)
            if endpoint is None:
                skipped["no-host"].append(record.instance)
            elif reason := requirement.skip_reason(endpoint.port, is_name=endpoint.is_name):
                skipped[reason].append(record.instance)
            else:
                found.append(endpoint)
        for reason, instances in skipped.items():
            self.add(view, reason, instances)
        return found

    def add(self, view: str, reason: SkipReason, instances: Iterable[Instance]) -> None:
        """Record that ``view`` skips ``instances``, and log the first few that are new."""
        new: list[Instance] = []
        for instance in instances:
            key = (view, reason, key_of(instance))
            if key not in self._seen:
                self._seen.put(key, None)
                new.append(instance)
        if new:
            self.report(view, reason, new)

    def report(self, view: str, reason: SkipReason, instances: list[Instance]) -> None:
        """Count and log instances that were not reported before."""
        self.counts[view, reason] += len(instances)
        names = [f"{shown(each.service_id)} {shown(each.instance_id)}" for each in instances[: self.NAMED_MAX]]
        more = f" and {len(instances) - len(names)} more" if len(instances) > len(names) else ""
        logger.warning("%s does not show %s%s: %s", view, ", ".join(names), more, reason)
