"""Batch calls to Artemis.

The client's ``register`` does not fit, because it ties a lease to one process: it cannot adopt an instance without
registering it again, which watchers would see, and it rejects a whole batch for one bad instance.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict

from artemis.api.programs.mirror.leadership import Fence, Leadership
from artemis.client import AsyncArtemisClient, Instance, InvalidInput, LockLost, Refused
from artemis.client.base import access_token_of
from artemis.client.connection.tokens import using_file_token
from artemis.model import ForeignRegistration, InstanceKey, identity

PAGE_SIZE = 1_000
BATCH_SIZE = 500
BATCH_BYTES = 512 * 1024
"""Half of the size limit of one write."""
BATCH_VALUES = 15_000
"""Maximum number of JSON values per batch, because nodes limit that number too."""

Row = Mapping[str, Any]


class Write(NamedTuple):
    """An instance, and the condition under which it is written."""

    instance: Instance
    epoch: int | None
    """The lease epoch that it must have. 0: it must not exist. None: unknown, so there is no condition."""
    foreign: ForeignRegistration | None = None


class Result(NamedTuple):
    """What became of one ``Write``."""

    epoch: int | None = None
    """The new lease epoch. None after an error, and in a dry run."""
    error: str | None = None
    is_conflict: bool = False


def instance_of(row: Row) -> Instance:
    """Convert a row of ``/api/instances`` or ``/api/mirror/instances``."""
    return Instance(**{name: row[name] for name in Instance.__struct_fields__ if name in row})


class Registry:
    """All methods raise ``ArtemisError`` if a call fails as a whole; ``LockLost`` if another replica has taken over."""

    def __init__(self, client: AsyncArtemisClient, leadership: Leadership | None = None) -> None:
        self.client = client
        self._leadership = leadership

    @property
    def fence(self) -> Fence | None:
        """The lock that guards the writes of this process, or None if there is none. Raises ``LockLost``."""
        return None if self._leadership is None else self._leadership.check()

    async def rows(self, listing: str, **query: str) -> AsyncIterator[Row]:
        """Yield the rows of ``/api/LISTING``, such as ``instances`` or ``services``, including what lookups hide."""
        after = None
        while True:
            parameters = {**query, "limit": PAGE_SIZE, "after": after, "consistency": "linearizable"}
            page = (await self.client.request(f"/api/{listing}", parameters)).content
            for row in page[listing.rpartition("/")[2]]:
                yield row
            if not (after := page.get("next")):
                return

    async def register(self, writes: Iterable[Write], ttl_ms: int) -> dict[InstanceKey, Result]:
        """Register or replace instances."""
        return await self._write(_registration(each, ttl_ms) for each in writes)

    async def unregister(self, writes: Iterable[Write]) -> dict[InstanceKey, Result]:
        """Remove instances."""
        return await self._write({**_reference(each), "remove": True} for each in writes)

    async def renew(self, writes: Iterable[Write]) -> set[InstanceKey]:
        """Renew leases. Return the instances that are gone, or that somebody else has registered since."""
        rows = list(map(_reference, writes))
        failed = await self._renew_rows(rows)
        # The response does not say which renewals failed for lack of permission. So if the token file has changed,
        # retry all failed renewals with the new token.
        if failed and access_token_of(self.client).has_changed():
            with using_file_token(), suppress(Refused):
                failed = await self._renew_rows(row for row in rows if _key_of(row) in failed)
        return failed

    async def _renew_rows(self, rows: Iterable[Row]) -> set[InstanceKey]:
        failed: set[InstanceKey] = set()
        for batch in _batches(rows):
            # The cluster does not fence renewals. A late one only extends a lease that the successor has adopted.
            if self._leadership is not None:
                self._leadership.check()
            reply = await self.client.request("/api/registry/heartbeat", body={"instance_keys": batch}, changes=False)
            failed.update(map(_key_of, reply.content.get("failed_instance_keys") or ()))
        return failed

    async def _write(self, changes: Iterable[Row]) -> dict[InstanceKey, Result]:
        if not access_token_of(self.client).has_changed():
            return await self._write_rows(changes)
        # The token file has changed. Retry failed writes with its new token, which may cover more services.
        rows = list(changes)
        results = await self._write_rows(rows)
        failed = {key for key, result in results.items() if result.error and not result.is_conflict}
        with using_file_token(), suppress(Refused):
            results |= await self._write_rows(row for row in rows if _key_of(row) in failed)
        return results

    async def _write_rows(self, changes: Iterable[Row]) -> dict[InstanceKey, Result]:
        results: dict[InstanceKey, Result] = {}
        for batch in _batches(changes):
            try:
                results |= await self._write_batch(batch)
            except InvalidInput as exc:  # such as a full quota, which must not hold up the other writes
                results |= {_key_of(row): Result(error=exc.message) for row in batch}
        return results

    async def _write_batch(self, batch: Sequence[Row]) -> dict[InstanceKey, Result]:
        fence = self.fence
        body = {"changes": batch, "fence": None if fence is None else fence._asdict()}
        try:
            content = (await self.client.request("/api/mirror/write", body=body)).content
        except Refused as exc:
            if exc.code == "http-413" and len(batch) == 1:
                return {_key_of(batch[0]): Result(error="the instance is too large")}
            if exc.code == "http-413":
                half = len(batch) // 2
                return await self._write_rows(batch[:half]) | await self._write_rows(batch[half:])
            raise
        if content["fenced"]:
            raise LockLost("another replica has taken over; nothing was written")
        return {
            _key_of(row): Result(result["epoch"], result.get("error"), result["is_conflict"])
            for row, result in zip(batch, content["results"], strict=True)
        }


class DryRunRegistry(Registry):
    """Reads from Artemis, but only describes its writes."""

    def __init__(self, client: AsyncArtemisClient, show: Callable[[str], None]) -> None:
        super().__init__(client)
        self._show = show

    async def register(self, writes: Iterable[Write], ttl_ms: int) -> dict[InstanceKey, Result]:
        results = {}
        for each, _, _ in writes:
            self._show(f"register {each.service_id} {each.instance_id} {each.url} {each.status}")
            results[each.key] = Result()
        return results

    async def renew(self, writes: Iterable[Write]) -> set[InstanceKey]:
        return set()

    async def unregister(self, writes: Iterable[Write]) -> dict[InstanceKey, Result]:
        results = {}
        for each, _, _ in writes:
            self._show(f"unregister {each.service_id} {each.instance_id}")
            results[each.key] = Result()
        return results


def _registration(write: Write, ttl_ms: int) -> Row:
    row = {**asdict(write.instance), "lease_ttl_ms": ttl_ms, "expected_epoch": write.epoch}
    if write.foreign is not None:
        row["native"] = asdict(write.foreign)
    return row


def _reference(write: Write) -> Row:
    return {**asdict(write.instance.key), "zone_id": write.instance.zone_id, "expected_epoch": write.epoch}


def _key_of(row: Row) -> InstanceKey:
    return identity(row.get("region_id"), row["service_id"], row["instance_id"])


def _batches(rows: Iterable[Row]) -> Iterator[Sequence[Row]]:
    batch: list[Row] = []
    size = values = 0
    for row in rows:
        row_size, row_values = len(msgspec.json.encode(row)), len(row) + len(row.get("metadata") or ())
        if batch and (len(batch) == BATCH_SIZE or size + row_size > BATCH_BYTES or values + row_values > BATCH_VALUES):
            yield batch
            batch, size, values = [], 0, 0
        batch.append(row)
        size += row_size
        values += row_values
    if batch:
        yield batch
