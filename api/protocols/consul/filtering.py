"""Applies ``?filter=`` and other conditions to results, without blocking the event loop or other filters.

A regular expression cannot be interrupted, but RE2 bounds its work by the size of the compiled pattern times the length
of the text. That product is the *cost* of a match. Cheap matches, which are nearly all, run on the event loop. Costly
ones take turns in a thread, where RE2 releases the interpreter lock. The costliest are refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import thread_time
from typing import Any, NamedTuple, TypeVar

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.load.queue import Client
from artemis.api.protocols.consul.selectors import Schema
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer
from artemis.api.service.text import shown
from artemis.api.service.work import WorkStopped, hold, wait_for

T = TypeVar("T")
Predicate = Callable[[Any], bool]
Expression = Callable[[Any, "Evaluation"], Awaitable[bool]]

COST_PER_WORK = 200
"""A unit of cost takes up to 10 ns, and a unit of work in ``slicing`` about 2 µs."""
INLINE_COST_MAX = 400_000
COST_MAX = 100_000_000
"""About one second at worst. A pattern of 100 instructions may search the longest value that can be stored."""
PATTERN_BYTES_MAX = 64 * 1024
"""Memory for one compiled regular expression."""
BYTES_PER_CHARACTER = 200
"""Memory for the rest of a compiled expression, for each character of its text."""
COMPILED_BYTES_MAX = 2 * 1024 * 1024


class SharedThread:
    """A thread that clients use in turn. Each has one job in its queue at most, however many requests it sends."""

    def __init__(self, name: str) -> None:
        self._executor = ThreadPoolExecutor(1, name)
        self._jobs: dict[Client, asyncio.Future[None]] = {}
        """For each client with jobs, a future that is done when the last of them has ended."""

    async def run(self, client: Client, job: Callable[[], T]) -> T:
        """Return the result of ``job``. Raises ``WorkStopped``; a job that has not begun by then is dropped."""
        loop = asyncio.get_running_loop()
        earlier, ended = self._jobs.get(client), loop.create_future()
        self._jobs[client] = ended

        def end(_: object = None) -> None:
            ended.set_result(None)
            if self._jobs[client] is ended:
                del self._jobs[client]

        running = None
        try:
            if earlier is not None:
                await wait_for(earlier)
            running = loop.run_in_executor(self._executor, job)
            return await wait_for(running)
        finally:
            if running is not None:
                running.cancel()
            if earlier is None or earlier.done():
                end()
            else:
                earlier.add_done_callback(end)


class Evaluation(Slicer):
    """Counts the work of one request's filter, and runs its regular expressions."""

    def __init__(self, thread: SharedThread, client: Client, timeout_ms: int) -> None:
        """``timeout_ms``: the CPU time that all matches together may take."""
        super().__init__(LIGHT_BATCH_SIZE)
        self._thread = thread
        self._client = client
        self._timeout_ms = timeout_ms
        self._matching_s = 0.0

    async def search(self, pattern: Any, text: str) -> bool:
        """Whether an RE2 pattern occurs in ``text``. Raises ``HTTPException`` (400) and ``WorkStopped``."""
        data = text.encode(errors="replace")
        cost = pattern.programsize * len(data)
        if cost > COST_MAX:
            raise bad_request(f"filter: {shown(pattern.pattern)} is too complex for a value of {len(data)} bytes")
        if cost <= INLINE_COST_MAX:
            found, seconds = _timed_search(pattern, data)
            await self.spend(2 + cost // COST_PER_WORK)
        else:
            found, seconds = await self._thread.run(self._client, partial(_timed_search, pattern, data))
        self._matching_s += seconds
        if self._matching_s * 1000 > self._timeout_ms:
            raise WorkStopped(f"filter: its regular expressions exceeded the request timeout of {self._timeout_ms} ms")
        return found


def _timed_search(pattern: Any, data: bytes) -> tuple[bool, float]:
    began = thread_time()
    return pattern.search(data) is not None, thread_time() - began


class RowFilter(NamedTuple):
    """The conditions that each element of a result has to meet."""

    conditions: Sequence[Predicate] = ()
    expression: Callable[[Any], Awaitable[bool]] | None = None

    @property
    def accepts_all(self) -> bool:
        return not self.conditions and self.expression is None

    async def accepts(self, row: object) -> bool:
        """Whether ``row`` meets all conditions. Raises ``HTTPException`` (400) and ``WorkStopped``."""
        if not all(condition(row) for condition in self.conditions):
            return False
        return self.expression is None or await self.expression(row)


class Filters:
    """Compiles the filters of one node's requests."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._compiler = SharedThread("consul-filter")
        self._matcher = SharedThread("consul-regex")
        self._compiled: BoundedCache[tuple[str, int], Expression] = BoundedCache(COMPILED_BYTES_MAX, _compiled_bytes)
        """By text and by the identity of the schema, which is a constant."""

    async def of(self, request: ApiRequest, schema: Schema, *conditions: Predicate | None) -> RowFilter:
        """The filter expression of a request, if any, together with ``conditions``. Raises ``HTTPException`` (400)."""
        given = [each for each in conditions if each is not None]
        text = request.parameters.get("filter")
        if not text:
            return RowFilter(given)
        client = self._deps.resources.client_of(request.scope)
        # A blocking query keeps its patterns while it waits. The first is free, like the rest of a request.
        hold(max(0, text.count("matches") - 1) * PATTERN_BYTES_MAX)
        expression = self._compiled.get((text, id(schema)))
        if expression is None:
            expression = await self._compiler.run(client, partial(_compile, text, schema))
            self._compiled.put((text, id(schema)), expression)
        timeout_ms = request.parsed(self._deps.options.named_timeout_ms) or self._deps.settings.request_timeout_ms
        evaluation = Evaluation(self._matcher, client, timeout_ms)
        return RowFilter(given, lambda row: expression(row, evaluation))


def _compiled_bytes(key: tuple[str, int], _expression: Expression) -> int:
    text, _ = key
    return ENTRY_OVERHEAD_BYTES + len(text) * BYTES_PER_CHARACTER + text.count("matches") * PATTERN_BYTES_MAX


def _compile(text: str, schema: Schema) -> Expression:
    # Imported here, so that only nodes that get a filter spend time and memory on the parser.
    from artemis.api.protocols.consul.expressions import InvalidExpression, compile_expression

    try:
        return compile_expression(text, schema)
    except InvalidExpression as exc:
        raise bad_request(f"filter: {exc}") from None
