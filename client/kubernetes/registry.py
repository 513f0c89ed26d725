"""Batch calls to Artemis.

The sync does not use the client's ``register``, which ties a lease to one process: it cannot adopt an instance without
registering it again, which watchers would see, and it rejects a whole batch for one bad instance.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import asdict

from artemis.client import AsyncArtemisClient, Instance, InvalidInput
from artemis.model import InstanceKey, identity

PAGE_SIZE = 1_000
BATCH_SIZE = 500
BATCH_BYTES = 512 * 1024
"""Half of what one write may take."""

Row = Mapping[str, Any]


def instance_of(row: Row) -> Instance:
    """Convert a row of ``/api/instances``."""
    return Instance(**{name: row[name] for name in Instance.__struct_fields__ if name in row})


class Registry:
    """All methods raise ``ArtemisError`` if a call fails as a whole."""

    def __init__(self, client: AsyncArtemisClient) -> None:
        self.client = client

    async def rows(self, listing: str, **query: str) -> AsyncIterator[Row]:
        """Yield the rows of ``/api/instances`` or ``/api/services``, which include what lookups hide."""
        after = None
        while True:
            parameters = {**query, "limit": PAGE_SIZE, "after": after, "consistency": "linearizable"}
            page = (await self.client.request(f"/api/{listing}", parameters)).content
            for row in page[listing]:
                yield row
            if not (after := page.get("next")):
                return

    async def register(self, instances: Iterable[Instance], ttl_ms: int) -> dict[InstanceKey, str]:
        """Register or replace instances. Return those that were rejected, each with the reason."""
        rejected: dict[InstanceKey, str] = {}
        for batch in _batches({**asdict(each), "lease_ttl_ms": ttl_ms} for each in instances):
            try:
                reply = await self.client.request("/api/registry/register", body={"instances": batch})
            except InvalidInput as exc:  # such as a full quota, which must not hold up the other writes
                rejected |= {_key_of(row): exc.message for row in batch}
            else:
                rejected |= {_key_of(row): row["error_message"] for row in reply.content.get("failed_instances") or ()}
        return rejected

    async def renew(self, instances: Iterable[Instance]) -> set[InstanceKey]:
        """Renew leases. Return the instances whose lease was not renewed."""
        return await self._write_keys("heartbeat", instances, changes=False)

    async def unregister(self, instances: Iterable[Instance]) -> set[InstanceKey]:
        """Remove instances. Return those that the registry refused to remove."""
        return await self._write_keys("unregister", instances, changes=True)

    async def _write_keys(self, operation: str, instances: Iterable[Instance], *, changes: bool) -> set[InstanceKey]:
        failed: set[InstanceKey] = set()
        for batch in _batches({**asdict(each.key), "zone_id": each.zone_id} for each in instances):
            body = {"instance_keys": batch}
            reply = await self.client.request(f"/api/registry/{operation}", body=body, changes=changes)
            failed.update(map(_key_of, reply.content.get("failed_instance_keys") or ()))
        return failed


class DryRunRegistry(Registry):
    """Reads from Artemis, but only describes its writes."""

    def __init__(self, client: AsyncArtemisClient, show: Callable[[str], None]) -> None:
        super().__init__(client)
        self._show = show

    async def register(self, instances: Iterable[Instance], ttl_ms: int) -> dict[InstanceKey, str]:
        for each in instances:
            self._show(f"register {each.service_id} {each.instance_id} {each.url} {each.status}")
        return {}

    async def renew(self, instances: Iterable[Instance]) -> set[InstanceKey]:
        return set()

    async def unregister(self, instances: Iterable[Instance]) -> set[InstanceKey]:
        for each in instances:
            self._show(f"unregister {each.service_id} {each.instance_id}")
        return set()


def _key_of(row: Row) -> InstanceKey:
    return identity(row.get("region_id"), row["service_id"], row["instance_id"])


def _batches(rows: Iterable[Row]) -> Iterator[Sequence[Row]]:
    batch: list[Row] = []
    size = 0
    for row in rows:
        row_size = len(msgspec.json.encode(row))
        if batch and (len(batch) == BATCH_SIZE or size + row_size > BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(row)
        size += row_size
    if batch:
        yield batch
