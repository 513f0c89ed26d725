"""The reads of the history's database. They run in the reader's thread.

SQL only narrows the candidates by what is indexed or cheap. ``search`` then decides which events a query shows, by the
same rules as for the replicated state. Results are concatenated into one row, because each row costs a handover of the
GIL.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.integers import INT64_MAX
from artemis.api.service.history import schema
from artemis.api.service.history.conversion import without_secrets
from artemis.api.service.history.model import LOG_ROW, REVISION, Flag, Gap, InstanceEvent, KeyEvent, Mark, Row
from artemis.api.service.history.progress import Progress
from artemis.api.service.history.schema import to_json

if TYPE_CHECKING:
    from sqlite3 import Connection

RESULT_BYTES_MAX = 1024 * 1024
"""A batch of candidates ends with the row that exceeds this size."""

_rows_decoder = json.Decoder(list[Row])
_NEWEST_FIRST = "at DESC, source DESC, number DESC"
_SERVING_POSITION = 1 + InstanceEvent.__struct_fields__.index("serving")
"""In the JSON array of an event, which starts with its tag."""
_KEY = f"json_extract(body, '$[{1 + KeyEvent.__struct_fields__.index('key')}]')"
_KEY_COUNT = f"json_extract(body, '$[{1 + KeyEvent.__struct_fields__.index('keys')}]')"
_MAY_HAVE_KEY_TEXT = f"instr(lower({_KEY}), :key_text) OR {_KEY_COUNT} > 1 OR {_KEY} GLOB '*[^ -~]*'"
"""SQLite knows only the case of ASCII letters, so ``matching`` decides about keys with other characters."""
# Subjects are in ASCII, so DEL sorts after every name with a prefix.
_SELECTED = """
    SELECT id FROM subjects WHERE name IN (SELECT value FROM json_each(:exact))
    UNION ALL SELECT subjects.id FROM json_each(:prefixes) CROSS JOIN subjects
    ON name >= value AND name < value || char(127)
"""
"""The ids of the subjects with the names ``exact`` or the ``prefixes``."""
_OWN_CHANGES = f"events WHERE subject = (SELECT id FROM subjects WHERE name = :own) AND source = {REVISION}"
"""The events of one service's instances. Their numbers are revisions, and so have the order of the log."""


class Selection(Struct, frozen=True, kw_only=True):
    """The candidates for one batch of a history, newest first. Ids are canonical, and empty ones select all."""

    service_id: str
    instance_id: str
    scope: ServiceScope | None
    key_prefixes: tuple[str, ...]
    key_text: str
    locations: list[int]
    """With a ``service_id``: the tags of the machines and zones whose pull-outs concern it."""
    categories: Flag
    excluded_flags: Flag
    required_flag: Flag
    actor: str
    """A name that the event must contain."""
    since_ms: int
    until_ms: int
    before: tuple[int, ...] | None
    limit: int


class Extent(Struct, frozen=True, kw_only=True):
    """For which times the database is complete."""

    watermark_ms: int = 0
    """Before this time, any subject may have lost events."""
    subject_watermark_ms: int = 0
    """Before this time, a subject of the ``Selection`` may have lost events. It is at least ``watermark_ms``."""
    started_ms: int = 0
    gaps: tuple[Gap, ...] = ()
    mark: Mark = Mark()

    @property
    def detailed_since_ms(self) -> int:
        """The time from which all events of the selected subjects were recorded with their details."""
        return max([self.subject_watermark_ms, *(gap.until_ms for gap in self.gaps)])

    def gaps_within(self, since_ms: int, until_ms: int) -> list[Gap]:
        return [gap for gap in self.gaps if gap.since_ms <= until_ms and gap.until_ms > since_ms]


class Candidates(Struct, frozen=True):
    """One batch of rows, newest first."""

    rows: list[Row]
    has_more: bool
    extent: Extent


class AddressSelection(Struct, frozen=True, kw_only=True):
    """The departures from an address, or from every port of a host."""

    address: str
    scope: ServiceScope | None
    limit: int
    removals: list[tuple[str, int, int]]
    """The canonical service id, the time and the revision of the removals whose ports are wanted."""


