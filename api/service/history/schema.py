"""The tables of the history's database, and the columns that are derived from an event.

Events are clustered by *subject*, so that a service's newest events are adjacent, and evicting its oldest frees whole
pages. A subject is a letter for its kind, followed by a name in ASCII.

Three stored names differ from the code's: ``horizon`` is a watermark (see ``retention``), ``levels`` are buckets, and
``place`` is the ordinal of an outage.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import Struct, json

from artemis.api.service.history.model import (
    Event,
    Flag,
    InstanceEvent,
    KeyEvent,
    LeaderEvent,
    OperatorEvent,
    Row,
    TokenEvent,
)
from artemis.catalog.machines import canonical_address
from artemis.model import canonical
from artemis.traffic.model import Target

VERSION: Final = 1
"""``PRAGMA user_version``. A file of another version is set aside, so a rollback would lose it. Use ``ADDITIONS``."""
MINUTE_S: Final = 60
HOUR_S: Final = 3_600
ROW_OVERHEAD_BYTES: Final = 50
IS_LARGE_SUBJECT: Final = "bytes > 8192 AND events > 1"
"""If no subject is large, the database is full of many subjects, not of busy ones. Then the oldest events go."""

# ``clock`` is the database's own clock: the hours for which it has been open. Rows expire only when they are old by
# both clocks, so a wrong wall clock deletes nothing.
TABLES: Final = f"""
CREATE TABLE meta (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
INSERT INTO meta VALUES
    ('level_count', 0), ('horizon', 0), ('levels_horizon_{MINUTE_S}', 0), ('levels_horizon_{HOUR_S}', 0);

-- horizon: all events of the subject from this time on are stored. minor_until: it has no minor events before this.
CREATE TABLE subjects (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, events INTEGER NOT NULL DEFAULT 0,
    bytes INTEGER NOT NULL DEFAULT 0, horizon INTEGER NOT NULL DEFAULT 0, minor_until INTEGER NOT NULL DEFAULT 0
);

-- tag: see tag_of. action: the number of the action whose effect the event is.
CREATE TABLE events (
    subject INTEGER, at INTEGER, source INTEGER, number INTEGER, flags INTEGER, clock INTEGER, tag INTEGER,
    action INTEGER, body TEXT, PRIMARY KEY (subject, at, source, number)
) WITHOUT ROWID;
CREATE INDEX events_by_time ON events (at, source, number, flags);
CREATE INDEX effects ON events (action, subject, tag) WHERE action IS NOT NULL;
CREATE TRIGGER event_added AFTER INSERT ON events BEGIN
    UPDATE subjects SET events = events + 1, bytes = bytes + length(NEW.body) + {ROW_OVERHEAD_BYTES}
    WHERE id = NEW.subject;
END;
CREATE TRIGGER event_deleted AFTER DELETE ON events BEGIN
    UPDATE subjects SET events = events - 1, bytes = bytes - length(OLD.body) - {ROW_OVERHEAD_BYTES},
        horizon = max(horizon, OLD.at + 1)
    WHERE id = OLD.subject;
END;

-- The serving instances of a service, for each minute and hour in which their number changed: before the first change,
-- the fewest after any change, and after the last. start and width are in seconds.
CREATE TABLE levels (
    subject INTEGER, width INTEGER, start INTEGER, first INTEGER, minimum INTEGER, last INTEGER, clock INTEGER,
    PRIMARY KEY (subject, width, start)
) WITHOUT ROWID;
CREATE TRIGGER level_added AFTER INSERT ON levels BEGIN
    UPDATE meta SET value = value + 1 WHERE name = 'level_count';
END;
CREATE TRIGGER level_deleted AFTER DELETE ON levels BEGIN
    UPDATE meta SET value = value - 1 WHERE name = 'level_count';
    UPDATE meta SET value = max(value, (OLD.start + OLD.width) * 1000) WHERE name = 'levels_horizon_' || OLD.width;
END;

-- The token with which each current instance has registered. The record of an instance does not have it.
CREATE TABLE registrants (lease_id INTEGER PRIMARY KEY, tokens TEXT, revision INTEGER);
"""

_COUNT_OUTAGE: Final = """
    INSERT INTO outage_kinds (kind, periods, bytes) VALUES (NEW.kind, 1, NEW.bytes)
    ON CONFLICT (kind) DO UPDATE SET periods = periods + 1, bytes = bytes + NEW.bytes;
"""
_UNCOUNT_OUTAGE: Final = """
    UPDATE outage_kinds SET periods = periods - 1, bytes = bytes - OLD.bytes WHERE kind = OLD.kind;
"""

_LEFT_POSITION: Final = 1 + InstanceEvent.__struct_fields__.index("left")
DEPARTURE_INDEXES: Final = {
    f"departures_{position}": f"json_extract(body, '$[{_LEFT_POSITION}][{position}]')" for position in (0, 1)
}
"""An index for each of the addresses in ``InstanceEvent.left``, and the expression that it is sorted by."""


def is_departure(address: str) -> str:
    """The condition for the rows of one of the ``DEPARTURE_INDEXES``. A query must repeat it to use that index."""
    # Without ``json_valid``, a damaged event could be neither indexed nor evicted.
    return f"flags & {Flag.DEPARTURE} AND json_valid(body) AND {address} IS NOT NULL"


# Added to a file when it is opened. The previous release goes on using such a file: SQLite maintains the indexes for
# it, but it knows no new table, and reuses the ids of evicted subjects. So a new table must refer to subjects by name.
# A change of a statement here or in ``TABLES`` needs a new name, or ``damage`` takes the old one for damaged.
ADDITIONS: Final = {
    "large_subjects": f"CREATE INDEX large_subjects ON subjects (bytes) WHERE {IS_LARGE_SUBJECT}",
    "empty_subjects": "CREATE INDEX empty_subjects ON subjects (id) WHERE events = 0",
    "horizons": "CREATE INDEX horizons ON subjects (substr(name, 1, 1), horizon) WHERE horizon > 0",
    **{
        name: f"CREATE INDEX {name} ON events ({address}, tag) WHERE {is_departure(address)}"
        for name, address in DEPARTURE_INDEXES.items()
    },
    # An ``Outage``. seen: the revision of its last transition. horizon: as for a subject, if earlier periods of its
    # service and kind were evicted.
    "outages": """CREATE TABLE outages (
        service TEXT, revision INTEGER, place INTEGER, at INTEGER, kind INTEGER, until INTEGER,
        is_end_unknown INTEGER NOT NULL DEFAULT 0, seen INTEGER, clock INTEGER, bytes INTEGER,
        horizon INTEGER NOT NULL DEFAULT 0, body TEXT, PRIMARY KEY (service, revision)
    ) WITHOUT ROWID""",
    "outages_by_time": "CREATE INDEX outages_by_time ON outages (kind, at, revision, place, until)",
    "outage_horizons": "CREATE INDEX outage_horizons ON outages (kind, horizon) WHERE horizon > 0",
    "outage_kinds": """CREATE TABLE outage_kinds (
        kind INTEGER PRIMARY KEY, periods INTEGER, bytes INTEGER, horizon INTEGER NOT NULL DEFAULT 0
    )""",
    "outage_added": f"CREATE TRIGGER outage_added AFTER INSERT ON outages BEGIN {_COUNT_OUTAGE} END",
    "outage_deleted": f"CREATE TRIGGER outage_deleted AFTER DELETE ON outages BEGIN {_UNCOUNT_OUTAGE} END",
    "outage_reclassified": f"""CREATE TRIGGER outage_reclassified AFTER UPDATE OF kind ON outages
        WHEN NEW.kind != OLD.kind BEGIN {_UNCOUNT_OUTAGE} {_COUNT_OUTAGE} END""",
    "outage_notes": """CREATE TABLE outage_notes (
        service TEXT, revision INTEGER, notes TEXT, PRIMARY KEY (service, revision)
    ) WITHOUT ROWID""",
    "outage_notes_deleted": """CREATE TRIGGER outage_notes_deleted AFTER DELETE ON outages BEGIN
        DELETE FROM outage_notes WHERE service = OLD.service AND revision = OLD.revision;
    END""",
}

INSTANCES_OF: Final = "i"
ACTIONS_ON: Final = "a"
"""Actions have subjects of their own, so that the changes of a busy service do not evict them."""
KEYS_IN: Final = "k"
WIDE_ACTIONS: Final = "w"
"""Actions on machines, on whole zones, on Consul locks and on the failover of all services."""
ALL_TOKENS: Final = "t"
ALL_LEADERS: Final = "l"

_encoder = json.Encoder()


class EncodedRow(NamedTuple):
    """A row of the table ``events``, with the name of its subject."""

    subject: str
    at: int
    source: int
    number: int
    flags: int
    tag: int
    action: int | None
    body: str


class Bucket(Struct, gc=False):
    """The serving instances of a service in one minute or hour: a row of the table ``levels``."""

    service_id: str
    width_s: int
    start_s: int
    first: int
    minimum: int
    last: int


class Registrant(NamedTuple):
    """Who registered an instance."""

    tokens: str
    """As in ``Actor.token``."""
    revision: int


def to_json(value: object) -> str:
    return _encoder.encode(value).decode()


def placeholders(rows: Sequence[Sequence[object]]) -> str:
    """The placeholders of a ``VALUES`` clause for ``rows``, such as ``(?,?),(?,?)``."""
    return ",".join([f"({','.join('?' * len(rows[0]))})"] * len(rows))


def encode_row(row: Row) -> EncodedRow:
    event = row.event
    action = event.action.number if isinstance(event, InstanceEvent) and event.action is not None else None
    body = to_json(event)
    return EncodedRow(subject_of(event), row.at, row.source, row.number, int(row.flags), tag_of(event), action, body)


def subject(kind: str, name: str) -> str:
    """The subject of this kind for a canonical service id or a folder of keys. A prefix gives a prefix."""
    return kind + stored_name(name)


def stored_name(name: str) -> str:
    """A name in printable ASCII, because SQLite's text functions stop at NUL. A prefix gives a prefix."""
    return name.encode("unicode_escape").decode("ascii")


def folder_of(key: str) -> str:
    """The part of a key or prefix up to and including its last slash."""
    return key[: key.rfind("/") + 1]


def subject_of(event: Event) -> str:
    if isinstance(event, InstanceEvent):
        return subject(INSTANCES_OF, canonical(event.service_id))
    if isinstance(event, KeyEvent):
        return WIDE_ACTIONS if event.event == "lock-forced" else subject(KEYS_IN, folder_of(event.key))
    if isinstance(event, TokenEvent):
        return ALL_TOKENS
    if isinstance(event, LeaderEvent):
        return ALL_LEADERS
    service_id = event.target.service_id if isinstance(event, OperatorEvent) else event.service_id
    return subject(ACTIONS_ON, canonical(service_id)) if service_id else WIDE_ACTIONS


def location_of(target: Target) -> str | None:
    """What a pull-out of a machine or of a whole zone covers, as a string. None for other targets."""
    if target.kind == "server":
        return f"machine {canonical_address(target.name)}"
    return f"zone {canonical(target.zone_id)}" if target.is_whole_zone else None


def tag(name: str) -> int:
    """A hash that is never 0."""
    return crc32(name.encode()) >> 1 or 1


def tag_of(event: Event) -> int:
    """The hash of an event's instance or location, by which queries skip others without decoding. 0 for neither."""
    if isinstance(event, InstanceEvent):
        return tag(canonical(event.instance_id))
    location = location_of(event.target) if isinstance(event, OperatorEvent) else None
    return 0 if location is None else tag(location)
