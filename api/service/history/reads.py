"""The queries of the history's database, from any process of the node. Only the consensus process has the database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar, TypeVarTuple

from msgspec import Struct

from artemis.api.load.processes import Processes
from artemis.api.service.history import queries
from artemis.api.service.history.outages import queries as outage_queries
from artemis.api.service.history.outages.queries import OutageSelection, StoredOutages
from artemis.api.service.history.queries import AddressSelection, Candidates, Departures, Selection, Series
from artemis.api.service.history.recorder import Recorder
from artemis.errors import Unavailable

T = TypeVar("T")
Args = TypeVarTuple("Args")


class Stored(Struct, Generic[T], frozen=True):
    """What the database has, after the recorder has written its queue."""

    found: T | None
    """None if the database cannot be read."""
    problem: str | None
    """Why the result may lack events that this member has applied."""


class StoredHistory:
    """Each attribute runs the function of ``queries`` that has its name. ``outages`` runs ``outage_queries``."""

    def __init__(self, recorder: Recorder, processes: Processes) -> None:
        async def select(selection: Selection) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.select(each, selection)))

        async def latest(service_id: str, instance_id: str, limit: int) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.latest(each, service_id, instance_id, limit)))

        async def outage_start(service_id: str) -> Stored[Candidates]:
            return Stored(*await recorder.read(lambda each: queries.outage_start(each, service_id)))

        async def departures(selection: AddressSelection) -> Stored[Departures]:
            return Stored(*await recorder.read(lambda each: queries.departures(each, selection)))

        async def series(service_id: str, width_s: int, since_s: int) -> Stored[Series]:
            return Stored(*await recorder.read(lambda each: queries.series(each, service_id, width_s, since_s)))

        async def outages(selection: OutageSelection) -> Stored[StoredOutages]:
            return Stored(*await recorder.read(lambda each: outage_queries.select(each, selection)))

        self.select = _in_consensus(processes, "history", select)
        self.latest = _in_consensus(processes, "history-latest", latest)
        self.outage_start = _in_consensus(processes, "history-outage-start", outage_start)
        self.departures = _in_consensus(processes, "history-departures", departures)
        self.series = _in_consensus(processes, "history-series", series)
        self.outages = _in_consensus(processes, "history-outages", outages)


def _in_consensus(
    processes: Processes, name: str, query: Callable[[*Args], Awaitable[Stored[T]]]
) -> Callable[[*Args], Awaitable[Stored[T]]]:
    """Like ``Processes.in_consensus``, but a failed call becomes the ``problem`` of its result."""
    remote = processes.in_consensus(name, query)

    async def call(*args: *Args) -> Stored[T]:
        try:
            return await remote(*args)
        except Unavailable as exc:  # a worker got no response from the consensus process
            return Stored(None, exc.message)

    return call
