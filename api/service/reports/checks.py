"""Searches and paginates health checks in the local state. The caller must first wait for its read consistency."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.checks.targets import describe_target
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.checks.service import CheckView, view_of
from artemis.api.service.checks.text import status_text
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, slices
from artemis.api.service.sorting import Cursor, first_rows
from artemis.checks.table import Check
from artemis.model import Verdict, canonical
from artemis.registry import Registry

ROWS_MAX = 1_000
VERDICTS_WORST_FIRST: tuple[Verdict, ...] = ("failing", "held", "starting", "warning", "passing")


class CheckQuery(NamedTuple):
    """Selects one page of checks. Strings are canonical, and an empty one matches everything."""

    service_id: str = ""
    instance_id: str = ""
    verdict: Verdict | None = None
    limit: int = ROWS_MAX
    text: str = ""
    worst_first: bool = False
    """Sort by verdict, service and instance, instead of in order of registration."""
    after: Cursor = ()
    scope: ServiceScope | None = None


class CheckPage(NamedTuple):
    views: list[CheckView]
    counts: dict[Verdict, int]
    """The number of matching checks with each verdict, over all pages and ignoring the query's ``verdict``."""
    following: Cursor | None
    """The cursor of the next page, if there is one."""


async def list_checks(registry: Registry, query: CheckQuery) -> CheckPage:
    """One page of the matching checks."""
    if query == CheckQuery(limit=query.limit, after=query.after):
        matching, counts = _next_checks(registry, query), dict(registry.checks.table.verdict_counts)
    else:
        matching, counts = await _search(registry, query)

    def cursor_of(check: Check) -> Cursor:
        position = _position(check.id)
        if not query.worst_first:
            return position
        return str(VERDICTS_WORST_FIRST.index(check.verdict)), check.key.service_id, check.key.instance_id, *position

    # One row more than the limit tells whether there is a next page.
    rows = await first_rows([matching], cursor_of, query.after, query.limit + 1, descending=False)
    probers = registry.checks.probers(registry.expiry_clock_ms)
    views = [
        view_of(check, instance, probers)
        async for chunk in slices(rows[: query.limit], MEDIUM_BATCH_SIZE)
        for _, check in chunk
        if (instance := registry.subject_of(check)) is not None  # the instance may be gone by now
    ]
    following = rows[query.limit - 1][0] if len(rows) > query.limit else None
    return CheckPage(views, {verdict: counts[verdict] for verdict in VERDICTS_WORST_FIRST}, following)


def _position(check_id: int) -> Cursor:
    return (f"{check_id:020}",)


def _next_checks(registry: Registry, query: CheckQuery) -> list[Check]:
    """The checks of an unfiltered page in order of registration, and the one that follows them."""
    by_id = registry.checks.table.by_id
    ids = sorted(by_id)  # fast, because they are already in order
    start = bisect_right(ids, query.after, key=_position)
    return [by_id[check_id] for check_id in ids[start : start + query.limit + 1]]


async def _search(registry: Registry, query: CheckQuery) -> tuple[list[Check], dict[Verdict, int]]:
    """The matching checks of all pages, and ``CheckPage.counts``, for which it has to visit every check."""
    matching: list[Check] = []
    counts = Counter[Verdict]()
    batch_size = HEAVY_BATCH_SIZE if query.text else MEDIUM_BATCH_SIZE
    async for chunk in slices(list(registry.checks.table.by_id.values()), batch_size):
        for check in chunk:
            if _matches(registry, check, query):
                counts[check.verdict] += 1
                if query.verdict in (None, check.verdict):
                    matching.append(check)
    return matching, counts


def _matches(registry: Registry, check: Check, query: CheckQuery) -> bool:
    """Whether a check meets all conditions except the verdict."""
    key, status = check.key, check.status
    if query.service_id not in ("", key.service_id) or query.instance_id not in ("", key.instance_id):
        return False
    if not may_read(query.scope, key.service_id):
        return False
    if not query.text:
        return True
    instance = registry.subject_of(check)
    if instance is None:
        return False
    # Only what the list shows is searched: the query of a URL and the headers may hold secrets.
    target = describe_target(check.definition, instance)
    shown = key.service_id, key.instance_id, status.type, status.name or "", target, status_text(status)
    return query.text in canonical(" ".join(shown))
