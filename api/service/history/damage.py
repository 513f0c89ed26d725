"""Tells a damaged file from a failing disk and from another process, by SQLite's error and the file itself.

This module needs ``sqlite3``, which Python can be built without. So it is imported only once a database is used.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

from artemis.api.service.history import schema
from artemis.api.service.history.disk import FILE_NAME
from artemis.api.service.history.errors import StoreBlocked, StoreDamaged, StoreUnusable

_DAMAGE_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_AMBIGUOUS_CODES = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH)
"""SQLite reports some damage of the header and the schema with these, which also have other causes."""

# From https://www.sqlite.org/fileformat.html#the_database_header
_WRITE_VERSION, _WRITE_VERSION_MAX = slice(18, 19), 2
_SCHEMA_FORMAT, _SCHEMA_FORMAT_MAX = slice(44, 48), 4

_DEFINITIONS = "SELECT name, sql FROM sqlite_master"


def classify(error: sqlite3.Error, connection: sqlite3.Connection | None, descriptor: int | None) -> StoreUnusable:
    """The meaning of an error of ``connection``. ``descriptor``: the database's file, if it is open."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # errors of the module itself have none
    if code == sqlite3.SQLITE_BUSY:
        return StoreBlocked(f"another process has locked {FILE_NAME}")
    if code in _DAMAGE_CODES:
        return StoreDamaged(f"its file was damaged ({error})")
    if code in _AMBIGUOUS_CODES and (_is_header_damaged(descriptor) or _is_schema_damaged(connection)):
        return StoreDamaged(f"its file was damaged ({error})")
    return StoreUnusable(f"its database fails ({error})")


def _is_header_damaged(descriptor: int | None) -> bool:
    if descriptor is None:
        return False
    try:
        os.lseek(descriptor, 0, os.SEEK_SET)
        header = os.read(descriptor, 100)
    except OSError:
        return False
    write_version, schema_format = int.from_bytes(header[_WRITE_VERSION]), int.from_bytes(header[_SCHEMA_FORMAT])
    return write_version > _WRITE_VERSION_MAX or schema_format > _SCHEMA_FORMAT_MAX


def _is_schema_damaged(connection: sqlite3.Connection | None) -> bool:
    """Whether a definition is missing or altered. Those that a later version has added do not count."""
    if connection is None:
        return False
    try:
        found = dict(connection.execute(_DEFINITIONS))
        ((version,),) = connection.execute("PRAGMA user_version")
    except UnicodeError:
        return True
    except sqlite3.Error:
        return False
    if not found and not version:  # a new file
        return False
    if not all(isinstance(name, str) for name in found):
        return True
    with closing(sqlite3.connect(":memory:")) as intact:
        intact.executescript(schema.TABLES)
        required = dict(intact.execute(_DEFINITIONS))
        for statement in schema.ADDITIONS.values():
            intact.execute(statement)
        added = {name: text for name, text in intact.execute(_DEFINITIONS) if name in found}
    return any(found.get(name) != text for name, text in (required | added).items())