class StoredRemoval(NamedTuple):
    """Where a removed instance was, beside its host."""

    is_indexed: bool
    port: int | None
    url: str | None


class Departures(Struct, frozen=True):
    """The result of an ``AddressSelection``."""

    rows: list[Row]
    """The last departure of each instance."""
    removals: dict[int, StoredRemoval]
    """By revision."""


class BucketRow(NamedTuple):
    """The serving instances in one interval: before its first change, the fewest after any, and after the last."""

    start_s: int
    first: int
    minimum: int
    last: int


class Series(Struct, frozen=True):
    """The buckets of a service from some time on, and the last one before it."""

    rows: list[BucketRow]
    """The oldest first."""
    extent: Extent
    """``watermark_ms`` is the time before which buckets were evicted. Events have a retention of their own."""


def select(connection: Connection, selection: Selection) -> Candidates:
    """Read one batch of candidates."""
    exact, prefixes = _subjects(selection)
    before_ms, before_source, before_number = selection.before or (INT64_MAX, INT64_MAX, INT64_MAX)
    arguments = {
        "exact": to_json(exact),
        "prefixes": to_json(prefixes),
        "key_text": selection.key_text,
        "locations": to_json(selection.locations),
        "own": schema.subject(schema.INSTANCES_OF, selection.service_id),
        "instance": schema.tag(selection.instance_id),
        "wide": schema.WIDE_ACTIONS,
        "since": selection.since_ms,
        "until": min(selection.until_ms, before_ms),
        "at": before_ms,
        "source": before_source,
        "number": before_number,
        "limit": selection.limit,
        # As it is written within a JSON string, because it may be one of several names of tokens.
        "actor": to_json(selection.actor)[1:-1],
    }
    effects = _effects(selection)
    serving = f"""
        SELECT json_extract(last.body, '$[{_SERVING_POSITION}]') FROM events AS last
        WHERE (last.subject, last.at, last.source, last.number) = (
            SELECT effect.subject, effect.at, effect.source, effect.number {effects} ORDER BY effect.number DESC LIMIT 1
        )
    """
    is_of_one_service = (
        "true" if selection.service_id else "subject IS NOT (SELECT id FROM subjects WHERE name = :wide)"
    )
    ((text,),) = connection.execute(
        f"""
        SELECT group_concat(line) FROM (
            SELECT line, sum(length(line)) OVER (ORDER BY {_NEWEST_FIRST}) - length(line) AS bytes_before FROM (
                SELECT at, source, number, printf('[%d,%d,%d,%d,%s,%d,%s]', at, source, number, flags, body,
                    iif(source = {LOG_ROW}, (SELECT count(*) {effects}), 0),
                    coalesce(iif(source = {LOG_ROW} AND {is_of_one_service}, ({serving}), NULL), 'null')
                ) AS line FROM (
                    SELECT subject, at, source, number, flags, body {_candidates(selection)}
                    ORDER BY {_NEWEST_FIRST} LIMIT :limit
                ) AS events
            )
        ) WHERE bytes_before < {RESULT_BYTES_MAX}
        """,
        arguments,
    )
    rows = sorted(_decode_rows(text), key=lambda row: row.position, reverse=True)
    has_more = len(rows) == selection.limit or len(text or "") >= RESULT_BYTES_MAX
    watermark_ms = _subject_watermark_ms(connection, exact, prefixes)
    return Candidates(rows, has_more, _extent(connection, "horizon", watermark_ms))


def _effects(selection: Selection) -> str:
    """The FROM and WHERE clauses for the selected effects of the action ``events``."""
    effects = "FROM events AS effect INDEXED BY effects WHERE effect.action = events.number"
    if selection.service_id:
        effects += " AND effect.subject = (SELECT id FROM subjects WHERE name = :own)"
    elif selection.scope is not None:
        effects += f" AND +effect.subject IN ({_SELECTED})"
    return f"{effects} AND effect.tag = :instance" if selection.instance_id else effects


