"""Limits the number of values in untrusted JSON before it is decoded.

Two kilobytes of gzip can hold a million empty objects. Decoding them takes seconds, and only then could they be
counted. So the separator bytes are counted first, which takes a few milliseconds for the largest body.
"""

from __future__ import annotations

from itertools import accumulate

import msgspec
from starlette.exceptions import HTTPException

from artemis.api.common.json_depth import PART_BYTES, outside_strings
from artemis.api.http.errors import too_large

VALUES_PER_ITEM = 20
"""JSON values allowed per list element, unless the request has its own allowance."""
VALUES_PER_INSTANCE = 42
"""JSON values allowed per instance.

With the default ``items_max``, this admits a 2 MiB body even if its fields are as short as ``"k1":"on",``.
"""
SERVICES_MAX = 5_000
"""Services that one request may name, unless ``items_max`` is higher."""
VALUES_PER_SERVICE = 12
"""JSON values allowed per service in a lookup: the object, its four fields, and seven entries of discovery data."""
VALUES_BESIDE_ITEMS = 1_000
"""JSON values allowed outside the list of items. This is the whole allowance of a request without a list."""

_SEPARATORS = b"{[,"
"""Every JSON value except the outermost one is preceded by one of these bytes."""
_ALL_BUT_SEPARATORS = bytes(set(range(256)) - set(_SEPARATORS))
_ALL_BUT_SEPARATORS_AND_QUOTES = bytes(set(range(256)) - set(_SEPARATORS + b'"'))


class BoundedJson(msgspec.Struct, frozen=True):
    """A JSON text that is cheap to decode. Only ``bounded`` makes one."""

    content: bytes
    items_max: int
    """Maximum number of elements in the list of the request."""


def bounded(content: bytes, items_max: int = 0, values_per_item: int = VALUES_PER_ITEM) -> BoundedJson:
    """Check the number of values in ``content``. Raises ``HTTPException`` (413)."""
    values_max = VALUES_BESIDE_ITEMS + values_per_item * items_max
    if len(content) > values_max and _has_more_values(content, values_max):
        raise too_many_values(values_max)
    return BoundedJson(content, items_max)


def too_many_values(most: int) -> HTTPException:
    """HTTP 413 for a document with more than ``most`` values."""
    return too_large(f"body: must have at most {most} JSON values")


def _has_more_values(content: bytes, most: int) -> bool:
    """Whether ``content`` has more than ``most`` JSON values. Commas in strings do not count. Stops early."""
    parts = (content[start : start + PART_BYTES] for start in range(0, len(content), PART_BYTES))
    if all(found <= most for found in accumulate(len(part.translate(None, _ALL_BUT_SEPARATORS)) for part in parts)):
        return False  # the usual case: within the limit even if separators inside strings are counted
    outside = outside_strings(content, _ALL_BUT_SEPARATORS_AND_QUOTES)
    return any(found > most for found in accumulate(map(len, outside)))
