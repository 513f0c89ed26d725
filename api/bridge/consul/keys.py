"""Copies prefixes of Consul's key-value store into Artemis, and keeps them current.

A copy has the value and flags of its original, so it has no room for a marker. Instead, each transaction also writes a
*receipt*, a key below ``RECEIPTS``. All writes of a transaction share one revision, so a key is a copy exactly as long
as a receipt has its revision. A key that an application has written has none, and is never replaced or deleted.
"""

from __future__ import annotations

import asyncio
import base64
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec import Struct

from artemis.api.bridge.adapter import SourceError
from artemis.api.bridge.consul.catalog import LIST_TIMEOUT_S, escape_path, index_of
from artemis.api.bridge.http import BODY_BYTES_MAX, Http
from artemis.api.mirror.backoff import Backoff
from artemis.api.mirror.registry import Registry
from artemis.api.mirror.status import BaseStatus, Problem
from artemis.client import ArtemisError, InvalidInput, LockLost, Refused

RECEIPTS = "_bridge/"
DIRECTION = "in"
WAIT_S = 10
"""Duration of a blocking query. A change of a copy in Artemis is noticed when one ends."""
BATCH_KEYS = 100
BATCH_BYTES = 512 * 1024
"""A transaction may have 128 operations and 1 MiB."""

_WHY = {
    "held": "a session holds it in Consul",
    "conflict": "it was written in Artemis and differs; delete it there to have it copied again",
    "lost": "Consul seems to have lost its original, so it is kept",
}


class _ConsulKey(Struct, rename="pascal", gc=False):
    key: str
    value: bytes | None = None
    flags: int = 0
    session: str | None = None


class _Receipt(Struct):
    """The value of a receipt: the prefix that was read from Consul, and the index of that response."""

    prefix: str
    consul_index: int


class _Change(NamedTuple):
    key: str
    revision: int
    """The revision of the copy in Artemis, or 0 if there is none."""
    original: _ConsulKey | None
    """None if the copy is to be deleted."""

    @property
    def verb(self) -> str:
        return "delete" if self.original is None else "update" if self.revision else "create"

    @property
    def value(self) -> bytes:
        return (self.original and self.original.value) or b""

    def operation(self) -> dict[str, object]:
        if self.original is None:
            return {"op": "delete", "key": self.key}
        return {"op": "put", "key": self.key, "value": _base64(self.value), "flags": self.original.flags}


