"""The reads of the history's database. They run in the reader's thread.

SQL only narrows the candidates by what is indexed or cheap. ``search`` then decides which events a query shows, by the
same rules as for the replicated state. Results are concatenated into one row, because each row costs a handover of the
GIL.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct, json

from artemis.api.service.events import schema
from artemis.api.service.events.model import (
    IMPORTED_INSTANCES,
    KEYS,
    LEADERS,
    LOCAL_INSTANCES,
    LOG_ROW,
    TOKENS,
    Gap,
    InstanceEvent,
    Mark,
    Row,
)
from artemis.api.service.events.store import Progress
from artemis.api.service.validation import INT64_MAX
from artemis.auth.scopes import ServiceScope

if TYPE_CHECKING:
    from sqlite3 import Connection

RESULT_BYTES_MAX = 1024 * 1024
"""A batch of candidates ends with the row that exceeds this size."""

_rows_decoder = json.Decoder(list[Row])
_NEWEST_FIRST = "at DESC, source DESC, number DESC"
_SERVING_POSITION = 1 + InstanceEvent.__struct_fields__.index("serving")
"""In the JSON array of an event, which starts with its tag."""


class Selection(Struct, frozen=True, kw_only=True):
    """The candidates for one batch of a history, newest first. Ids are canonical, and empty ones select all."""

    service_id: str
    instance_id: str
    scope: ServiceScope | None
    key_prefixes: tuple[str, ...]
    places: list[int]
    """With a ``service_id``: the tags of the machines and zones whose pull-outs concern it."""
    categories: int
    excluded_flags: int
    required_flag: int
    actor: str
    since_ms: int
    until_ms: int
    before: tuple[int, ...] | None
    limit: int


class Extent(Struct, frozen=True, kw_only=True):
    """For which times the database is complete."""

    horizon_ms: int = 0
    """Before this time, any subject may have lost events."""
    subject_horizon_ms: int = 0
    """Before this time, a subject of the ``Selection`` may have lost events. It is at least ``horizon_ms``."""
    started_ms: int = 0
    gaps: tuple[Gap, ...] = ()
    mark: Mark = Mark()


class Candidates(Struct, frozen=True):
    """One batch of rows, newest first."""

    rows: list[Row]
    has_more: bool
    extent: Extent


class Levels(Struct, frozen=True):
    """The levels of a service from some time on, and the last one before it."""

    rows: list[tuple[int, int, int, int]]
    """The start in seconds, and the first, minimum and last number of serving instances. The oldest first."""
    extent: Extent
    """``horizon_ms`` is the time before which levels were evicted. Events have a retention of their own."""


def select(connection: Connection, selection: Selection) -> Candidates:
    """Read one batch of candidates."""
    exact, prefixes = _subjects(selection)
    service, instance = selection.service_id, selection.instance_id
    before = selection.before or (INT64_MAX, INT64_MAX, INT64_MAX)
    arguments = {
        "exact": json.encode(exact).decode(),
        "prefixes": json.encode(prefixes).decode(),
        "places": json.encode(selection.places).decode(),
        "instance": schema.tag(instance),
        "wide": schema.WIDE_ACTIONS,
        "since": selection.since_ms,
        "until": min(selection.until_ms, before[0]),
        "source": min(before[1], INT64_MAX),
        "number": min(before[2], INT64_MAX),
        "at": min(before[0], INT64_MAX),
        "limit": selection.limit,
        # As it is written within a JSON string, because it may be one of several names of tokens.
        "actor": json.encode(selection.actor).decode()[1:-1],
    }
    # Subjects are in ASCII, so DEL sorts after every name with a prefix.
    selected = """
        SELECT id FROM subjects WHERE name IN (SELECT value FROM json_each(:exact))
        UNION ALL SELECT subjects.id FROM json_each(:prefixes) CROSS JOIN subjects
        ON name >= value AND name < value || char(127)
    """
    is_of_all = not service and selection.scope is None

    effects = "FROM events AS effect INDEXED BY effects WHERE effect.action = events.number"
    if service:
        effects += " AND effect.subject = (SELECT id FROM subjects WHERE name = :own)"
        arguments["own"] = schema.subject(schema.INSTANCES_OF, service)
    elif not is_of_all:
        effects += f" AND +effect.subject IN ({selected})"
    if instance:
        effects += " AND effect.tag = :instance"
    serving = f"""
        SELECT json_extract(last.body, '$[{_SERVING_POSITION}]') FROM events AS last
        WHERE (last.subject, last.at, last.source, last.number) = (
            SELECT effect.subject, effect.at, effect.source, effect.number {effects} ORDER BY effect.number DESC LIMIT 1
        )
    """
    is_of_one_service = "true" if service else "subject IS NOT (SELECT id FROM subjects WHERE name = :wide)"

    conditions = [
        "at BETWEEN :since AND :until AND (+at, +source, +number) < (:at, :source, :number)",
        f"flags & {selection.categories} AND NOT flags & {selection.excluded_flags}",
    ]
    if selection.required_flag:
        conditions.append(f"flags & {selection.required_flag}")
    if selection.actor:
        conditions.append("instr(body, :actor)")
    if service:
        # Only instances and actions on places have tags.
        is_other_instance = "tag != :instance" if instance else "false"
        is_other_place = f"tag NOT IN (SELECT value FROM json_each(:places)) AND NOT EXISTS (SELECT 1 {effects})"
        conditions.append(f"NOT (tag != 0 AND iif(source = {LOG_ROW}, {is_other_place}, {is_other_instance}))")
    # The index by time lacks the body, and fetching a million bodies through it is slower than reading all subjects.
    if is_of_all and not selection.actor:
        table = "events INDEXED BY events_by_time"
    else:
        table = "events NOT INDEXED"
        conditions.append(f"subject IN ({selected})")

    ((text,),) = connection.execute(
        f"""
        SELECT group_concat(line) FROM (
            SELECT line, sum(length(line)) OVER (ORDER BY {_NEWEST_FIRST}) - length(line) AS bytes_before FROM (
                SELECT at, source, number, printf('[%d,%d,%d,%d,%s,%d,%s]', at, source, number, flags, body,
                    iif(source = {LOG_ROW}, (SELECT count(*) {effects}), 0),
                    coalesce(iif(source = {LOG_ROW} AND {is_of_one_service}, ({serving}), NULL), 'null')
                ) AS line FROM (
                    SELECT subject, at, source, number, flags, body FROM {table} WHERE {" AND ".join(conditions)}
                    ORDER BY {_NEWEST_FIRST} LIMIT :limit
                ) AS events
            )
        ) WHERE bytes_before < {RESULT_BYTES_MAX}
        """,
        arguments,
    )
    rows = sorted(_rows_decoder.decode(f"[{text or ''}]"), key=lambda row: row.position, reverse=True)
    ((subject_horizon_ms,),) = connection.execute(
        f"SELECT coalesce(max(horizon), 0) FROM subjects WHERE id IN ({selected})", arguments
    )
    has_more = len(rows) == selection.limit or len(text or "") >= RESULT_BYTES_MAX
    return Candidates(rows, has_more, _extent(connection, "horizon", subject_horizon_ms))


def _subjects(selection: Selection) -> tuple[list[str], list[str]]:
    """The subjects that may have candidates: whole names, and prefixes of names."""
    kinds, scope = (schema.INSTANCES_OF, schema.ACTIONS_ON), selection.scope
    exact, prefixes = [schema.WIDE_ACTIONS], list[str]()
    if selection.service_id:
        exact += [schema.subject(kind, selection.service_id) for kind in kinds]
    elif scope is None:
        prefixes += kinds
    else:
        names = [*scope.exact, *(f"{name}@{region}" for name in scope.exact for region in scope.regions)]
        exact += [schema.subject(kind, name) for kind in kinds for name in names]
        prefixes += [schema.subject(kind, prefix) for kind in kinds for prefix in scope.prefixes]
    if not selection.categories & (LOCAL_INSTANCES | IMPORTED_INSTANCES):
        # The events of a busy service are many, and none of them is wanted. Their subject still counts effects.
        exact = [name for name in exact if not name.startswith(schema.INSTANCES_OF)]
    if selection.categories & KEYS:
        prefixes += [schema.subject(schema.KEYS_IN, schema.folder_of(prefix)) for prefix in selection.key_prefixes]
    if selection.categories & TOKENS:
        exact.append(schema.ALL_TOKENS)
    if selection.categories & LEADERS:
        exact.append(schema.ALL_LEADERS)
    return exact, prefixes


def select_levels(connection: Connection, service_id: str, width_s: int, since_s: int) -> Levels:
    """Read the levels of a service (canonical id) that begin at ``since_s`` or later, and the one before them."""
    of_service = "subject = (SELECT id FROM subjects WHERE name = :name) AND width = :width"
    ((text,),) = connection.execute(
        f"""
        SELECT json_group_array(json_array(start, first, minimum, last)) FROM (
            SELECT * FROM levels WHERE {of_service}
            AND start >= coalesce((SELECT max(start) FROM levels WHERE {of_service} AND start < :since), :since)
            ORDER BY start LIMIT 2000
        )
        """,
        {"name": schema.subject(schema.INSTANCES_OF, service_id), "width": width_s, "since": since_s},
    )
    rows = sorted(json.decode(text, type=list[tuple[int, int, int, int]]))
    return Levels(rows, _extent(connection, f"levels_horizon_{width_s}", 0))


def _extent(connection: Connection, horizon_name: str, subject_horizon_ms: int) -> Extent:
    value = "SELECT value FROM meta WHERE name = ?"
    ((horizon_ms, encoded),) = connection.execute(f"SELECT ({value}), ({value})", (horizon_name, "progress"))
    progress = json.decode(encoded or "[]", type=Progress)
    return Extent(
        horizon_ms=horizon_ms,
        subject_horizon_ms=max(horizon_ms, subject_horizon_ms),
        started_ms=progress.started_ms,
        gaps=progress.gaps,
        mark=progress.mark or Mark(),
    )
