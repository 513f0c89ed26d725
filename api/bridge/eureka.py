"""The adapter for Eureka.

Eureka has no conditional writes, but it keeps the registration with the later ``lastDirtyTimestamp``. Copies are dated
in 1970, on both sides. So a copy never replaces an application's registration, that always replaces the copy, and a
client whose heartbeat reaches a copy is told to register. The date also identifies a copy that has lost its metadata.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple
from urllib.parse import quote
from zlib import crc32

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.bridge.adapter import DIGEST, MARKER, Adapter, Copy, Entry, Key, Listing, SourceError, valid_digest
from artemis.api.bridge.http import BODY_BYTES_MAX, INSTANCE_BYTES_MAX, INSTANCES_MAX, Http, Response
from artemis.api.mirror.backoff import Backoff
from artemis.api.protocols.common.warnings import WarningCollector
from artemis.api.protocols.eureka.decoding import decode_instance
from artemis.api.protocols.eureka.instances import ListedInstance, describe
from artemis.api.service.discovery.routing import State
from artemis.api.service.endpoints import endpoint_of
from artemis.api.service.eureka.fields import derived_fields, native_fields, with_common_fields
from artemis.model import Record, canonical

RENEW_S = 30
"""Eureka's self-preservation expects two renewals per minute from each instance."""
REMEMBERED_IDS_MAX = 10_000

_VOLATILE = re.compile(rb'"(?:lastRenewal|registration|serviceUp|lastUpdated)Timestamp": ?"?\d+"?')
_XML_NAME = re.compile(r"[^\W\d][\w.-]*")
_decoder = msgspec.json.Decoder(dict[str, Any], float_hook=str.encode)


class _Application(Struct):
    name: str = ""
    instance: Raw = Raw(b"[]")


class _Applications(Struct):
    application: list[_Application] | _Application = []


class _Registry(Struct):
    applications: _Applications


class _One(Struct):
    instance: Raw


class _Handle(NamedTuple):
    """The ids in Eureka's spelling, which is case-sensitive."""

    app: str
    instance_id: str

    @property
    def path(self) -> str:
        return f"/apps/{quote(self.app, safe='')}/{quote(self.instance_id, safe='')}"


class _Parsed(NamedTuple):
    """One instance of a response."""

    key: Key
    handle: _Handle
    value: Entry | Copy | str | None
    """An original, a copy, why it cannot be used, or None for the copy of another bridge."""
    dirty_ms: int = 0
    is_deleted: bool = False

    @property
    def rank(self) -> tuple[bool, int, bool]:
        """Decides between the versions of the nodes: an original wins, then the latest, then one that is down."""
        is_down = isinstance(self.value, Entry) and self.value.instance.status != "up"
        return isinstance(self.value, Entry | str), self.dirty_ms, is_down


@dataclass(slots=True)
class _Node:
    checksum: bytes = b""
    instances: dict[bytes, _Parsed] = field(default_factory=dict)
    """By the checksum of their JSON, so that only changed ones are converted."""
    backoff: Backoff = field(default_factory=lambda: Backoff(2.0, 60.0))
    retry_at: float = float("-inf")


