"""The read of the table ``outages``. It runs in the reader's thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct, json

from artemis.api.common.integers import INT64_MAX
from artemis.api.service.history.model import Gap, Mark
from artemis.api.service.history.outages.model import PROGRESS_NAME, Kind, Outage
from artemis.api.service.history.progress import Progress
from artemis.api.service.history.queries import RESULT_BYTES_MAX
from artemis.api.service.history.schema import stored_name, to_json

if TYPE_CHECKING:
    from sqlite3 import Connection

_NEWEST_FIRST = "at DESC, revision DESC, place DESC"
# A wrong clock can put the end of a period before its start.
_OVERLAPS = "min(at, coalesce(until, at)) <= :until AND (until IS NULL OR max(at, until) >= :since)"
_outages_decoder = json.Decoder(list[Outage])


class Names(Struct, frozen=True):
    """The services with these canonical ids or prefixes, or all others."""

    exact: tuple[str, ...] = ()
    prefixes: tuple[str, ...] = ()
    is_negated: bool = False


class OutageSelection(Struct, frozen=True, kw_only=True):
    """One page of the periods that overlap a time range, the latest start first."""

    service_id: str
    """Canonical. Empty for all."""
    names: list[Names]
    """A service must be in each of these."""
    kinds: list[Kind]
    since_ms: int
    until_ms: int
    is_open_only: bool
    is_latest_only: bool
    """Of each service, only the last of the selected periods."""
    has_dismissed: bool
    before: tuple[int, ...] | None
    limit: int


class StoredOutages(Struct, frozen=True):
    """One page, and what the table may lack."""

    outages: list[Outage]
    has_more: bool
    watermark_ms: int
    """Selected periods that began before this time may have been deleted."""
    gaps: tuple[Gap, ...]
    mark: Mark
    """How far the table has followed the log."""


def select(connection: Connection, selection: OutageSelection) -> StoredOutages:
    services, arguments = _services(selection)
    kinds = f"kind IN ({','.join(f'{kind:d}' for kind in selection.kinds)})"
    conditions = [kinds, services, _OVERLAPS, "(at, revision, place) < (:at, :revision, :ordinal)"]
    if selection.is_open_only:
        conditions.append("until IS NULL")
    if not selection.has_dismissed:
        conditions.append(
            "NOT EXISTS (SELECT 1 FROM outage_notes WHERE service = found.service AND revision = found.revision"
            " AND json_extract(notes, '$[0]') IS NOT NULL)"
        )
    if selection.is_latest_only:
        conditions.append(
            "NOT EXISTS (SELECT 1 FROM outages WHERE service = found.service AND revision > found.revision"
            f" AND +{kinds} AND {_OVERLAPS})"
        )
    before = selection.before or (INT64_MAX, INT64_MAX, INT64_MAX)
    arguments |= dict(zip(("at", "revision", "ordinal"), before, strict=True))
    arguments |= {"since": selection.since_ms, "until": selection.until_ms, "limit": selection.limit + 1}

    # The index has all that selects a period, so only those of the page are fetched.
    index = "NOT INDEXED" if selection.service_id else "INDEXED BY outages_by_time"
    ((text, count),) = connection.execute(
        f"""
        SELECT group_concat(iif(bytes_before < {RESULT_BYTES_MAX}, line, NULL)), count(*) FROM (
            SELECT sum(bytes) OVER (ORDER BY {_NEWEST_FIRST}) - bytes AS bytes_before, printf(
                '[%s,%d,%d,%d,%d,%s,%s,%s,%s]', json_quote(service), at, revision, place, kind,
                coalesce(until, 'null'), iif(is_end_unknown, 'true', 'false'), body, coalesce(notes, '[]')
            ) AS line FROM (
                SELECT service, revision FROM outages AS found {index} WHERE {" AND ".join(conditions)}
                ORDER BY {_NEWEST_FIRST} LIMIT :limit
            ) CROSS JOIN outages USING (service, revision) LEFT JOIN outage_notes USING (service, revision)
        )
        """,
        arguments,
    )
    outages = sorted(_outages_decoder.decode(f"[{text or ''}]"), key=lambda each: each.position, reverse=True)
    del outages[selection.limit :]

    ((of_kinds, of_services, encoded),) = connection.execute(
        f"""
        SELECT (SELECT max(horizon) FROM outage_kinds WHERE {kinds}),
            (SELECT max(horizon) FROM outages INDEXED BY outage_horizons WHERE horizon > 0 AND {kinds} AND {services}),
            (SELECT value FROM meta WHERE name = '{PROGRESS_NAME}')
        """,
        arguments,
    )
    progress = json.decode(encoded or "[]", type=Progress)
    watermark_ms = max(of_kinds or 0, of_services or 0)
    return StoredOutages(outages, count > len(outages), watermark_ms, progress.gaps, progress.mark or Mark())


def _services(selection: OutageSelection) -> tuple[str, dict[str, object]]:
    """The condition for the selected services, and its arguments."""
    conditions = ["service = :service" if selection.service_id else "true"]
    arguments: dict[str, object] = {"service": stored_name(selection.service_id)}
    for number, names in enumerate(selection.names):
        # Stored names are in ASCII, so DEL sorts after every name with a prefix.
        conditions.append(f"""
            +service {"NOT IN" if names.is_negated else "IN"} (
                SELECT value FROM json_each(:exact{number})
                UNION ALL SELECT service FROM json_each(:prefixes{number}) CROSS JOIN outages
                ON service >= value AND service < value || char(127)
            )
        """)
        arguments[f"exact{number}"] = to_json(list(map(stored_name, names.exact)))
        arguments[f"prefixes{number}"] = to_json(list(map(stored_name, names.prefixes)))
    return " AND ".join(conditions), arguments
