"""Writes to keys whose version history is full, so that each new version also evicts an old one."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping

import orjson

from benchmarks.systems import System
from benchmarks.wrk import Workload

KEYS = 100


def _workload(keys_per_request: int, value_count: int) -> Workload:
    """Write all keys with each of ``value_count`` values in turn."""
    values = [b64encode(b"%100d" % number).decode() for number in range(value_count)]
    puts = [{"op": "put", "key": f"load/{key:03}", "value": value} for value in values for key in range(KEYS)]
    starts = range(0, len(puts), keys_per_request)
    bodies = [orjson.dumps({"operations": puts[start : start + keys_per_request]}) for start in starts]
    headers = {"Content-Type": "application/json"}
    return Workload(
        name="keys", path="/api/keys/transaction", bodies=bodies, headers=headers, expects=b'"succeeded":true'
    )


OPERATIONS: Mapping[str, Callable[[System], Workload]] = {
    "write one key, new value": lambda _: _workload(1, 5),
    "write one key, same value": lambda _: _workload(1, 1),
    f"write {KEYS} keys, new values": lambda _: _workload(KEYS, 50),
    f"write {KEYS} keys, same values": lambda _: _workload(KEYS, 1),
}
