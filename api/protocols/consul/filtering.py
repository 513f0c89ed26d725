"""Applies ``?filter=`` and other conditions to results, without blocking the event loop or other filters."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.protocols.consul.evaluation import PATTERN_BYTES_MAX, Evaluation, Expression, SharedThread
from artemis.api.protocols.consul.selectors import Schema
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.work import hold

Predicate = Callable[[Any], bool]

BYTES_PER_CHARACTER = 200
"""Estimated memory of a compiled filter per character of its text, excluding its regular expressions."""
COMPILED_BYTES_MAX = 2 * 1024 * 1024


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
        """Compiled filters, keyed by their text and the ``id`` of their schema. Schemas are constants."""

    async def of(self, request: ApiRequest, schema: Schema, *conditions: Predicate | None) -> RowFilter:
        """The filter expression of a request, if any, together with ``conditions``. Raises ``HTTPException`` (400)."""
        given = [each for each in conditions if each is not None]
        text = request.parameters.get("filter")
        if not text:
            return RowFilter(given)
        client = self._deps.resources.client_of(request.scope)
        # Charge the regular expressions to the request's memory, because a blocking query keeps them while it waits.
        # The first one counts as ordinary request overhead, which is not charged.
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
    # Imported on first use, so that a node that gets no filters does not load lark and RE2.
    from artemis.api.protocols.consul.expressions import InvalidExpression, compile_expression

    try:
        return compile_expression(text, schema)
    except InvalidExpression as exc:
        raise bad_request(f"filter: {exc}") from None
