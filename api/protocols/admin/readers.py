"""``GET …/api/status/readers``: who has recently read which services over HTTP, at any member.

A poller may reach another member or worker with each request. So its reads are merged before its interval is computed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from itertools import chain, zip_longest
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import read_number, read_parameters
from artemis.api.http.readers import READS_KEPT, WINDOW_S, ReaderIdentity, ReaderSample
from artemis.api.http.responses import ApiResponse
from artemis.api.load.processes import CALL_S
from artemis.api.protocols.admin.member_queries import QueryRouter, rows_for_reply
from artemis.api.protocols.admin.schemas import Reader, Readers, ReadersWarning
from artemis.api.protocols.common.bodies import to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, slices
from artemis.consensus.queries import TIMEOUT_S
from artemis.model import canonical

ROWS_MAX = 1_000
WAIT_MS_MAX = int(1000 * TIMEOUT_S)


class ListReaders(msgspec.Struct, tag=True):
    """The query to a member or a process. Its reply is ``ReaderTable``."""

    service_ids: list[str]
    scope: ServiceScope | None
    limit: int


class ReaderTable(msgspec.Struct):
    """The readers that one process or one member knows."""

    samples: list[ReaderSample]
    is_truncated: bool
    is_full: bool
    observed_ms: int
    lacks_worker: bool = False


class ReaderList:
    """Lists the recent readers of all processes of all members."""

    def __init__(self, deps: Dependencies, queries: QueryRouter) -> None:
        self._deps = deps
        self._queries = queries
        self._of_processes: Callable[[ListReaders], Awaitable[list[ReaderTable]]]
        self._of_processes = deps.processes.in_all("readers", self._of_process)
        timeout_s = CALL_S + 2 * TIMEOUT_S
        self._list_cluster = deps.processes.in_consensus("cluster-readers", self._of_cluster, timeout_s)
        queries.handle(ListReaders, self._of_node)

    async def get(self, request: DialectRequest) -> ApiResponse:
        """List the readers of each ``service``, or of any. Raises ``HTTPException`` for invalid parameters."""
        service_ids = [canonical(value) for name, value in request.query if name == "service"]
        others = [(name, value) for name, value in request.query if name != "service"]
        given = read_parameters(others, ("service", "limit", "wait", "consistency"))
        # A parameter spelled differently, such as ``Service``, was missed above and ends up in ``given``.
        service_ids = list(filter(None, [*service_ids, canonical(given.get("service"))]))
        limit = read_number(given, "limit", ROWS_MAX, range(1, ROWS_MAX + 1))
        wait_ms = read_number(given, "wait", WAIT_MS_MAX, range(1, WAIT_MS_MAX + 1), " milliseconds")
        scope = self._deps.layer.discovery.read_scope(request.principal, *service_ids)

        found = await self._list_cluster(ListReaders(service_ids, scope, limit), wait_ms)
        rows = [to_fields(row) async for some in slices(found.readers, HEAVY_BATCH_SIZE) for row in some]
        return respond(self._deps.node, request, {"readers": rows, "warnings": list(map(to_fields, found.warnings))})

    async def _of_process(self, query: ListReaders) -> ReaderTable:
        readers = self._deps.readers
        samples = await readers.samples(query.service_ids, query.scope)
        table = await _merged([ReaderTable(samples, False, readers.is_full, readers.observed_ms)], query.limit)
        return _fitting_into_reply(table)

    async def _of_node(self, query: ListReaders) -> ReaderTable:
        tables = await self._of_processes(query)
        table = await _merged(tables, query.limit)
        table.lacks_worker = len(tables) < self._deps.processes.count()
        return _fitting_into_reply(table)

    async def _of_cluster(self, query: ListReaders, wait_ms: int) -> Readers:
        # Ages can be merged only if all members measure them at about the same time.
        (by_member, missing), own = await asyncio.gather(
            self._queries.ask_peers(query, ReaderTable, wait_ms / 1000), self._of_node(query)
        )
        by_member[self._deps.node.status().node_id] = own
        table = await _merged(list(by_member.values()), query.limit)
        watchers = {sample.identity for sample in table.samples if sample.identity.watching}
        rows = []
        async for some in slices(table.samples, MEDIUM_BATCH_SIZE):
            rows += [_reader(sample) for sample in some if not _is_start_of_watch(sample, watchers)]
        rows.sort(key=lambda row: (not row.polling, -(row.interval_ms or 0), row.age_ms))
        return Readers(rows, list(_warnings(table, by_member, missing)))


async def _merged(tables: Sequence[ReaderTable], limit: int) -> ReaderTable:
    """Combine the reads of each reader, and keep the ``limit`` readers that are slowest to notice a drained
    instance."""
    ages: dict[ReaderIdentity, list[int]] = {}
    for table in tables:
        async for some in slices(table.samples):
            for sample in some:
                ages.setdefault(sample.identity, []).extend(sample.ages_ms)

    ranked: list[tuple[int, ReaderSample]] = []
    async for identities in slices(list(ages), MEDIUM_BATCH_SIZE):
        for identity in identities:
            sample = ReaderSample(identity, sorted(ages[identity])[:READS_KEPT])
            interval_ms = sample.interval_ms if sample.is_polling else None
            ranked.append((interval_ms or 0, sample))
    ranked.sort(key=itemgetter(0), reverse=True)
    # Consul readers without the ``passing`` filter also get unhealthy instances. Interleave these readers with the
    # slowest pollers, so that a truncated list shows both kinds.
    unfiltered = [sample for _, sample in ranked if sample.identity.passing is False][:limit]
    others = [sample for _, sample in ranked if sample.identity.passing is not False][:limit]
    in_turn = chain.from_iterable(zip_longest(others, unfiltered))
    return ReaderTable(
        [sample for sample in in_turn if sample is not None][:limit],
        is_truncated=len(ranked) > limit or any(table.is_truncated for table in tables),
        is_full=any(table.is_full for table in tables),
        observed_ms=min(table.observed_ms for table in tables),
    )


def _is_start_of_watch(sample: ReaderSample, watchers: Container[ReaderIdentity]) -> bool:
    """Whether a sample is only the first read of a watcher. Consul's clients read once before they can block."""
    if sample.identity.watching or len(sample.ages_ms) > 1:
        return False
    return replace(sample.identity, watching=True) in watchers