class EurekaAdapter(Adapter):
    """Lists the union of all nodes, because each may lack instances. Writes to one, which replicates them."""

    cache_s = 90.0
    settle_s = 120.0

    def __init__(self, http: Http, name: str, ttl_s: int) -> None:
        self._http = http
        self._name = name
        self._dirty_ms = 2 + crc32(name.encode()) % 997
        self._ttl_s = ttl_s
        self.renew_s = min(RENEW_S, ttl_s / 3)
        self._nodes = {url: _Node() for url in http.urls}
        self._responding = list(http.urls)
        self._listed: dict[Key, _Parsed] = {}
        self._written: dict[Key, _Handle] = {}
        self._missing: dict[Key, float] = {}
        """Originals that have vanished without a known cause, and when."""
        self._departed: dict[Key, float] = {}
        self._is_first = True

    async def fetch(self) -> Listing:
        responding = await self._fetch_nodes()
        listed: dict[Key, _Parsed] = {}
        duplicates: dict[Key, str] = {}
        for url in responding:
            seen: set[Key] = set()
            for parsed in self._nodes[url].instances.values():
                key = parsed.key
                if key not in listed or parsed.rank > listed[key].rank:
                    listed[key] = parsed
                if key in seen and isinstance(parsed.value, Entry):
                    duplicates[key] = "another instance has this id in another case, and only one is copied"
                seen.add(key)
        listing = _listing_of(listed.values())
        listing.skipped |= duplicates
        listing.departed = await self._find_departed(listed, responding)
        # A node that has stopped responding may have been the only one to know some instances.
        listing.is_complete = set(responding) >= set(self._responding)
        self._listed, self._responding = listed, responding
        return listing

    async def _fetch_nodes(self) -> list[str]:
        """Update the instances of each node, and return those that responded. One at a time, to bound the memory."""
        now = time.monotonic()
        urls = [url for url, node in self._nodes.items() if now >= node.retry_at] or list(self._nodes)
        responding, errors = [], []
        for url in urls:
            node = self._nodes[url]
            try:
                await self._fetch_node(url, node)
            except SourceError as exc:
                node.retry_at = time.monotonic() + node.backoff.delay_s(exc.retry_after_s)
                errors.append(exc)
            else:
                node.backoff.reset()
                node.retry_at = float("-inf")
                responding.append(url)
        if not responding:
            for node in self._nodes.values():
                node.retry_at = float("-inf")  # the bridge backs off, and then any node will do
            raise SourceError("; ".join(map(str, errors)), retry_after_s=min(each.retry_after_s for each in errors))
        return responding

    async def _fetch_node(self, url: str, node: _Node) -> None:
        response = await self._http.request("GET", "/apps", node=url, bytes_max=BODY_BYTES_MAX)
        if (checksum := blake2b(response.body, digest_size=16).digest()) != node.checksum:
            node.instances, node.checksum = await self._parse_all(response), checksum

    async def _find_departed(self, listed: Mapping[Key, _Parsed], nodes: Sequence[str]) -> set[Key]:
        """Eureka's delta names the instances that were cancelled or evicted, but not those that a restart has lost."""
        now = time.monotonic()
        for key, parsed in self._listed.items():
            if key not in listed and isinstance(parsed.value, Entry):
                self._missing[key] = now
        self._missing, self._departed = (
            {key: at for key, at in each.items() if key not in listed and now - at < self.settle_s}
            for each in (self._missing, self._departed)
        )
        if self._missing or self._is_first:
            self._is_first = False
            try:
                response = await self._http.request("GET", "/apps/delta", node=nodes[0], bytes_max=BODY_BYTES_MAX)
                # Only deletions are needed, and a delta may be as large as the registry.
                changes = await self._parse_all(response, containing=b'"DELETED"')
            except SourceError:
                changes = {}  # without evidence, the bridge only waits longer
            for parsed in changes.values():
                if parsed.is_deleted and parsed.key not in listed:
                    self._missing.pop(parsed.key, None)
                    self._departed[parsed.key] = now
        return set(self._departed)

    async def _parse_all(self, response: Response, containing: bytes = b"") -> dict[bytes, _Parsed]:
        found: dict[bytes, _Parsed] = {}
        applications = response.decode(_Registry).applications.application
        count = 0
        # Older servers write a list of one element as that element.
        for application in applications if isinstance(applications, list) else [applications]:
            is_list = memoryview(application.instance)[0] == ord("[")
            instances = msgspec.json.decode(application.instance, type=list[Raw]) if is_list else [application.instance]
            for raw in instances:
                count += 1
                if count > INSTANCES_MAX:
                    raise SourceError(f"{response.url}: the response has more than {INSTANCES_MAX} instances")
                if not count % 200:
                    await asyncio.sleep(0)
                if len(raw) > INSTANCE_BYTES_MAX:
                    key = Key.of(application.name[:200], f"#{count}")
                    found[b"%d" % count] = _Parsed(key, _Handle(*key), f"it is larger than {INSTANCE_BYTES_MAX} bytes")
                elif containing in (text := bytes(raw)):
                    checksum = blake2b(_VOLATILE.sub(b"", text), digest_size=12).digest()
                    known = (node.instances.get(checksum) for node in self._nodes.values())
                    found[checksum] = next(filter(None, known), None) or self._parse(text, application.name)
        return found

    def _parse(self, text: bytes, app: str) -> _Parsed:
        sent: dict[str, Any] = {}
        try:
            sent = _decoder.decode(text)
            instance, fields = decode_instance(
                sent, app, INSTANCE_BYTES_MAX, WarningCollector(lenient=True), is_xml=False
            )
        except (HTTPException, msgspec.DecodeError, RecursionError, ValueError) as exc:
            name = sent.get("instanceId") or sent.get("hostName")
            handle = _Handle(app[:200], name[:200] if isinstance(name, str) else f"#{crc32(text):08x}")
            return _Parsed(Key.of(*handle), handle, exc.detail if isinstance(exc, HTTPException) else str(exc)[:200])
        handle, metadata = _Handle(app, instance.instance_id), instance.metadata or {}
        value: Entry | Copy | None
        if metadata.get(MARKER) == self._name or fields.last_dirty_timestamp == self._dirty_ms:
            value = Copy(valid_digest(metadata.get(DIGEST)), handle)
        elif MARKER in metadata:
            value = None
        else:
            # OUT_OF_SERVICE and overrides would outlive the copy, and apply to the application when it arrives.
            status = fields.reported_status if fields.reported_status in ("UP", "STARTING") else "DOWN"
            stored = replace(
                fields, reported_status=status, override=None, last_dirty_timestamp=0, dated_by_server=False
            )
            is_drained = fields.reported_status == "OUT_OF_SERVICE"
            instance = with_common_fields(instance.replace(status=canonical(status)), stored)
            value = Entry(instance, replace(stored.to_native(), drained=is_drained))
        return _Parsed(Key.of(*handle), handle, value, fields.last_dirty_timestamp, sent.get("actionType") == "DELETED")

    async def read(self, keys: Sequence[Key]) -> Listing:
        found = []
        for key in keys:
            handle = self._handle_of(key)
            response = await self._http.request("GET", handle.path, accept=(404,), bytes_max=INSTANCE_BYTES_MAX)
            if response.status != 404:
                found.append(self._parse(bytes(response.decode(_One).instance), handle.app)._replace(key=key))
        return _listing_of(found)

    def _handle_of(self, key: Key) -> _Handle:
        if key in self._listed:
            return self._listed[key].handle
        if key in self._written:
            return self._written[key]
        instance = self.find_in_artemis(key)
        return _Handle(key.service_id.upper(), key.instance_id if instance is None else instance.instance_id)

    def why_unsupported(self, key: Key, entry: Entry) -> str | None:
        described = _describe_copy(entry)
        return described if isinstance(described, str) else None

    async def put(self, entries: Mapping[Key, tuple[Entry, str]]) -> Mapping[Key, Copy | str]:
        return {key: await self._put(key, entry, digest) for key, (entry, digest) in entries.items()}

    async def _put(self, key: Key, entry: Entry, digest: str) -> Copy | str:
        handle = _Handle(entry.instance.service_id.upper(), entry.instance.instance_id)
        described = _describe_copy(entry)
        if isinstance(described, str):
            return described
        listed = self._listed.get(key)
        # An edit of the copy at Eureka may have moved its date, and an earlier one would then be ignored.
        is_edited = listed is not None and isinstance(listed.value, Copy) and listed.dirty_ms > self._dirty_ms
        if listed is not None and is_edited and key in (await self.read([key])).copies:
            await self._http.request("DELETE", listed.handle.path, accept=(404,))
        described["metadata"] |= {MARKER: self._name, DIGEST: digest}
        described["leaseInfo"] = {"renewalIntervalInSecs": RENEW_S, "durationInSecs": self._ttl_s}
        described["lastDirtyTimestamp"] = str(self._dirty_ms)
        path = handle.path.rpartition("/")[0]
        response = await self._http.request("POST", path, json={"instance": described}, accept=(400, 413, 415))
        if response.status >= 400:
            return f"Eureka rejects it: {response.summary}"
        self._remember(key, handle)
        return Copy(digest, handle)

    def _remember(self, key: Key, handle: _Handle) -> None:
        self._written.pop(key, None)
        self._written[key] = handle
        if len(self._written) > REMEMBERED_IDS_MAX:
            del self._written[next(iter(self._written))]

    async def renew(self, copies: Mapping[Key, Copy]) -> Collection[Key]:
        lost = []
        for key, copy in copies.items():
            # As clients do. Eureka replies 404 if its own version is older.
            params = {"lastDirtyTimestamp": str(self._dirty_ms)}
            if (await self._http.request("PUT", _path(copy), params=params, accept=(404,))).status == 404:
                lost.append(key)
        return lost

    async def remove(self, copies: Mapping[Key, Copy]) -> None:
        for key, copy in copies.items():
            assert isinstance(copy.handle, _Handle)
            self._remember(key, copy.handle)
            await self._http.request("DELETE", _path(copy), accept=(404,))

    async def close(self) -> None:
        await self._http.close()


