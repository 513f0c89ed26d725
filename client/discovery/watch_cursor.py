"""The cursor of ``watch``. No IO."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from artemis.client.connection.call import Call
from artemis.client.connection.cursor import ReadReason, RevisionCursor
from artemis.client.connection.responses import PollResult
from artemis.client.discovery.calls import ServiceCalls
from artemis.client.results import Services, WatchBookmark, WatchChanges, WatchState
from artemis.errors import InvalidInput

WAIT_S_MAX = 300.0
"""The longest poll that nodes accept by default."""


class WatchCursor(RevisionCursor[WatchState | WatchChanges | WatchBookmark]):
    """Watches some or all services."""

    def __init__(
        self,
        calls: ServiceCalls,
        services: str | Sequence[str] | None,
        since: int | None,
        wait_s: float,
        *,
        reloads: bool = False,
    ) -> None:
        """The arguments are those of ``watch``. Raises ``InvalidInput``."""
        self._service_ids = _check_arguments(services, since, wait_s)
        super().__init__(calls.factory, since, wait_s)
        self._calls = calls
        self._reloads = reloads
        calls.poll(self._service_ids, since or 0, 1)  # raises if the URL would be too long

    def _read_call(self) -> Call[Services]:
        return self._calls.read(self._service_ids)

    def _on_read(self, call: Call[Services], result: Services, because: ReadReason) -> tuple[int, WatchState]:
        revision = result.revision or 0
        services = tuple(service for service in result.services if service.instances)
        return revision, WatchState(because=because, services=services, revision=revision)

    def _poll_call(self, revision: int, wait_ms: int) -> Call[PollResult]:
        return self._calls.poll(self._service_ids, revision, wait_ms, reloads=self._reloads)

    def _changes_event(self, result: WatchChanges) -> WatchChanges | WatchBookmark:
        return result if result.changes else WatchBookmark(revision=result.revision)


def _check_arguments(services: str | Sequence[str] | None, since: int | None, wait_s: float) -> tuple[str, ...] | None:
    """Validate the arguments of ``watch``. Return the distinct service IDs, or None for all services."""
    if since is not None and (isinstance(since, bool) or not isinstance(since, int) or since < 0):
        raise InvalidInput("since", f"must be a revision (0 or higher), not {since!r}")
    if not isinstance(wait_s, int | float) or not 0 < wait_s <= WAIT_S_MAX:
        raise InvalidInput("wait_s", f"must be above 0 and at most {WAIT_S_MAX:g} seconds, not {wait_s!r}")
    if services is None:
        return None
    if not isinstance(services, Iterable):
        raise InvalidInput("services", f"must be service IDs, not {services!r}")
    names = (services,) if isinstance(services, str) else tuple(services)
    for name in names:
        if not isinstance(name, str) or not name.strip() or "," in name:
            raise InvalidInput("services", f"must be service IDs without commas, not {name!r}")
    if not names:
        raise InvalidInput("services", "must not be empty; use None to watch all services")
    return tuple(dict.fromkeys(names))
