"""The bridge's adapter for Eureka.

Eureka has no conditional writes, but it keeps the registration with the later ``lastDirtyTimestamp``, called its *date*
here. The *copies* that the bridge writes are dated in 1970, on both sides. So a copy never replaces an *original* (an
application's own registration), an original always replaces a copy, and a client whose heartbeat reaches a copy is told
to register. The date also identifies a copy that has lost its metadata.

Eureka's peers resolve conflicts by the same date, so each version of a copy is one second later than the one before.
The milliseconds are a hash of the bridge's name.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple
from urllib.parse import quote
from zlib import crc32

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from artemis.api.common.endpoints import endpoint_of
from artemis.api.common.foreign.eureka import derived_fields, foreign_fields, with_common_fields
from artemis.api.common.instance_states import State
from artemis.api.programs.bridge.adapter import (
    DIGEST,
    MARKER,
    Adapter,
    Copy,
    Entry,
    Key,
    Listing,
    SourceError,
    valid_digest,
)
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, INSTANCE_BYTES_MAX, INSTANCES_MAX, Http, Response
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.protocols.common.warning_list import WarningList
from artemis.api.protocols.eureka.decoding import decode_instance
from artemis.api.protocols.eureka.instances import ListedInstance, describe
from artemis.model import Record, canonical

RENEW_S = 30
"""Eureka's self-preservation expects two renewals per minute from each instance."""
REMEMBERED_IDS_MAX = 10_000
VERSION_MS = 1_000
COPY_DATES_END_MS = 365 * 86_400_000

_DO_NOT_REPLICATE = {"x-netflix-discovery-replication": "true"}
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
    dirty_ms: int = 0
    """The date of a copy."""

    @property
    def key(self) -> Key:
        return Key.of(self.app, self.instance_id)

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
        """Sort key for when nodes disagree on an instance: prefer an original, then the latest, then status down."""
        is_down = isinstance(self.value, Entry) and self.value.instance.status != "up"
        return isinstance(self.value, Entry | str), self.dirty_ms, is_down


@dataclass(slots=True)
class _Node:
    checksum: bytes = b""
    instances: dict[bytes, _Parsed] = field(default_factory=dict)
    """The node's instances by the checksum of their JSON, so that unchanged instances are not parsed again."""
    backoff: Backoff = field(default_factory=lambda: Backoff(2.0, 60.0))
    retry_at: float = float("-inf")


