"""Copies prefixes of Consul's key-value store into Artemis, and keeps them current.

A copy has the value and flags of its original, so it has no room for a marker. Instead, each transaction also writes a
*receipt*, a key below ``RECEIPTS``. All writes of a transaction share one revision, so a key is a copy exactly as long
as a receipt has its revision. A key that an application has written has none, and is never replaced or deleted.

If Consul loses keys, as in a restore, their copies stay and are listed in the key ``<receipt>.lost``. Otherwise a later
deletion of another key could be mistaken for the deletion of the lost keys.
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

from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.bridge.consul.catalog import LIST_TIMEOUT_S, escape_path, index_of, is_filtered, read_servers
from artemis.api.programs.bridge.consul.deletions import Deletions, KeyListing, Origin
from artemis.api.programs.bridge.consul.restores import RestoreWatch
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, Http
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.registry import Registry
from artemis.api.programs.mirror.status import BaseStatus, Problem
from artemis.client import ArtemisError, InvalidInput, LockLost, Refused
from artemis.keys.model import RECEIPTS
from artemis.teams.model import Owners, Team

LOST_SUFFIX = ".lost"
DIRECTION = "in"
WAIT_S = 10
"""Duration of a blocking query to Consul. Changes to the copies in Artemis are noticed only between queries."""
BATCH_KEYS = 100
BATCH_BYTES = 512 * 1024
"""A transaction may have 128 operations and 1 MiB."""

_WHY = {
    "held": "a session holds it in Consul",
    "conflict": "it was written in Artemis and differs; delete it on the side that is outdated",
    "hidden": "its copy is kept while Consul hides keys from the token",
    "lost": "Consul seems to have lost its original, so it is kept; write it on either side, or delete it in Artemis",
    "undecided": "Consul seems to have lost or deleted its original; the next change of any key there tells which",
}


class _ConsulKey(Struct, rename="pascal", gc=False):
    key: str
    value: bytes | None = None
    flags: int = 0
    session: str | None = None
    modify_index: int = 0


class _Receipt(Struct):
    """The value of a receipt: the prefix that was read from Consul, and the index of that response."""

    prefix: str
    consul_index: int
    servers: frozenset[str] = frozenset()
    """Consul's servers as in ``Origin.servers``, which identify the cluster. A stored receipt may lack them."""


class _Receipts(NamedTuple):
    """What is stored below ``RECEIPTS`` for one bridge."""

    by_revision: dict[int, tuple[str, _Receipt]]
    """Each receipt with its key."""
    lost: dict[str, set[str]]
    """Maps the key of a receipt to the copies written with it whose originals Consul has lost."""

    def is_lost(self, key: str, revision: int) -> bool:
        return key in self.lost.get(self.by_revision[revision][0], ())


