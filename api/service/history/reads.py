"""The queries of the history's database, from any process of the node. Only the consensus process has the database."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Generic, TypeVar

from msgspec import Struct

from artemis.api.load.processes import Processes
from artemis.api.service.history import queries
from artemis.api.service.history.outages import queries as outage_queries
from artemis.api.service.history.outages.queries import OutageSelection, StoredOutages
from artemis.api.service.history.queries import Candidates, Selection, Series
from artemis.api.service.history.recorder import Recorder
from artemis.errors import Unavailable

T = TypeVar("T")


class Stored(Struct, Generic[T], frozen=True):
    """What the database has, after the recorder has written its queue."""

    found: T | None
    """None if the database cannot be read."""
    problem: str | None
    """Why the result may lack events that this member has applied."""


class StoredHistory:
    """Each method runs the function of ``queries`` that has its name. ``outages`` runs ``outage_queries``."""

    def __init__(self, recorder: Recorder, processes: Processes) -> None:
        async def select(selection: Selection) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.select(each, selection)))

        async def latest(service_id: str, instance_id: str, limit: int) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.latest(each, service_id, instance_id, limit)))

        async def outage_start(service_id: str) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.outage_start(each, service_id)))

        async def series(service_id: str, width_s: int, since_s: int) -> Stored[Series]:
            return Stored(*await recorder.read(lambda each: queries.series(each, service_id, width_s, since_s)))

        async def outages(selection: OutageSelection) -> Stored[StoredOutages]:
            return Stored(*await recorder.read(lambda each: outage_queries.select(each, selection)))

        self._select = processes.in_consensus("history", select)
        self._latest = processes.in_consensus("history-latest", latest)
        self._outage_start = processes.in_consensus("history-outage-start", outage_start)
        self._series = processes.in_consensus("history-series", series)
        self._outages = processes.in_consensus("history-outages", outages)

    async def select(self, selection: Selection) -> Stored[Candidates]:
        return await _or_problem(self._select(selection))

    async def latest(self, service_id: str, instance_id: str, limit: int) -> Stored[Candidates]:
        return await _or_problem(self._latest(service_id, instance_id, limit))

    async def outage_start(self, service_id: str) -> Stored[Candidates]:
        return await _or_problem(self._outage_start(service_id))

    async def series(self, service_id: str, width_s: int, since_s: int) -> Stored[Series]:
        return await _or_problem(self._series(service_id, width_s, since_s))

    async def outages(self, selection: OutageSelection) -> Stored[StoredOutages]:
        return await _or_problem(self._outages(selection))


async def _or_problem(call: Awaitable[Stored[T]]) -> Stored[T]:
    try:
        return await call
    except Unavailable as exc:  # a worker got no response from the consensus process
        return Stored(None, exc.message)