def _path(copy: Copy) -> str:
    assert isinstance(copy.handle, _Handle)
    return copy.handle.path


def _listing_of(instances: Collection[_Parsed]) -> Listing:
    listing = Listing()
    for key, _, value, _, _ in instances:
        if isinstance(value, Entry):
            listing.originals[key] = value
        elif isinstance(value, Copy):
            listing.copies[key] = value
        elif value is None:
            listing.foreign.add(key)
        else:
            listing.skipped[key] = value
    return listing


def _describe_copy(entry: Entry) -> dict[str, Any] | str:
    """The ``InstanceInfo`` of a copy, or the reason why the instance cannot have one."""
    ids = entry.instance.service_id, entry.instance.instance_id
    if any(name in (".", "..") or "/" in name or "\\" in name for name in ids):
        return "Eureka cannot address an id with a slash, or one that consists of dots"
    return _describe(entry) or "it has no host and port"


def _describe(entry: Entry) -> dict[str, Any] | None:
    """The ``InstanceInfo`` that Eureka clients of Artemis get for an instance. None if they do not see it."""
    instance = entry.instance
    record = Record(
        b"", instance.key, "", lease_id=0, revision=0, ttl_ms=1, granted_ms=0, deadline_ms=0, native=entry.native
    )
    fields, host, ip = native_fields(record), instance.machine_name, instance.ip
    is_native = fields is not None
    if fields is None or not host or not ip:
        endpoint = endpoint_of(instance)
        if endpoint is None or not endpoint[2]:
            return None
        host, _, port, scheme = endpoint
        fields, ip = fields or derived_fields(instance, port, scheme), (ip or "").strip() or host
    shown = ListedInstance(record, instance, replace(fields, override=None), host, ip, State.UP, is_excluded=False)
    described: dict[str, Any] = describe(shown, 0)
    del described["lastUpdatedTimestamp"], described["actionType"]
    if not is_native:  # Eureka turns keys into XML elements unchecked, and one bad name breaks its whole listing
        described["metadata"] = {key: text for key, text in described["metadata"].items() if _XML_NAME.fullmatch(key)}
    return described
