"""Converts the instances that another region exports into changes for the local Raft log.

For a full resync, it computes the difference between the whole export and the *copy*: this cluster's replica of that
region's instances.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import msgspec

from artemis.api.jobs.imports.client import LinkError
from artemis.api.jobs.imports.wire import Chunk, ExportChange, ExportedInstance, key_of, to_put
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import INSTANCE_BYTES, MEDIUM_BATCH_SIZE, Slicer
from artemis.model import InstanceKey, encode_instance
from artemis.regions.commands import IMPORT_BYTES_MAX, RemoteChange, RemoteDelete, RemotePut
from artemis.regions.ids import exported_key, plain_id

RESYNC_BATCH_CHANGES = 250
"""Maximum changes per batch. A node applies a batch without yielding, so larger batches would delay its lookups."""
RESYNC_BATCH_BYTES = 256 * 1024

_Step = tuple[RemoteChange | None, int]
"""The result of one comparison: the change that is needed, if any, and the number of bytes compared."""
_put_decoder = msgspec.msgpack.Decoder(RemotePut)


class Converter:
    """Validates received instances. An instance that is too large for this cluster counts as deleted."""

    def __init__(self, instance_bytes_max: int) -> None:
        self._instance_bytes_max = instance_bytes_max
        self.skipped = 0

    def change(self, received: ExportChange) -> RemoteChange:
        self.skipped += received.skipped
        put = self.put(received.instance) if received.type == "put" else None
        return put or RemoteDelete(key_of(received.instance))

    def put(self, received: ExportedInstance) -> RemotePut | None:
        """None if the instance is too large. Raises ``LinkError``."""
        try:
            put = to_put(received)
        except msgspec.ValidationError as exc:
            raise LinkError("malformed", "the Eureka registration of an instance is invalid") from exc
        size = len(encode_instance(put.instance)) + (0 if put.foreign is None else put.foreign.size)
        if size <= min(self._instance_bytes_max, RESYNC_BATCH_BYTES):
            return put
        self.skipped += 1
        return None


class ReceivedExport:
    """A complete export in memory, limited to the import's quota of instances and bytes."""

    def __init__(self, converter: Converter, instances_max: int) -> None:
        self._converter = converter
        self._instances_max = instances_max
        self._services: dict[str, dict[InstanceKey, bytes]] = {}
        """Encoded ``RemotePut`` by canonical service id and key. The objects would take five times the memory."""
        self._count = 0
        self._size = 0

    def add(self, chunk: Chunk) -> None:
        """Raises ``LinkError`` as soon as a bound is exceeded."""
        self._converter.skipped += chunk.skipped
        if not isinstance(chunk.instances, list):
            return
        for received in chunk.instances:
            put = self._converter.put(received)
            if put is None:
                continue
            key, packed = key_of(received), msgspec.msgpack.encode(put)
            service = self._services.setdefault(key.service_id, {})
            if key in service:
                raise LinkError("malformed", "the whole export lists an instance twice")
            service[key] = bytes(memoryview(packed))  # the encoder over-allocates
            self._count += 1
            self._size += len(packed)
            if self._count > self._instances_max or self._size > IMPORT_BYTES_MAX:
                raise over_quota(self._instances_max)

    async def batches(
        self, node: ReplicatedRegistry, region: str, *, deletes_first: bool
    ) -> AsyncIterator[list[RemoteChange]]:
        """The differences to the copy, in batches, which the caller commits one by one. Only the last may be empty.

        A service gets its new instances before it loses its old ones, unless ``deletes_first``.
        """
        slicer, size = Slicer(MEDIUM_BATCH_SIZE), 0
        batch: list[RemoteChange] = []
        for change, change_size in self._differences(node, region, deletes_first=deletes_first):
            await slicer.spend(1 + change_size // INSTANCE_BYTES)
            if change is None:
                continue
            if len(batch) == RESYNC_BATCH_CHANGES or (batch and size + change_size > RESYNC_BATCH_BYTES):
                yield batch
                batch, size = [], 0
            batch.append(change)
            size += change_size
        yield batch

    def _differences(self, node: ReplicatedRegistry, region: str, *, deletes_first: bool) -> Iterator[_Step]:
        for service_id in map(plain_id, node.registry.imports.service_ids(region)):
            yield None, 0
            if deletes_first or service_id not in self._services:
                yield from self._deletes(node, region, service_id)
        for service_id in self._services:
            yield from self._puts(node, region, service_id)
            if not deletes_first:
                yield from self._deletes(node, region, service_id)

    def _puts(self, node: ReplicatedRegistry, region: str, service_id: str) -> Iterator[_Step]:
        is_new = node.registry.whole_service(f"{service_id}@{region}") is None  # a new service needs no comparisons
        for packed in self._services[service_id].values():
            put, imports = _put_decoder.decode(packed), node.registry.imports
            differs = is_new or (region in imports.by_name and imports.would_change(region, put))
            yield put if differs else None, len(packed)

    def _deletes(self, node: ReplicatedRegistry, region: str, service_id: str) -> Iterator[_Step]:
        listed = self._services.get(service_id, {})
        copy = node.registry.frozen_service(f"{service_id}@{region}")
        if copy is None:
            return
        for record in copy.all_records:
            key = exported_key(record.key)
            yield (None, 0) if key in listed else (RemoteDelete(key), len(record.encoded))


def over_quota(instances_max: int) -> LinkError:
    limits = f"instances_max = {instances_max} or {IMPORT_BYTES_MAX >> 20} MiB"
    return LinkError("quota", f"the copy would exceed {limits}; export less, or import again with --instances-max")
