"""The filters, sort order and position of a list page, which its links and its API request share.

Filters and sorting apply to the whole list, not only to the visible page.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from urllib.parse import urlencode

from starlette.datastructures import QueryParams

from artemis.api.console.api_client import ApiClient, Row

COMMAND_FILTERS = ("health", "group", "tag", "metadata", "zone", "team")
"""The filters that the ``artemis`` command also accepts as options."""
INSTANCE_FILTERS = (*COMMAND_FILTERS, "region", "machine")
"""The parameters of the API that select instances."""
REPEATABLE = ("tag", "metadata")


@dataclass(frozen=True)
class Listing:
    """One page of a list. Templates use it to link to the same list with another filter, order or position."""

    page: str
    params: tuple[tuple[str, str], ...]
    """The filters and ``sort``, named as in the API."""
    after: str = ""
    service: str = ""
    """The service whose page this is, if any."""
    period: str = ""
    """The period of that service's chart, which the links keep."""

    @classmethod
    def parse(
        cls, page: str, query: QueryParams, filters: Iterable[str], service: str = "", default_sort: str = ""
    ) -> Listing:
        """Take ``text``, ``trouble``, ``sort`` and ``filters`` from the query of a page. Empty fields are dropped."""
        names = ("text", "trouble", *filters, "sort")
        params = [(name, value.strip()) for name in names for value in query.getlist(name) if value.strip()]
        if default_sort and not query.get("sort"):
            params.append(("sort", default_sort))
        return cls(page, tuple(dict.fromkeys(params)), query.get("after", ""), service)

    def values(self, name: str) -> list[str]:
        return [value for key, value in self.params if key == name]

    def value(self, name: str) -> str:
        return next(iter(self.values(name)), "")

    @property
    def is_filtered(self) -> bool:
        return any(name not in ("sort", "from") for name, _ in self.params)

    def url(self, after: str = "") -> str:
        """Return the link to this list, at its start or at a cursor."""
        given = ("id", self.service), ("period", self.period), *self.params, ("after", after)
        params = [(name, value) for name, value in given if value]
        return f"{self.page}?{urlencode(params)}" if params else self.page

    def with_period(self, period: str) -> Listing:
        return replace(self, period=period)

    def url_with(self, name: str, value: str) -> str:
        """Return the link to the start of this list with one parameter added or replaced. An empty value removes it."""
        kept = [each for each in self.params if each[0] != name or (name in REPEATABLE and each[1] != value)]
        return replace(self, params=(*kept, (name, value))).url()

    def unfiltered_url(self) -> str:
        return replace(self, params=tuple(each for each in self.params if each[0] in ("sort", "from"))).url()

    def service_url(self, service: str) -> str:
        """Return the link to a service's page, with the same instance filters."""
        return Listing("service", tuple(each for each in self.params if each[0] in INSTANCE_FILTERS), "", service).url()

    def sort_url(self, column: str) -> str:
        """Return the link that sorts by ``column``, or reverses the order if the list is sorted by it already."""
        return self.url_with("sort", f"-{column}" if self.value("sort") == column else column)

    def direction(self, column: str) -> str | None:
        """Return the ``aria-sort`` value of a column, or None if the list is not sorted by it."""
        return {column: "ascending", f"-{column}": "descending"}.get(self.value("sort"))

    def api_path(self, route: str) -> str:
        """Return the path and query of the API request for this page, relative to ``/api/``."""
        params = self._api_params()
        return f"{route}?{urlencode(params)}" if params else route

    async def read(self, api: ApiClient, route: str) -> Row:
        """Fetch this page from the API. If it is empty, it has ``hints``."""
        params = {"explain": ["true"]}
        for name, value in self._api_params():
            params.setdefault(name, []).append(value)
        return await api.read(route, **params)

    def _api_params(self) -> list[tuple[str, str]]:
        params = [("service", self.service), *self.params, ("after", self.after)]
        if self.value("trouble"):
            params.append(("warnings", "true"))  # operators who look for problems also want to see warnings
        return [(name, value) for name, value in params if value]

    def options(self) -> Iterator[str]:
        """Yield the filters as options of ``artemis``."""
        for name, value in self.params:
            if name in (*COMMAND_FILTERS, "from"):
                yield f"--{name}={value}"