class EurekaAdapter(Adapter):
    """Lists the union of all nodes, because each may lack instances.

    Registrations and removals go to all nodes, because Eureka does not repeat a replication that was lost.
    Renewals go to one node.
    """

    cache_s = 90.0
    refresh_s = 35.0
    """The default of ``eureka.server.response-cache-update-interval-ms``, and time to compute the response."""
    settle_s = 120.0

    def __init__(self, http: Http, name: str, ttl_s: int) -> None:
        self._http = http
        self._name = name
        self._first_date_ms = 2 + crc32(name.encode()) % 997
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
        duplicates: dict[Key, str] = {}
        for url in responding:
            seen: set[Key] = set()
            for parsed in self._nodes[url].instances.values():
                if parsed.key in seen and isinstance(parsed.value, Entry):
                    duplicates[parsed.key] = "another instance has this id in another case, and only one is copied"
                seen.add(parsed.key)
        listed = _merge(parsed for url in responding for parsed in self._nodes[url].instances.values())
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
                node.retry_at = float("-inf")  # the bridge backs off by itself, so try every node next time
            raise SourceError("; ".join(map(str, errors)), retry_after_s=min(each.retry_after_s for each in errors))
        return responding

    async def _fetch_node(self, url: str, node: _Node) -> None:
        response = await self._http.request("GET", "/apps", node=url, bytes_max=BODY_BYTES_MAX)
        if (checksum := blake2b(response.body, digest_size=16).digest()) != node.checksum:
            node.instances, node.checksum = await self._parse_all(response), checksum

    async def _find_departed(self, listed: Mapping[Key, _Parsed], nodes: Sequence[str]) -> set[Key]:
        """Return the missing instances that Eureka has recently cancelled or evicted.

        Eureka's delta lists those as deleted, but not the instances that a restart has lost.
        """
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
                changes = {}  # the copies of departed instances then merely stay longer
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
        if not isinstance(applications, list):
            applications = [applications]
        for application in applications:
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
            instance, fields = decode_instance(sent, app, INSTANCE_BYTES_MAX, WarningList(), is_xml=False)
        except (msgspec.DecodeError, RecursionError, ValueError) as exc:
            name = sent.get("instanceId") or sent.get("hostName")
            handle = _Handle(app[:200], name[:200] if isinstance(name, str) else f"#{crc32(text):08x}")
            return _Parsed(handle.key, handle, str(exc)[:200])
        handle, metadata = _Handle(app, instance.instance_id), instance.metadata or {}
        value: Entry | Copy | None
        if metadata.get(MARKER) == self._name or self._is_date_of_copy(fields.last_dirty_timestamp):
            handle = handle._replace(dirty_ms=fields.last_dirty_timestamp)
            value = Copy(valid_digest(metadata.get(DIGEST)), handle)
        elif MARKER in metadata:
            value = None
        else:
            # Do not copy OUT_OF_SERVICE or a status override. Artemis would keep either after the copy is gone, and
            # apply it to the application's own later registration.
            status = fields.reported_status if fields.reported_status in ("UP", "STARTING") else "DOWN"
            stored = replace(
                fields, reported_status=status, override=None, last_dirty_timestamp=0, dated_by_server=False
            )
            is_drained = fields.reported_status == "OUT_OF_SERVICE"
            instance = with_common_fields(instance.replace(status=canonical(status)), stored)
            value = Entry(instance, replace(stored.to_foreign(), drained=is_drained))
        return _Parsed(handle.key, handle, value, fields.last_dirty_timestamp, sent.get("actionType") == "DELETED")

    def _is_date_of_copy(self, dirty_ms: int) -> bool:
        return dirty_ms < COPY_DATES_END_MS and dirty_ms % VERSION_MS == self._first_date_ms

    async def read(self, keys: Sequence[Key]) -> Listing:
        found = []
        for key in keys:
            handle = self._handle_of(key)
            for url in self._responding:
                response = await self._http.request(
                    "GET", handle.path, node=url, accept=(404,), bytes_max=INSTANCE_BYTES_MAX
                )
                if response.status != 404:
                    found.append(self._parse(bytes(response.decode(_One).instance), handle.app)._replace(key=key))
        merged = _merge(found)
        for key, parsed in merged.items():
            if isinstance(parsed.value, Copy) and self._is_date_of_copy(parsed.dirty_ms):
                self._remember(key, parsed.handle._replace(dirty_ms=max(parsed.dirty_ms, self._last_date_ms(key))))
        return _listing_of(merged.values())

    def _last_date_ms(self, key: Key) -> int:
        """The latest date of a copy that was listed, read or written. 0 if there is none."""
        dates = [0]
        if key in self._listed:
            dates.append(self._listed[key].dirty_ms)
        if key in self._written:
            dates.append(self._written[key].dirty_ms)
        return max(each for each in dates if not each or self._is_date_of_copy(each))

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
        # The cached listing may lack the latest version of the copy, if the previous leader has just written it.
        with suppress(SourceError):  # one failing node must not keep the change from the others
            stored = (await self.read([key])).copies.get(key)
            # An edit of the copy at Eureka may have given it a current date. Eureka would then ignore our write, which
            # is dated 1970, so remove the copy first.
            if stored is not None and _handle(stored).dirty_ms >= COPY_DATES_END_MS:
                await self.remove({key: stored})
        last_ms = self._last_date_ms(key)
        handle = handle._replace(dirty_ms=last_ms + VERSION_MS if last_ms else self._first_date_ms)
        described["metadata"] |= {MARKER: self._name, DIGEST: digest}
        described["leaseInfo"] = {"renewalIntervalInSecs": RENEW_S, "durationInSecs": self._ttl_s}
        described["lastDirtyTimestamp"] = str(handle.dirty_ms)
        self._remember(key, handle)  # before sending, because even a failed request may have been applied
        path = handle.path.rpartition("/")[0]
        responses, errors = await self._send_to_all("POST", path, {"instance": described}, accept=(400, 413, 415))
        if not responses:
            raise errors[0]
        # Ignore the nodes that failed. If one still has an older version, ``_merge`` marks the copy as outdated, and
        # the bridge writes it again.
        return Copy(digest, handle) if responses[0].status < 400 else f"Eureka rejects it: {responses[0].summary}"

    async def _send_to_all(
        self, method: str, path: str, body: object, accept: Collection[int]
    ) -> tuple[list[Response], list[SourceError]]:
        """Send a write to each responding node. After the first response, tell the other nodes not to replicate it."""
        responses: list[Response] = []
        errors: list[SourceError] = []
        for url in self._responding:
            headers = _DO_NOT_REPLICATE if responses else None
            try:
                response = await self._http.request(method, path, node=url, json=body, headers=headers, accept=accept)
            except SourceError as exc:
                errors.append(exc)
            else:
                responses.append(response)
        return responses, errors

    def _remember(self, key: Key, handle: _Handle) -> None:
        self._written.pop(key, None)
        self._written[key] = handle
        if len(self._written) > REMEMBERED_IDS_MAX:
            del self._written[next(iter(self._written))]

    async def renew(self, copies: Mapping[Key, Copy]) -> Collection[Key]:
        lost = []
        for key, copy in copies.items():
            # Send the date, as Eureka's clients do. Eureka replies 404 if its own version is older.
            handle = _handle(copy)
            params = {"lastDirtyTimestamp": str(handle.dirty_ms)}
            if (await self._http.request("PUT", handle.path, params=params, accept=(404,))).status == 404:
                lost.append(key)
        return lost

    async def remove(self, copies: Mapping[Key, Copy]) -> None:
        for key, copy in copies.items():
            handle = _handle(copy)
            self._remember(key, handle._replace(dirty_ms=self._last_date_ms(key)))
            _, errors = await self._send_to_all("DELETE", handle.path, None, accept=(404,))
            if errors:
                raise errors[0]


