"""Applies ``?filter=`` and other conditions to results without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.protocols.consul.selectors import Schema

T = TypeVar("T")
Predicate = Callable[[Any], bool]


class RowFilter(NamedTuple):
    """The conditions that each element of a result has to meet."""

    conditions: Sequence[Predicate] = ()
    executor: Executor | None = None
    """Where conditions with regular expressions run. RE2 releases the interpreter lock while it matches."""

    async def select(self, rows: Sequence[T], decode: Callable[[T], object] = lambda row: row) -> Sequence[T]:
        """The rows that meet all conditions. The caller passes one slice at a time."""

        def matching() -> list[T]:
            decoded = zip(rows, map(decode, rows), strict=True)
            return [row for row, value in decoded if all(condition(value) for condition in self.conditions)]

        if not self.conditions or not rows:
            return rows
        if self.executor is None:
            return matching()
        return await asyncio.get_running_loop().run_in_executor(self.executor, matching)


class Filters:
    """Compiles the filters of one node's requests. They share one thread, so costly ones delay only each other."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "consul-filter")

    async def of(self, request: ApiRequest, schema: Schema, *conditions: Predicate | None) -> RowFilter:
        """The filter expression of a request, if any, together with ``conditions``. Raises ``HTTPException`` (400)."""
        given = [each for each in conditions if each is not None]
        text = dict(request.query).get("filter")
        if not text:
            return RowFilter(given)
        expression = await asyncio.get_running_loop().run_in_executor(self._thread, _compile, text, schema)
        return RowFilter([*given, expression], self._thread if "matches" in text else None)


def _compile(text: str, schema: Schema) -> Predicate:
    # Imported here, so that only nodes that get a filter spend time and memory on the parser.
    from artemis.api.protocols.consul.expressions import InvalidExpression, compile_expression

    try:
        return compile_expression(text, schema)
    except InvalidExpression as exc:
        raise bad_request(f"filter: {exc}") from None
