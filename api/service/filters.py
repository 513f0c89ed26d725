"""Functions of a deployment that leave instances out of look-ups (``docs/traffic.md``).

An installed package names them in the entry point group ``artemis.discovery_filters``. Each gets a service id and all
its instances, which it cannot change, and returns those to show. It runs in a thread when the service has changed, and
the result is kept until the next change. Watches, deltas and pushes are not filtered.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from importlib.metadata import entry_points
from types import MappingProxyType

from artemis.model import Instance, Record, key_of

logger = logging.getLogger(__name__)

GROUP = "artemis.discovery_filters"
SECONDS_MAX = 0.2
"""Time for one service. Look-ups wait for it."""

Filter = Callable[[str, tuple[Instance, ...]], Iterable[Instance]]


def installed() -> dict[str, Filter]:
    """The filters of this Python environment by name. One that cannot be loaded is logged and left out."""
    found: dict[str, Filter] = {}
    for entry in entry_points(group=GROUP):
        try:
            found[entry.name] = entry.load()
        except Exception:
            logger.exception("the discovery filter %s cannot be loaded; look-ups go on without it", entry.name)
    return found


class DiscoveryFilters:
    """Applies all filters, one after the other."""

    def __init__(self, filters: Mapping[str, Filter]) -> None:
        self._filters = dict(filters)

    async def kept(self, service_id: str, records: tuple[Record, ...]) -> tuple[Record, ...]:
        """The records that all filters show. A filter that fails is logged and skipped; one that takes too long is
        switched off, because its thread may never end."""
        for name, chosen in list(self._filters.items()):
            try:
                # A timeout needs a task, and look-ups have none.
                work = asyncio.to_thread(_keys, chosen, service_id, records)
                keys = await asyncio.create_task(asyncio.wait_for(work, SECONDS_MAX))
            except TimeoutError:
                self._filters.pop(name, None)
                text = "the discovery filter %s took more than %g s for %s; it is off until the node restarts"
                logger.error(text, name, SECONDS_MAX, service_id)
            except Exception:
                logger.exception("the discovery filter %s failed for %s and was skipped", name, service_id)
            else:
                records = tuple(record for record in records if key_of(record.instance) in keys)
        return records


def _keys(chosen: Filter, service_id: str, records: tuple[Record, ...]) -> set[object]:
    return {key_of(each) for each in chosen(service_id, tuple(_unchangeable(record.instance) for record in records))}


def _unchangeable(instance: Instance) -> Instance:
    """Instances are immutable but for their metadata, which belongs to the replicated state."""
    return instance if instance.metadata is None else instance.replace(metadata=MappingProxyType(instance.metadata))