def _handle(copy: Copy) -> _Handle:
    assert isinstance(copy.handle, _Handle)
    return copy.handle


def _merge(versions: Iterable[_Parsed]) -> dict[Key, _Parsed]:
    """Choose one version of each instance. A copy on which the nodes disagree counts as outdated."""
    merged: dict[Key, _Parsed] = {}
    for parsed in versions:
        other = merged.setdefault(parsed.key, parsed)
        if other is parsed:
            continue
        best = parsed if parsed.rank > other.rank else other
        if isinstance(parsed.value, Copy) and isinstance(other.value, Copy) and parsed.value != other.value:
            best = best._replace(value=Copy("disputed", best.handle))
        merged[parsed.key] = best
    return merged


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
        b"", instance.key, "", lease_id=0, revision=0, ttl_ms=1, granted_ms=0, deadline_ms=0, foreign=entry.foreign
    )
    fields, host, ip = foreign_fields(record), instance.machine_name, instance.ip
    is_from_eureka = fields is not None
    if fields is None or not host or not ip:
        endpoint = endpoint_of(instance)
        if endpoint is None or not endpoint[2]:
            return None
        host, _, port, scheme = endpoint
        fields, ip = fields or derived_fields(instance, port, scheme), (ip or "").strip() or host
    shown = ListedInstance(record, instance, replace(fields, override=None), host, ip, State.UP, is_excluded=False)
    described: dict[str, Any] = describe(shown, 0)
    del described["lastUpdatedTimestamp"], described["actionType"]
    if not is_from_eureka:  # Eureka turns keys into XML elements unchecked, and one bad name breaks its whole listing
        described["metadata"] = {key: text for key, text in described["metadata"].items() if _XML_NAME.fullmatch(key)}
    return described