def _fitting_into_reply(table: ReaderTable) -> ReaderTable:
    samples = rows_for_reply(table.samples)
    return replace(table, samples=samples, is_truncated=table.is_truncated or len(samples) < len(table.samples))


def _reader(sample: ReaderSample) -> Reader:
    identity = sample.identity
    return Reader(
        address=identity.address,
        token=identity.token,
        subject=identity.subject,
        user_agent=identity.user_agent or None,
        protocol=identity.protocol,
        services=None if identity.services is None else list(identity.services),
        service_count=identity.service_count,
        age_ms=sample.ages_ms[0],
        interval_ms=sample.interval_ms,
        polling=sample.is_polling,
        watching=identity.watching,
        passing=identity.passing,
    )


def _warnings(
    merged: ReaderTable, by_member: Mapping[str, ReaderTable], missing: list[str]
) -> Iterator[ReadersWarning]:
    """Each reason why the list is incomplete."""
    if merged.is_truncated:
        text = "Only some readers are shown, the slowest pollers first. Name a service to see others."
        yield ReadersWarning("truncated", text)
    if missing:
        text = f"The readers of {', '.join(missing)} are missing: no response."
        yield ReadersWarning("no-response", text)
    for node_id, table in sorted(by_member.items()):
        if table.lacks_worker:
            yield ReadersWarning("no-response", f"The readers of a worker of {node_id} are missing: no response.")
        if table.is_full:
            yield ReadersWarning("table-full", f"Some readers of {node_id} are missing: its table is full.")
    if merged.observed_ms < 1000 * WINDOW_S:
        newest = min(sorted(by_member), key=lambda node_id: by_member[node_id].observed_ms)
        text = f"A process of {newest} started {merged.observed_ms // 1000} s ago, so earlier reads may be missing."
        yield ReadersWarning("restarted", text)
