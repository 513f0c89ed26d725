"""Discovery filters: user-supplied functions that hide instances from lookups (``docs/traffic.md``).

An installed package declares them in the entry point group ``artemis.discovery_filters``. Each gets a service id and
the service's instances, which it cannot modify, and returns those to show. It runs in a thread after the service has
changed, and the result is cached. Watches, deltas and pushes are not filtered.

After a timeout, lookups skip the filter for ``BACKOFF_S_MIN``. That pause doubles with each further timeout, up to
``BACKOFF_S_MAX``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import entry_points
from math import inf
from time import monotonic
from types import MappingProxyType

from artemis.common.backoff import ExponentialBackoff
from artemis.model import Instance, Record, key_of

logger = logging.getLogger(__name__)

GROUP = "artemis.discovery_filters"
TIMEOUT_S = 0.2
"""Timeout of one filter for one service. Lookups wait for it."""
BACKOFF_S_MIN = 1.0
BACKOFF_S_MAX = 60.0
THREADS_PER_FILTER = 8

Filter = Callable[[str, tuple[Instance, ...]], Iterable[Instance]]


def installed() -> dict[str, Filter]:
    """Return the installed filters by name. One that cannot be loaded is logged and omitted."""
    found: dict[str, Filter] = {}
    for entry in entry_points(group=GROUP):
        try:
            found[entry.name] = entry.load()
        except Exception:
            logger.exception("the discovery filter %s cannot be loaded; lookups continue without it", entry.name)
    return found


class DiscoveryFilters:
    """Applies the filters in order, skipping any that fails or has recently timed out."""

    def __init__(self, filters: Mapping[str, Filter]) -> None:
        self._runners = [_FilterRunner(name, function) for name, function in filters.items()]

    @property
    def generation(self) -> int:
        """A number that grows whenever a suspended filter becomes due for a retry.

        A cache must read it before calling ``apply`` and store it with the result. Otherwise a result computed without
        the filter would be served until the service changes.
        """
        return sum(runner.suspensions - runner.is_suspended for runner in self._runners)

    async def apply(self, service_id: str, records: tuple[Record, ...]) -> tuple[Record, ...]:
        """Return the records that no filter hides."""
        for runner in self._runners:
            if not runner.is_suspended:
                records = await runner.apply(service_id, records)
        return records


class _FilterRunner:
    """Runs one filter with a timeout, and suspends it with exponential backoff when it exceeds that."""

    def __init__(self, name: str, function: Filter) -> None:
        self._name = name
        self._function = function
        # A thread cannot be interrupted. With a pool of its own, a filter that hangs cannot starve other work.
        self._threads = ThreadPoolExecutor(THREADS_PER_FILTER, "filter")
        self._retry_at = -inf
        self._backoff = ExponentialBackoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self.suspensions = 0

    @property
    def is_suspended(self) -> bool:
        return monotonic() < self._retry_at

    async def apply(self, service_id: str, records: tuple[Record, ...]) -> tuple[Record, ...]:
        call = asyncio.get_running_loop().run_in_executor(self._threads, self._visible_keys, service_id, records)
        await asyncio.wait([call], timeout=TIMEOUT_S)
        if call.cancel():
            self._suspend(service_id)
        elif (error := call.exception()) is not None:
            text = "the discovery filter %s failed for %s and was skipped"
            logger.error(text, self._name, service_id, exc_info=error)
        else:
            keys = call.result()
            return tuple(record for record in records if key_of(record.instance) in keys)
        return records

    def _suspend(self, service_id: str) -> None:
        if self.is_suspended:
            return  # concurrent lookups time out together, and count as one failure
        now = monotonic()
        # Reset by time and not by a successful call: a filter may be slow for only one of the services.
        if now - self._retry_at > BACKOFF_S_MAX:
            self._backoff.reset()
        delay_s = self._backoff.next_delay_s()
        self._retry_at = now + delay_s
        self.suspensions += 1
        text = "the discovery filter %s took more than %g s for %s; it is skipped for %g s"
        logger.error(text, self._name, TIMEOUT_S, service_id, delay_s)

    def _visible_keys(self, service_id: str, records: tuple[Record, ...]) -> set[object]:
        instances = tuple(_read_only(record.instance) for record in records)
        return {key_of(instance) for instance in self._function(service_id, instances)}


def _read_only(instance: Instance) -> Instance:
    """Protect the metadata, which is the only mutable part of an instance and belongs to the replicated state."""
    return instance if instance.metadata is None else instance.replace(metadata=MappingProxyType(instance.metadata))
