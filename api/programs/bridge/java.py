"""The adapter for the Java server (1.x and 2.x) and the Rust server, whose API Artemis implements.

Their writes are unconditional, and the last one wins. Copies are marked in the metadata, and again in the fragment of
``healthCheckUrl``, which no HTTP client sends.

These servers ignore the status of an instance, so it is copied only while it serves and its traffic share is not 0. A
Java server's pull-out also hides the instance's copy in Artemis, and a Rust server's does not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from msgspec import Raw, Struct, field
from msgspec.structs import asdict, astuple

from artemis.api.common.endpoints import address_of, endpoint_of
from artemis.api.common.foreign.java import COPY_PROTOCOL, JAVA_REGISTRY_METADATA, TTL_METADATA
from artemis.api.common.foreign.metadata import metadata_of
from artemis.api.common.text import camel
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
from artemis.model import ForeignRegistration, Instance, canonical, is_serving

PREFIXES = ("/artemis/api", "/api")
"""The Java server 2.x serves ``/artemis/api``. For 1.x, the configured URL includes the context path."""
LISTING = "/replication/registry/services.json"
"""Unlike ``discovery/services.json``, it is not cached, and includes instances that are pulled out."""
FRAGMENT = f"#{MARKER}="
LOOKUP_SERVICES_MAX = 100
NO_ADDRESS = "it has no address"

_LISTED, _PULLED_OUT = ForeignRegistration(COPY_PROTOCOL, b""), ForeignRegistration(COPY_PROTOCOL, b"", drained=True)
_FIELDS = {spelling: name for name in Instance.__struct_fields__ for spelling in (name, camel(name))}
_KEY_FIELDS = ("region_id", "zone_id", "service_id", "group_id", "instance_id")


class _Status(Struct):
    status: str | None = None
    """Only the Java server has it."""
    code: str | None = field(name="errorCode", default=None)
    error_code: str | None = None
    message: str | None = None


class _Service(Struct):
    instances: list[Raw] | None = None


class _Body(Struct):
    """Any response, with field names in camelCase or snake_case."""

    status: _Status | None = field(name="responseStatus", default=None)
    response_status: _Status | None = None
    services: list[_Service] | None = None
    failed: list[dict[str, Any]] | None = field(name="failedInstances", default=None)
    failed_keys: list[dict[str, Any]] | None = field(name="failedInstanceKeys", default=None)
    failed_instance_keys: list[dict[str, Any]] | None = None


class _Ids(Struct, rename="camel", gc=False):
    service_id: str | None = None
    instance_id: str | None = None


class _Location(Struct, rename="camel"):
    region_id: str | None = None
    zone_id: str | None = None
    zone: _Location | None = None


class _NodeStatus(Struct):
    node: _Location | None = None


class _NodeBody(Struct, rename="camel"):
    node_status: _NodeStatus | None = None


class _Server(NamedTuple):
    """The detected kind of the old server, with its path prefix, region and zone."""

    prefix: str
    region_id: str
    zone_id: str
    is_java: bool
    is_camel: bool


class _Parsed(NamedTuple):
    key: Key
    value: Entry | Copy | str | None
    """An original, a copy, why it cannot be used, or None for the copy of another bridge."""


class JavaAdapter(Adapter):
    """Reads from and writes to one node, which replicates. The handle of a copy is a tuple of its registrations."""

    settle_s = 45.0
    renew_s = 5.0
    batch_size = 200
    concurrency = 2
    honors_status = False

    def __init__(self, http: Http, name: str) -> None:
        self._http = http
        self._name = name
        self._server: _Server | None = None
        self._node: str | None = None
        self._parsed: dict[bytes, _Parsed] = {}
        """The listed instances by the checksum of their JSON, so that unchanged instances are not parsed again."""
        self._copies: Mapping[Key, Copy] = {}

    async def fetch(self) -> Listing:
        try:
            server = await self._identify()
            listing, node = await self._list(server)
            if server.is_java:
                await self._mark_pulled_out(server, listing)
        except SourceError:
            self._server = None  # it may come back as another version
            raise
        listing.is_complete = self._node in (None, node)  # another node may not know all instances
        self._node, self._copies = node, listing.copies
        return listing

    async def _identify(self) -> _Server:
        if self._server is not None:
            return self._server
        for prefix in PREFIXES:
            # The first Rust server has no status routes, and ignores regions.
            response = await self._http.request("GET", f"{prefix}/status/node.json", accept=(404,))
            status = None if response.status == 404 else response.decode(_NodeBody).node_status
            node = (status and status.node) or _Location()
            location = node.zone or node
            params = {"regionId": location.region_id or "default"}
            response = await self._http.request(
                "GET", prefix + LISTING, params=params, accept=(404,), bytes_max=BODY_BYTES_MAX
            )
            if response.status != 404:
                body = _checked(response)
                is_java = body.status is not None and body.status.status is not None
                is_camel = body.status is not None
                self._server = _Server(prefix, params["regionId"], location.zone_id or "default", is_java, is_camel)
                return self._server
        raise SourceError(f"{response.url}: is neither the Java nor the Rust server: HTTP 404 for /api{LISTING}")

    async def _list(self, server: _Server) -> tuple[Listing, str]:
        params = {"regionId": server.region_id}
        response = await self._http.request("GET", server.prefix + LISTING, params=params, bytes_max=BODY_BYTES_MAX)
        listing, parsed = Listing(), dict[bytes, _Parsed]()
        for count, raw in enumerate(_instances(response), 1):
            if not count % 200:
                await asyncio.sleep(0)
            checksum = blake2b(raw, digest_size=12).digest()
            if checksum not in parsed:
                parsed[checksum] = self._parsed.get(checksum) or self._parse(raw)
                _add(listing, *parsed[checksum])
        self._parsed = parsed
        return listing, response.url

    def _parse(self, raw: Raw) -> _Parsed:
        fields: dict[str, Any] = {}
        try:
            if len(raw) > INSTANCE_BYTES_MAX:
                raise ValueError(f"it is larger than {INSTANCE_BYTES_MAX} bytes")
            sent = msgspec.json.decode(raw, type=dict[str, Any])
            fields = {_FIELDS[name]: value for name, value in sent.items() if name in _FIELDS and value is not None}
            instance = msgspec.convert(astuple(Instance(**fields)), Instance)
        except (msgspec.DecodeError, RecursionError, TypeError, ValueError) as exc:
            ids = str(fields.get("service_id", "?")), str(fields.get("instance_id", f"#{crc32(raw):08x}"))
            return _Parsed(Key.of(ids[0][:200], ids[1][:200]), f"is malformed: {str(exc)[:200]}")
        key, metadata = Key.of(instance.service_id, instance.instance_id), instance.metadata or {}
        _, has_fragment, named = (instance.health_check_url or "").partition(FRAGMENT)
        if self._name == (named if has_fragment else metadata.get(MARKER)):
            return _Parsed(key, Copy(valid_digest(metadata.get(DIGEST)), (_reference(instance),)))
        return _Parsed(key, None if has_fragment or MARKER in metadata else Entry(instance, _LISTED))

    async def _mark_pulled_out(self, server: _Server, listing: Listing) -> None:
        """Mark the originals that an operator has pulled out. The only sign is that a lookup omits them."""
        names = sorted({entry.instance.service_id for entry in listing.originals.values()})
        shown: set[Key] = set()
        for first in range(0, len(names), LOOKUP_SERVICES_MAX):
            configs = [{"serviceId": name} for name in names[first : first + LOOKUP_SERVICES_MAX]]
            body = {"discoveryConfigs": configs, "regionId": server.region_id, "zoneId": server.zone_id}
            path = f"{server.prefix}/discovery/lookup.json"
            response = await self._http.request("POST", path, json=body, bytes_max=BODY_BYTES_MAX)
            for raw in _instances(response):
                try:
                    ids = msgspec.json.decode(raw, type=_Ids)
                except (msgspec.DecodeError, RecursionError, ValueError):
                    continue  # the listing has skipped it too
                shown.add(Key.of(ids.service_id or "", ids.instance_id or ""))
        for key in listing.originals.keys() - shown:
            listing.originals[key] = Entry(listing.originals[key].instance.replace(status="down"), _PULLED_OUT)

    def why_unsupported(self, key: Key, entry: Entry) -> str | None:
        return None if entry.instance.url or endpoint_of(entry.instance) else NO_ADDRESS

    async def put(self, entries: Mapping[Key, tuple[Entry, str]]) -> Mapping[Key, Copy | str]:
        server = await self._identify()
        copies = {key: self._copy_of(server, entry.instance, digest) for key, (entry, digest) in entries.items()}
        results: dict[Key, Copy | str] = {key: NO_ADDRESS for key, each in copies.items() if each is None}
        instances = {key: each for key, each in copies.items() if each is not None}
        if not instances:
            return results
        failed = await self._send(server, "register", instances.values())
        outdated: list[Instance] = []
        for key, instance in instances.items():
            reference = _reference(instance)
            results[key] = failed.get(key) or Copy(entries[key][1], (reference,))
            # For the Rust server, another zone or group is another instance.
            if not server.is_java and key not in failed and key in self._copies:
                outdated += [each for each in _references(self._copies[key]) if _rust_key(each) != _rust_key(reference)]
        if outdated:
            await self._send(server, "unregister", outdated)
        return results

    def _copy_of(self, server: _Server, instance: Instance, digest: str) -> Instance | None:
        endpoint = endpoint_of(instance)
        url = instance.url or (endpoint and f"{endpoint[3]}://{address_of(endpoint[0], endpoint[2])}/")
        if not url:
            return None
        metadata = metadata_of(instance) | {MARKER: self._name, DIGEST: digest}
        metadata.pop(TTL_METADATA, None)
        if server.is_java:
            # This key selects the Java server's separate table of legacy leases, which have a longer TTL. A heartbeat
            # or a removal for one table does not affect the other.
            metadata.setdefault(JAVA_REGISTRY_METADATA, MARKER)
        port = instance.port
        if not 0 < port <= 0xFFFF:
            port = endpoint[2] if endpoint else 0
        return instance.replace(
            region_id=server.region_id if server.is_java else instance.region_id or server.region_id,
            zone_id=instance.zone_id or server.zone_id,
            ip=instance.ip or (endpoint[0] if endpoint else ""),
            port=port,
            url=url,
            health_check_url=(instance.health_check_url or url).partition("#")[0] + FRAGMENT + self._name,
            metadata=metadata,
        )

    async def renew(self, copies: Mapping[Key, Copy]) -> Collection[Key]:
        references = [each for copy in copies.values() for each in _references(copy)]
        return await self._send(await self._identify(), "heartbeat", references)

    async def remove(self, copies: Mapping[Key, Copy]) -> None:
        server = await self._identify()
        # List again, because an application may have replaced a copy with its own registration since the last poll, and
        # the removal would delete that registration.
        current = (await self._list(server))[0].copies
        references = [each for key in copies if key in current for each in _references(current[key])]
        if references and (failed := await self._send(server, "unregister", references)):
            raise SourceError(next(iter(failed.values())))

    async def _send(self, server: _Server, operation: str, instances: Iterable[Instance]) -> dict[Key, str]:
        """Make one write. Return the instances for which it failed, with the reasons."""
        if server.is_java or operation == "register":
            name, rows = "instances", [asdict(each) for each in instances]
        else:
            name, rows = "instance_keys", [_rust_key(each) for each in instances]
        if server.is_camel:
            name, rows = camel(name), [{camel(name): value for name, value in row.items()} for row in rows]
        response = await self._http.request("POST", f"{server.prefix}/registry/{operation}.json", json={name: rows})
        body, failed = _checked(response, allow_partial=True), {}
        for row in body.failed or body.failed_keys or body.failed_instance_keys or ():
            ids = row["instance"] if isinstance(row.get("instance"), dict) else row
            key = Key.of(*(str(ids.get(name) or ids.get(camel(name))) for name in Key._fields))
            failed[key] = f"the server rejects it: {row.get('errorMessage') or row.get('errorCode') or 'not found'}"
        return failed

    async def other_users(self) -> list[str]:
        server = await self._identify()
        for path in ("/status/websocket/connection.json", "/status/message/connections.json"):
            response = await self._http.request("GET", server.prefix + path, accept=(404,))
            if response.status != 404 and (count := response.decode(_Sessions).discovery):
                return [f"{response.url} has {count} sessions of clients that look services up"]
        return []


class _Sessions(Struct):
    discovery: int = 0


def _checked(response: Response, *, allow_partial: bool = False) -> _Body:
    """Decode a response. Raises ``SourceError`` if it reports a failure, which these servers do with HTTP 200."""
    body = response.decode(_Body)
    status = body.status or body.response_status
    if status is None:
        raise SourceError(f"{response.url}: malformed response: it has no status")
    code = canonical(status.code or status.error_code)
    if code != "success" and not (allow_partial and (body.failed or body.failed_keys or body.failed_instance_keys)):
        raise SourceError(f"{response.url}: {code[:50]!r} {(status.message or '')[:200]!r}")
    return body


def _instances(response: Response) -> Sequence[Raw]:
    services = _checked(response).services
    if services is None:
        raise SourceError(f"{response.url}: malformed response: it has no services")
    instances = [raw for service in services for raw in service.instances or ()]
    if len(instances) > INSTANCES_MAX:
        raise SourceError(f"{response.url}: the response has more than {INSTANCES_MAX} instances")
    return instances


def _add(listing: Listing, key: Key, value: Entry | Copy | str | None) -> None:
    if isinstance(value, Entry):
        if key in listing.originals:
            listing.skipped[key] = "several instances have this id, and only one is copied"
        # Choose among duplicates by their content, because their order changes from one listing to the next.
        candidates = [value, *filter(None, [listing.originals.get(key)])]
        listing.originals[key] = value if len(candidates) == 1 else max(candidates, key=_preference)
    elif isinstance(value, Copy):
        # An interrupted ``put`` can leave two copies with one key. The next ``put`` removes the outdated one.
        other = listing.copies.get(key)
        listing.copies[key] = value if other is None else Copy("duplicate", _references(other) + _references(value))
    elif value is None:
        listing.foreign.add(key)
    else:
        listing.skipped[key] = value


def _preference(entry: Entry) -> tuple[bool, bytes]:
    return is_serving(entry.instance), msgspec.json.encode(entry.instance, order="sorted")


def _reference(instance: Instance) -> Instance:
    """The fields that a heartbeat or a removal needs."""
    legacy = (instance.metadata or {}).get(JAVA_REGISTRY_METADATA)
    metadata = {JAVA_REGISTRY_METADATA: legacy} if legacy else None
    return Instance(**{name: getattr(instance, name) for name in _KEY_FIELDS}, url=instance.url, metadata=metadata)


def _references(copy: Copy) -> tuple[Instance, ...]:
    assert isinstance(copy.handle, tuple)
    return copy.handle


def _rust_key(instance: Instance) -> dict[str, Any]:
    """The key of an instance for the Rust server, which stores service ids in lower case but compares them as sent."""
    return {name: getattr(instance, name) or "" for name in _KEY_FIELDS} | {"service_id": instance.service_id.lower()}