def _candidates(selection: Selection) -> str:
    """The FROM and WHERE clauses for the candidates."""
    conditions = [
        "at BETWEEN :since AND :until AND (+at, +source, +number) < (:at, :source, :number)",
        f"flags & {selection.categories} AND NOT flags & {selection.excluded_flags}",
    ]
    if selection.required_flag:
        conditions.append(f"flags & {selection.required_flag}")
    if selection.actor:
        conditions.append("instr(body, :actor)")
    if selection.key_text:
        conditions.append(f"(NOT flags & {Flag.KEYS} OR {_MAY_HAVE_KEY_TEXT})")
    if selection.service_id:
        # Only instances and actions on locations have tags.
        is_other_instance = "tag != :instance" if selection.instance_id else "false"
        is_other_location = "tag NOT IN (SELECT value FROM json_each(:locations))"
        is_other_location += f" AND NOT EXISTS (SELECT 1 {_effects(selection)})"
        conditions.append(f"NOT (tag != 0 AND iif(source = {LOG_ROW}, {is_other_location}, {is_other_instance}))")
    # The index by time lacks the body, and fetching a million bodies through it is slower than reading all subjects.
    if not selection.service_id and selection.scope is None and not selection.actor:
        return f"FROM events INDEXED BY events_by_time WHERE {' AND '.join(conditions)}"
    return f"FROM events NOT INDEXED WHERE {' AND '.join(conditions)} AND subject IN ({_SELECTED})"


def _subject_watermark_ms(connection: Connection, exact: list[str], prefixes: list[str]) -> int:
    """The latest watermark of these subjects. Whole kinds, with millions of subjects, are looked up in an index."""
    ((of_names, of_kinds),) = connection.execute(
        f"""
        SELECT (SELECT max(horizon) FROM subjects WHERE id IN ({_SELECTED})), (
            SELECT max((
                SELECT max(horizon) FROM subjects INDEXED BY horizons WHERE substr(name, 1, 1) = +value AND horizon > 0
            )) FROM json_each(:kinds)
        )
        """,
        {
            "exact": to_json(exact),
            "prefixes": to_json([each for each in prefixes if len(each) > 1]),
            "kinds": to_json([each for each in prefixes if len(each) == 1]),
        },
    )
    return max(of_names or 0, of_kinds or 0)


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
    if not selection.categories & (Flag.LOCAL_INSTANCES | Flag.IMPORTED_INSTANCES):
        # The events of a busy service are many, and none of them is wanted. Their subject still counts effects.
        exact = [name for name in exact if not name.startswith(schema.INSTANCES_OF)]
    if selection.categories & Flag.KEYS:
        prefixes += [schema.subject(schema.KEYS_IN, schema.folder_of(prefix)) for prefix in selection.key_prefixes]
    if selection.categories & Flag.TOKENS:
        exact.append(schema.ALL_TOKENS)
    if selection.categories & Flag.LEADERS:
        exact.append(schema.ALL_LEADERS)
    return exact, prefixes


def latest(connection: Connection, service_id: str, instance_id: str, limit: int) -> Candidates:
    """Read the last changes of a service's instances in the order of the log, whatever their times. The last first."""
    condition = f"tag = {schema.tag(instance_id)}" if instance_id else "true"
    return _latest_changes(connection, service_id, condition, limit)


def outage_start(connection: Connection, service_id: str) -> Candidates:
    """Read the change after which nothing has served a service. No row if the database lacks it."""
    found = _latest_changes(connection, service_id, f"flags & {Flag.OUTAGE}", 1)
    if not found.rows:
        return found
    # Eviction goes by time, so with a wrong clock an earlier outage can outlast the last one.
    ((has_ended,),) = connection.execute(
        f"SELECT EXISTS (SELECT 1 FROM {_OWN_CHANGES} AND number > :number"
        f" AND json_extract(body, '$[{_SERVING_POSITION}]') > 0)",
        {"own": schema.subject(schema.INSTANCES_OF, service_id), "number": found.rows[0].number},
    )
    return Candidates([], False, found.extent) if has_ended else found


