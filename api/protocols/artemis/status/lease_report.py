"""Encodes the leases for ``status/leases.json`` (``java-http.md`` 4.5)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from functools import lru_cache
from typing import NamedTuple

import orjson

from artemis.api.protocols.dialects import Dialect
from artemis.api.protocols.dialects.java import instance_text
from artemis.api.service.clock import WallClock
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE
from artemis.api.service.work import hold
from artemis.leases.table import LeaseTerm
from artemis.model import Instance


class LeaseReport(NamedTuple):
    total: int
    pieces: list[bytes]
    """The members of a JSON object from service id to leases, split at arbitrary points."""


async def report(
    leases: AsyncIterator[tuple[str, Instance, LeaseTerm]], dialect: Dialect, clock: WallClock
) -> LeaseReport:
    """Encode the result of ``ReportService.leases``."""
    pieces: list[bytes] = []
    encoded: list[bytes] = []
    total, open_service = 0, None
    async for service_id, instance, term in leases:
        before = b","
        if service_id != open_service:
            # Close the previous service's array, if any, and open the array of this service.
            before, open_service = b"%b%b:[" % (b"]," if total else b"", orjson.dumps(service_id)), service_id
        row = {
            "creationTime": local_time(clock.past_ms(term.granted_ms)),
            # 0, because the lease has not expired. The Java and Rust servers misspelled the name in this way.
            "evitionTime": local_time(0),
            "instance": instance_text(instance),
            "renewalTime": local_time(clock.past_ms(term.renewed_ms)),
            "ttl": term.ttl_ms,
        }
        encoded += (before, dialect.encode_fields(row))
        total += 1
        if total % MEDIUM_BATCH_SIZE == 0:
            pieces.append(b"".join(encoded))
            hold(len(pieces[-1]))
            encoded.clear()
    return LeaseReport(total, [*pieces, *encoded, b"]" if total else b""])


def local_time(epoch_ms: int) -> str:
    """``yyyy-MM-dd HH:mm:ss.SSS`` in this machine's zone."""
    seconds, ms = divmod(epoch_ms, 1000)
    return f"{_second(seconds)}.{ms:03d}"


@lru_cache(maxsize=4096)
def _second(epoch_s: int) -> str:
    return datetime.fromtimestamp(epoch_s).strftime("%Y-%m-%d %H:%M:%S")