@dataclass
class _Plan:
    """What it takes to make one prefix current."""

    prefix: str
    consul_index: int
    changes: list[_Change] = field(default_factory=list)
    unused_receipts: list[str] = field(default_factory=list)
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Keys by the reason why they are not current."""

    def leave_out(self, key: str, why: str) -> None:
        self.left_out.setdefault(why, []).append(key)


class KeyCopier:
    """A job of the bridge. Except for ``run``, its methods raise ``SourceError`` and ``ArtemisError``."""

    def __init__(
        self, http: Http, registry: Registry, status: BaseStatus, name: str, prefixes: Sequence[str], interval_s: float
    ) -> None:
        self._http = http
        self._registry = registry
        self._status = status
        self._receipts = f"{RECEIPTS}{name}/"
        self._interval_s = interval_s
        # Consul's keys never begin with a slash. A prefix that another one covers would be copied twice.
        given = {prefix.lstrip("/") for prefix in prefixes}
        self._prefixes = sorted(each for each in given if not each.startswith(tuple(given - {each})))

    async def run(self) -> None:
        """Keep the prefixes current until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for prefix in self._prefixes:
                tasks.create_task(self._follow(prefix))

    async def run_once(self, show: Callable[[str], None]) -> None:
        """Describe the writes that are due."""
        for prefix in self._prefixes:
            for change in (await self._plan(prefix)).changes:
                show(f"{change.verb} the key {change.key!r}")

    async def differences(self) -> list[str]:
        """What keeps Consul in use: keys whose copies are not current, and locks."""
        lines = []
        for prefix in self._prefixes:
            plan = await self._plan(prefix)
            lines += [f"key {change.key!r}: Artemis has yet to {change.verb} it" for change in plan.changes]
            lines += [f"key {key!r}: {_WHY['held']}" for key in plan.left_out.get(_WHY["held"], ())]
        return lines

    async def _follow(self, prefix: str) -> None:
        backoff, source, index = Backoff(), f"the keys {prefix!r}", 0
        while True:
            try:
                plan = await self._plan(prefix, index)
                is_done = await self._apply(plan)
            except (SourceError, ArtemisError) as exc:
                reason, wait_s = ("source", exc.retry_after_s) if isinstance(exc, SourceError) else ("registry", 0.0)
                self._status.report(DIRECTION, source, [Problem(reason, f"{source}: {exc}")])
                index = 0
                await backoff.sleep(wait_s)
                continue
            problems = [
                Problem("keys", f"{source}: {len(keys)} not current, such as {min(keys)[:200]!r}: {why}", len(keys))
                for why, keys in plan.left_out.items()
            ]
            self._status.report(DIRECTION, source, problems)
            index = plan.consul_index if is_done else 0
            backoff.reset()
            await asyncio.sleep(self._interval_s)

    async def _plan(self, prefix: str, index: int = 0) -> _Plan:
        """Compare both sides. With an ``index``, first wait a while for Consul to pass it."""
        consul_index, originals = await self._read_consul(prefix, index)
        plan, keys = _Plan(prefix, consul_index), self._registry.client.keys
        # Receipts first: a write whose response was lost may apply in between, and its receipt must not seem unused.
        receipts: dict[int, tuple[str, _Receipt]] = {}
        for entry in await keys.list(self._receipts):
            with suppress(msgspec.DecodeError, ValueError):  # somebody else has written there
                receipts[entry.revision] = entry.key, msgspec.json.decode(entry.value, type=_Receipt)
        stored = {entry.key: entry for entry in await keys.list(prefix) if not entry.key.startswith(RECEIPTS)}

        for key, original in originals.items():
            found = stored.get(key)
            is_copy = found is not None and found.revision in receipts
            if original.session:
                plan.leave_out(key, _WHY["held"])
                if found is not None and is_copy:  # it would show the lock as free
                    plan.changes.append(_Change(key, found.revision, None))
            elif found is None:
                plan.changes.append(_Change(key, 0, original))
            elif (found.value, found.flags) != (original.value or b"", original.flags):
                if is_copy:
                    plan.changes.append(_Change(key, found.revision, original))
                else:
                    plan.leave_out(key, _WHY["conflict"])

        last_write: int | None = None
        for key, found in stored.items():
            if key in originals or found.revision not in receipts:
                continue
            # A deletion is a write after the copy was made. A Consul that has lost its data has an earlier index.
            copied_at = receipts[found.revision][1].consul_index
            if last_write is None or last_write > copied_at:
                last_write = await self._last_write_if_absent(key)
            if last_write is not None and last_write > copied_at:
                plan.changes.append(_Change(key, found.revision, None))
            elif last_write is not None:
                plan.leave_out(key, _WHY["lost"])

        in_use = {entry.revision for entry in stored.values()}
        for revision, (key, receipt) in receipts.items():
            if revision not in in_use and receipt.prefix.startswith(prefix):
                plan.unused_receipts.append(key)
        return plan

    async def _read_consul(self, prefix: str, index: int) -> tuple[int, dict[str, _ConsulKey]]:
        params = {"recurse": "", "consistent": "", **({"index": str(index), "wait": f"{WAIT_S}s"} if index else {})}
        response = await self._http.request(
            "GET",
            f"/v1/kv/{escape_path(prefix)}",
            params=params,
            accept=(404,),
            bytes_max=BODY_BYTES_MAX,
            timeout_s=WAIT_S + LIST_TIMEOUT_S,
        )
        keys = [] if response.status == 404 else response.decode(list[_ConsulKey])
        wanted = {each.key: each for each in keys if each.key.startswith(prefix) and not each.key.startswith(RECEIPTS)}
        return index_of(response), wanted

    async def _last_write_if_absent(self, key: str) -> int | None:
        """The index of Consul's last write of any key, or None if this key exists.

        A listing silently omits what the token may not read. This request gets a 403 instead.
        """
        if "//" in key or not {".", ".."}.isdisjoint(key.split("/")):
            key = f"{RECEIPTS}absent"  # only a transaction can write such a key, and it has no URL
        response = await self._http.request(
            "GET", f"/v1/kv/{escape_path(key)}", params={"consistent": ""}, accept=(404,)
        )
        return index_of(response) if response.status == 404 else None

    async def _apply(self, plan: _Plan) -> bool:
        """Return False if Artemis has changed since the plan was made."""
        is_done = True
        for batch in _batches(plan.changes):
            is_done &= await self._write(plan, batch)
        for first in range(0, len(plan.unused_receipts), BATCH_KEYS):
            keys = plan.unused_receipts[first : first + BATCH_KEYS]
            await self._transact([], [{"op": "delete", "key": key} for key in keys])
        return is_done

    async def _write(self, plan: _Plan, batch: Sequence[_Change]) -> bool:
        operations = [change.operation() for change in batch]
        if batch[0].original is not None:
            receipt = _base64(msgspec.json.encode(_Receipt(plan.prefix, plan.consul_index)))
            operations.append({"op": "put", "key": self._receipts + uuid.uuid4().hex, "value": receipt})
        try:
            is_written = await self._transact(
                [{"key": each.key, "revision": each.revision} for each in batch], operations
            )
        except (InvalidInput, Refused) as exc:
            if len(batch) > 1 and (isinstance(exc, InvalidInput) or exc.code == "http-413"):  # find the one to blame
                half = len(batch) // 2
                return await self._write(plan, batch[:half]) & await self._write(plan, batch[half:])
            for change in batch:
                plan.leave_out(change.key, f"Artemis refused it: {exc}")
            return True
        if is_written:
            self._status.writes.labels(DIRECTION, f"{batch[0].verb}-key").inc(len(batch))
        return is_written

    async def _transact(
        self, conditions: list[Mapping[str, object]], operations: Sequence[Mapping[str, object]]
    ) -> bool:
        """Return whether the conditions held."""
        fence = self._registry.fence
        body = {"conditions": conditions if fence is None else [*conditions, fence._asdict()], "operations": operations}
        result = (await self._registry.client.request("/api/keys/transaction", body=body)).content
        if any(failure["index"] == len(conditions) for failure in result.get("failed") or ()):
            raise LockLost("another replica has taken over; nothing was written")
        return bool(result["succeeded"])


def _batches(changes: Sequence[_Change]) -> Iterator[Sequence[_Change]]:
    """One kind of change at a time, and new keys last, because a full quota refuses a transaction as a whole."""
    for verb in ("delete", "update", "create"):
        batch: list[_Change] = []
        size = 0
        for change in (each for each in changes if each.verb == verb):
            change_size = 2 * len(change.key.encode()) + len(change.value)
            if batch and (len(batch) == BATCH_KEYS or size + change_size > BATCH_BYTES):
                yield batch
                batch, size = [], 0
            batch.append(change)
            size += change_size
        if batch:
            yield batch


def _base64(value: bytes) -> str:
    return base64.b64encode(value).decode()