class _Change(NamedTuple):
    key: str
    revision: int
    """The revision of the copy in Artemis, or 0 if there is none."""
    original: _ConsulKey | None
    """None if the copy is to be deleted."""
    stored_bytes: int = -1
    """The size of the copy's value, or -1 if there is no copy."""

    @property
    def verb(self) -> str:
        if self.original is None:
            return "delete"
        return "update" if self.revision else "create"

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
    servers: frozenset[str]
    is_blind: bool
    """Whether the token may not read some keys below the prefix."""
    changes: list[_Change] = field(default_factory=list)
    unused_receipts: list[str] = field(default_factory=list)
    lost: dict[str, set[str]] = field(default_factory=dict)
    """The entries of ``_Receipts.lost`` that have to be written."""
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Keys by the reason why they are not current."""
    owners: Owners | None = None
    """The teams of the keys. They are read only after a refusal."""

    def leave_out(self, key: str, why: str) -> None:
        self.left_out.setdefault(why, []).append(key)

    def blind_spots(self) -> list[str]:
        if not self.is_blind:
            return []
        return [f"Consul hides some or all of the keys {self.prefix!r}; the token needs key_prefix to read them"]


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
        self._restores = RestoreWatch(http)
        self._deletions = {prefix: Deletions(http, prefix, self._restores) for prefix in self._prefixes}

    async def run(self) -> None:
        """Keep the prefixes current until cancelled. Called each time that this replica becomes the leader."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._restores.run())
            for prefix in self._prefixes:
                tasks.create_task(self._follow(prefix))

    async def run_once(self, show: Callable[[str], None]) -> None:
        """Describe the writes that are due."""
        for prefix in self._prefixes:
            plan = await self._plan(prefix)
            self._report(plan)
            for change in plan.changes:
                show(f"{change.verb} the key {change.key!r}")

    async def differences(self) -> list[str]:
        """What keeps Consul in use: keys that differ or cannot be compared, and locks."""
        lines = []
        for prefix in self._prefixes:
            plan = await self._plan(prefix)
            lines += plan.blind_spots()
            lines += [f"key {change.key!r}: Artemis has yet to {change.verb} it" for change in plan.changes]
            lines += [f"key {key!r}: {why}" for why, keys in plan.left_out.items() for key in keys]
        return lines

    async def _follow(self, prefix: str) -> None:
        backoff = Backoff()
        source = _source_of(prefix)
        index = 0
        while True:
            period = self._restores.period
            try:
                plan = await self._plan(prefix, index)
                is_done = await self._apply(plan)
            except (SourceError, ArtemisError) as exc:
                reason, wait_s = ("source", exc.retry_after_s) if isinstance(exc, SourceError) else ("registry", 0.0)
                self._status.report(DIRECTION, source, [Problem(reason, f"{source}: {exc}")])
                index = 0
                await backoff.sleep(wait_s)
                continue
            self._report(plan)
            backoff.reset()
            await asyncio.sleep(self._interval_s)
            # ``Deletions`` trusts a key's disappearance only if it was listed since the watch for restores was last
            # interrupted. Until there is such a listing, use index 0, which does not block.
            is_watched = period is not None and period is self._restores.period
            index = plan.consul_index if is_done and is_watched else 0

    def _report(self, plan: _Plan) -> None:
        source = _source_of(plan.prefix)
        problems = [Problem("hidden", each) for each in plan.blind_spots()]
        for why, keys in plan.left_out.items():
            message = f"{source}: {len(keys)} not current, such as {min(keys)[:200]!r}: {why}"
            problems.append(Problem("keys", message, len(keys)))
        self._status.report(DIRECTION, source, problems)

    async def _plan(self, prefix: str, index: int = 0) -> _Plan:
        """Compare both sides. With an ``index``, first wait about ``WAIT_S`` at most for a later change in Consul."""
        listing, originals = await self._read_consul(prefix, index)
        plan = _Plan(prefix, listing.consul_index, listing.servers, listing.is_blind)
        # Read the receipts before the keys. A write whose response was lost may apply between the two reads. In the
        # other order, we would see its receipt without its keys, and delete the receipt as unused.
        receipts = await self._read_receipts()
        entries = await self._registry.client.keys.list(prefix)
        stored = {entry.key: entry for entry in entries if not entry.key.startswith(RECEIPTS)}
        copies = {key: entry.revision for key, entry in stored.items() if entry.revision in receipts.by_revision}

        for key, original in originals.items():
            found = stored.get(key)
            if original.session:
                plan.leave_out(key, _WHY["held"])
                if key in copies:  # the copy has no session, so it would show the lock as free
                    plan.changes.append(_Change(key, copies[key], None))
            elif found is None:
                plan.changes.append(_Change(key, 0, original))
            elif (found.value, found.flags) != (original.value or b"", original.flags):
                if key in copies:
                    plan.changes.append(_Change(key, found.revision, original, len(found.value)))
                else:
                    plan.leave_out(key, _WHY["conflict"])
            elif key in copies and receipts.is_lost(key, found.revision):
                # The lost original is back. Rewrite the copy, to get a receipt that does not list it as lost.
                plan.changes.append(_Change(key, found.revision, original, len(found.value)))

        missing = {key: revision for key, revision in copies.items() if key not in originals}
        await self._plan_missing(plan, listing, missing, receipts)

        in_use = set(copies.values())
        for revision, (key, receipt) in receipts.by_revision.items():
            if revision not in in_use and receipt.prefix.startswith(prefix):
                plan.unused_receipts += [key, key + LOST_SUFFIX]
        return plan

    async def _plan_missing(
        self, plan: _Plan, listing: KeyListing, revisions: Mapping[str, int], receipts: _Receipts
    ) -> None:
        """Decide on the copies whose originals are not listed."""
        origins: dict[str, Origin] = {}
        for key, revision in revisions.items():
            if receipts.is_lost(key, revision):
                plan.leave_out(key, _WHY["lost"])
            else:
                receipt = receipts.by_revision[revision][1]
                origins[key] = Origin(receipt.consul_index, receipt.servers)
        for key, verdict in (await self._deletions[plan.prefix].judge(listing, origins)).items():
            if verdict == "deleted":
                plan.changes.append(_Change(key, revisions[key], None))
                continue
            plan.leave_out(key, _WHY[verdict])
            if verdict == "hidden":
                plan.is_blind = True
            elif verdict == "lost":
                receipt_key = receipts.by_revision[revisions[key]][0]
                plan.lost.setdefault(receipt_key, set(receipts.lost.get(receipt_key, ()))).add(key)

    async def _read_receipts(self) -> _Receipts:
        receipts = _Receipts({}, {})
        for entry in await self._registry.client.keys.list(self._receipts):
            with suppress(msgspec.DecodeError, ValueError):  # somebody else has written there
                if entry.key.endswith(LOST_SUFFIX):
                    receipts.lost[entry.key.removesuffix(LOST_SUFFIX)] = msgspec.json.decode(entry.value, type=set[str])
                else:
                    receipts.by_revision[entry.revision] = entry.key, msgspec.json.decode(entry.value, type=_Receipt)
        return receipts

    async def _read_consul(self, prefix: str, index: int) -> tuple[KeyListing, dict[str, _ConsulKey]]:
        period = self._restores.period
        restore_count = self._restores.count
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
        servers = frozenset(f"{each.node_id}@{each.joined_index}" for each in await read_servers(self._http))
        modify_indexes = {each.key: each.modify_index for each in keys}
        is_blind = is_filtered(response) or not await self._deletions[prefix].may_read_prefix()
        if is_blind:
            self._http.reload_token()
        return KeyListing(index_of(response), servers, modify_indexes, is_blind, period, restore_count), wanted

    async def _apply(self, plan: _Plan) -> bool:
        """Write the plan to Artemis. Return False if one of its keys has changed there since the plan was made."""
        is_done = True
        for receipt_key, lost in plan.lost.items():
            put = {"op": "put", "key": receipt_key + LOST_SUFFIX, "value": _base64(msgspec.json.encode(sorted(lost)))}
            with suppress(InvalidInput, Refused):  # a full quota must not stop the deletions that make room
                await self._transact([], [put])
        for batch in _batches(plan.changes):
            is_done &= await self._write(plan, batch)
        for first in range(0, len(plan.unused_receipts), BATCH_KEYS):
            keys = plan.unused_receipts[first : first + BATCH_KEYS]
            await self._transact([], [{"op": "delete", "key": key} for key in keys])
        return is_done

    async def _write(self, plan: _Plan, batch: Sequence[_Change]) -> bool:
        operations = [change.operation() for change in batch]
        if batch[0].original is not None:
            receipt = _base64(msgspec.json.encode(_Receipt(plan.prefix, plan.consul_index, plan.servers)))
            operations.append({"op": "put", "key": self._receipts + uuid.uuid4().hex, "value": receipt})
        try:
            is_written = await self._transact(
                [{"key": each.key, "revision": each.revision} for each in batch], operations
            )
        except (InvalidInput, Refused) as exc:
            if len(batch) > 1 and (isinstance(exc, InvalidInput) or exc.code == "http-413"):
                # Bisect the batch to find the key that was refused.
                half = len(batch) // 2
                return await self._write(plan, batch[:half]) & await self._write(plan, batch[half:])
            if isinstance(exc, Refused) and exc.code == "quota" and len(parts := await self._split(plan, batch)) > 1:
                return all([await self._write(plan, part) for part in parts])
            for change in batch:
                plan.leave_out(change.key, f"Artemis refused it: {exc}")
            return True
        if is_written:
            self._status.writes.labels(DIRECTION, f"{batch[0].verb}-key").inc(len(batch))
        return is_written

    async def _split(self, plan: _Plan, batch: Sequence[_Change]) -> list[list[_Change]]:
        """Split a batch by team, and into the changes that need room and the others. A full share then refuses only
        the former of one team."""
        if plan.owners is None:
            teams = []
            with suppress(Refused):  # the token may not be permitted to list teams
                async for row in self._registry.rows("teams"):
                    teams.append(Team(row["name"], keys=tuple(row["keys"])))
            plan.owners = Owners(teams, "key")
        parts: dict[tuple[str, bool], list[_Change]] = {}
        for change in batch:
            needs_room = len(change.value) > change.stored_bytes
            parts.setdefault((plan.owners.team_of(change.key), needs_room), []).append(change)
        return list(parts.values())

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


def _source_of(prefix: str) -> str:
    return f"the keys {prefix!r}"


def _batches(changes: Sequence[_Change]) -> Iterator[Sequence[_Change]]:
    """Batch deletions, then updates, then creations. A full quota would refuse a mixed transaction as a whole."""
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