def _latest_changes(connection: Connection, service_id: str, condition: str, limit: int) -> Candidates:
    name = schema.subject(schema.INSTANCES_OF, service_id)
    ((text,),) = connection.execute(
        f"""
        SELECT group_concat(printf('[%d,%d,%d,%d,%s]', at, source, number, flags, body)) FROM (
            SELECT * FROM {_OWN_CHANGES} AND {condition} ORDER BY number DESC LIMIT :limit
        )
        """,
        {"own": name, "limit": limit},
    )
    rows = sorted(_decode_rows(text), key=lambda row: row.number, reverse=True)
    watermark_ms = _subject_watermark_ms(connection, [name], [])
    return Candidates(rows, len(rows) == limit, _extent(connection, "horizon", watermark_ms))


def departures(connection: Connection, selection: AddressSelection) -> Departures:
    """Read the latest departures from an address. Only its own entries of the indexes are visited."""
    arguments: dict[str, object] = {"address": selection.address, "limit": selection.limit}
    is_readable = "true"
    if (scope := selection.scope) is not None:
        is_readable = f"subject IN ({_SELECTED})"
        arguments["exact"] = to_json([schema.subject(schema.INSTANCES_OF, name) for name in scope.exact])
        arguments["prefixes"] = to_json([schema.subject(schema.INSTANCES_OF, prefix) for prefix in scope.prefixes])
    found = " UNION ALL ".join(
        f"SELECT subject, tag, at, number FROM events INDEXED BY {index}"
        f" WHERE {schema.is_departure(address)} AND {address} {condition}"
        for index, address in schema.DEPARTURE_INDEXES.items()
        for condition in ("= :address", "BETWEEN :address || ':' AND :address || ';'")
    )
    # With ``max``, SQLite takes ``at`` from the same row.
    ((text,),) = connection.execute(
        f"""
        SELECT group_concat(printf('[%d,%d,%d,%d,%s]', at, source, number, flags, body)) FROM (
            SELECT subject, at, {REVISION} AS source, max(number) AS number FROM ({found}) WHERE +{is_readable}
            GROUP BY subject, tag ORDER BY 4 DESC LIMIT :limit
        ) CROSS JOIN events USING (subject, at, source, number)
        """,
        arguments,
    )
    return Departures(_decode_rows(text), _removals(connection, selection.removals))


def _removals(connection: Connection, removals: list[tuple[str, int, int]]) -> dict[int, StoredRemoval]:
    positions = [(schema.subject(schema.INSTANCES_OF, service_id), at, number) for service_id, at, number in removals]
    port, url = (1 + InstanceEvent.__struct_fields__.index(name) for name in ("port", "url"))
    ((text,),) = connection.execute(
        f"""
        SELECT group_concat(printf('"%d":%s', number, iif(
            flags & {Flag.DEPARTURE}, '[true,null,null]',
            json_array(json('false'), json_extract(body, '$[{port}]'), json_extract(body, '$[{url}]'))
        )))
        FROM json_each(?) CROSS JOIN subjects ON name = json_extract(value, '$[0]') CROSS JOIN events
        ON subject = subjects.id AND at = json_extract(value, '$[1]') AND source = {REVISION}
        AND number = json_extract(value, '$[2]')
        """,
        (to_json(positions),),
    )
    return json.decode(f"{{{text or ''}}}", type=dict[int, StoredRemoval])


def series(connection: Connection, service_id: str, width_s: int, since_s: int) -> Series:
    """Read the buckets of a service (canonical id) that begin at ``since_s`` or later, and the one before them."""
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
    rows = sorted(json.decode(text, type=list[BucketRow]))
    return Series(rows, _extent(connection, f"levels_horizon_{width_s}", 0))


def _extent(connection: Connection, watermark_name: str, subject_watermark_ms: int) -> Extent:
    value = "SELECT value FROM meta WHERE name = ?"
    ((watermark_ms, encoded),) = connection.execute(f"SELECT ({value}), ({value})", (watermark_name, "progress"))
    progress = json.decode(encoded or "[]", type=Progress)
    return Extent(
        watermark_ms=watermark_ms,
        subject_watermark_ms=max(watermark_ms, subject_watermark_ms),
        started_ms=progress.started_ms,
        gaps=progress.gaps,
        mark=progress.mark or Mark(),
    )


def _decode_rows(text: str | None) -> list[Row]:
    """Decode the JSON arrays of rows, which are separated by commas."""
    return [replace(row, event=without_secrets(row.event)) for row in _rows_decoder.decode(f"[{text or ''}]")]
