"""Parses request bodies in any dialect. The functions raise ``HTTPException`` (400, 413), naming the field.

A body is first decoded against the exact ``schemas``. If that fails, it is parsed again with ``lenient_json``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from artemis.api.common.checks.specs import CheckSpec
from artemis.api.common.integers import INT32_MAX, INT32_MIN, INT64_MAX
from artemis.api.common.text import shown
from artemis.api.http.errors import ValidationError, too_many
from artemis.api.http.json_bounds import BoundedJson
from artemis.api.protocols.dialects import schemas
from artemis.api.protocols.dialects.lenient_json import FieldName, JsonDocument, JsonObject, Naming, parse
from artemis.api.service.registration.input_warnings import WARNINGS_MAX
from artemis.api.service.slicing import Slicer
from artemis.api.service.validation import InstanceRef, InstanceSpec, WriteItem
from artemis.checks.definitions import INSTANCE_CHECKS_MAX

INT64_MIN = -(2**63)
CHECKS_PARSED_MAX = 16
"""Maximum number of checks per instance that the lenient parser reads. Exceeding it fails the whole request, whereas
exceeding only the lower limit ``INSTANCE_CHECKS_MAX`` fails just that instance."""

_LISTS = frozenset(("instances", "instance_keys"))
_INSTANCE_FIELDS = frozenset(InstanceSpec.__struct_fields__)
_CHECK_FIELDS = {name.replace("_", ""): name for name in CheckSpec.__struct_fields__}
_CHECK_TEXTS = ("type", "name", "url", "method", "address", "service", "tls_server_name", "initial")
_CHECK_COUNTS = ("interval_ms", "timeout_ms", "failures", "passes", "remove_after_ms", "ttl_ms")

Schema = TypeVar("Schema")
Item = TypeVar("Item")


class WriteBody(msgspec.Struct, frozen=True):
    """``{instances: […]}`` or ``{instance_keys: […]}``. A field is None if absent or null."""

    instances: Sequence[InstanceSpec | None] | None
    keys: Sequence[InstanceRef] | None
    naming: Naming | None
    ignored: Mapping[int, Sequence[str]] | None = None
    """The first few unknown field names of each item that has any, by its position in ``items``."""
    ignored_outside: Sequence[str] = ()
    """The first few unknown field names at the top level of the body."""

    @property
    def items(self) -> list[WriteItem]:
        """The instances without null elements, then the keys."""
        return [*filter(None, self.instances or ()), *(self.keys or ())]


class LookupBody(msgspec.Struct, frozen=True):
    """``{discovery_configs: […], region_id, zone_id}``. A service id is None if its config is null or has none."""

    service_ids: list[str | None] | None
    region_id: str | None
    zone_id: str | None
    naming: Naming | None


class ServiceBody(msgspec.Struct, frozen=True):
    """``{discovery_config, region_id, zone_id, version, strategy}``. Each kind of request uses some of the fields."""

    service_id: str | None
    region_id: str | None
    zone_id: str | None
    naming: Naming | None
    version: int = 0
    strategy: str | None = None


class LeasesBody(msgspec.Struct, frozen=True):
    """``{service_ids: […]}``. An empty or absent list means all services."""

    service_ids: Sequence[str]
    naming: Naming | None


Decoders = dict[Naming, msgspec.json.Decoder[Schema]]


def _decoders(snake: type[Schema], camel: type[Schema]) -> Decoders[Schema]:
    return {"snake": msgspec.json.Decoder(snake), "camel": msgspec.json.Decoder(camel)}


_write = _decoders(schemas.WriteRequest, schemas.CamelWriteRequest)
_lookup = _decoders(schemas.LookupRequest, schemas.CamelLookupRequest)
_service = _decoders(schemas.ServiceRequest, schemas.CamelServiceRequest)


def _exact(decoders: Decoders[Schema], body: BoundedJson) -> tuple[Schema | None, Naming]:
    """Decode a body against its exact schema. Returns the result (None on a mismatch) and the guessed spelling."""
    # A wrong guess costs time but never changes the result.
    naming: Naming = "camel" if b'"serviceId"' in body.content else "snake"
    try:
        return decoders[naming].decode(body.content), naming
    except (msgspec.DecodeError, ValueError, RecursionError):
        # Another shape, or not JSON at all. The lenient parser accepts it or names the error.
        return None, naming


def _check_number(field: str, items: Sequence[object] | None, body: BoundedJson) -> None:
    if items is not None and len(items) > body.items_max:
        raise too_many(field, body.items_max, len(items))


async def read_write(body: BoundedJson) -> WriteBody:
    """Parse a register, heartbeat or unregister request."""
    found, naming = _exact(_write, body)
    if found is not None and (found.instances or found.instance_keys):
        _check_number("instances", found.instances, body)
        _check_number("instanceKeys", found.instance_keys, body)
        return WriteBody(found.instances, found.instance_keys, naming)
    return await _read_write_leniently(body)


async def _read_write_leniently(body: BoundedJson) -> WriteBody:
    document = JsonDocument()
    top = document.fields(parse(body), "")
    for name in ("expected_revision", "expected_epoch"):
        # Unknown fields are ignored, but ignoring a condition would turn the write into an unconditional one.
        if top.get(name) is not None:
            raise ValidationError(f"{top.path(name)}: must be inside an instance or key")
    # Check the lengths first, because converting the elements is far more expensive.
    _check_number("instances", top.items("instances"), body)
    _check_number("instanceKeys", top.items("instance_keys"), body)
    ignored: list[Sequence[str]] = []

    def noted(item: object, where: str) -> JsonObject:
        fields = document.fields(item, where)
        ignored.append(fields.ignored(_INSTANCE_FIELDS, WARNINGS_MAX))
        return fields

    instances = await _read_each(
        top, "instances", lambda item, at: None if item is None else _instance(noted(item, at))
    )
    keys = await _read_each(top, "instance_keys", lambda item, at: _key(noted(item, at)))
    by_position = {position: names for position, names in enumerate(ignored) if names}
    return WriteBody(instances, keys, document.naming, by_position, top.ignored(_LISTS, WARNINGS_MAX))


async def _read_each(top: JsonObject, name: str, read: Callable[[Any, str], Item]) -> list[Item] | None:
    """Apply ``read`` to each element of a list and its path, yielding to the event loop in between."""
    items = top.items(name)
    if items is None:
        return None
    path = top.path(name)
    found: list[Item] = []
    slicer = Slicer()
    for position, item in enumerate(items):
        await slicer.spend(len(item) if isinstance(item, dict) else 1)
        found.append(read(item, f"{path}[{position}]"))
    return found


def _instance(fields: JsonObject) -> InstanceSpec:
    try:
        return msgspec.convert(fields.values, InstanceSpec)
    except msgspec.ValidationError:
        # The lenient parser either converts the offending value or raises an error that names it.
        return _instance_leniently(fields)


def _instance_leniently(fields: JsonObject) -> InstanceSpec:
    return InstanceSpec(
        service_id=fields.text("service_id"),
        instance_id=fields.text("instance_id"),
        region_id=fields.text("region_id"),
        zone_id=fields.text("zone_id"),
        group_id=fields.text("group_id"),
        machine_name=fields.text("machine_name"),
        ip=fields.text("ip"),
        port=fields.integer("port", INT32_MIN, INT32_MAX) or 0,
        protocol=fields.text("protocol"),
        url=fields.text("url"),
        health_check_url=fields.text("health_check_url"),
        status=fields.text("status"),
        metadata=fields.texts("metadata"),
        lease_ttl_ms=fields.integer("lease_ttl_ms", INT64_MIN, INT64_MAX),
        expected_revision=fields.count("expected_revision", INT64_MAX),
        expected_epoch=fields.count("expected_epoch", INT64_MAX),
        permanent=fields.flag("permanent"),
        checks=_checks(fields),
    )


def _checks(instance: JsonObject) -> list[CheckSpec] | None:
    items = instance.items("checks")
    if items is None:
        return None
    path = instance.path("checks")
    if len(items) > CHECKS_PARSED_MAX:
        raise too_many(path, INSTANCE_CHECKS_MAX, len(items))
    return [_check(item, f"{path}[{position}]") for position, item in enumerate(items)]


def _check(value: object, where: str) -> CheckSpec:
    """Parse a check. An unknown field is an error, because ignoring a misspelled one would change what is probed."""
    fields = JsonDocument(_recognise_check_field).fields(value, where)
    if isinstance(value, dict):
        for sent in value:
            if _recognise_check_field(sent) is None:
                raise ValidationError(f"{where}: has no field {shown(sent)}")
    headers = fields.texts("headers")
    values: dict[str, Any] = {
        **{name: fields.text(name) for name in _CHECK_TEXTS},
        **{name: fields.flag(name) for name in ("tls", "tls_skip_verify")},
        **{name: fields.count(name, INT64_MAX) for name in _CHECK_COUNTS},
        "headers": None if headers is None else {name: text or "" for name, text in headers.items()},
    }
    return CheckSpec(**values)


def _recognise_check_field(sent: str) -> FieldName | None:
    name = _CHECK_FIELDS.get(sent.replace("_", "").lower())
    return None if name is None else FieldName(name, None)


def _key(fields: JsonObject) -> InstanceRef:
    # The region is required too, because it is part of an instance's identity.
    return InstanceRef(
        region_id=fields.required_text("region_id"),
        service_id=fields.required_text("service_id"),
        instance_id=fields.required_text("instance_id"),
        zone_id=fields.text("zone_id"),
        group_id=fields.text("group_id"),
        expected_revision=fields.count("expected_revision", INT64_MAX),
        expected_epoch=fields.count("expected_epoch", INT64_MAX),
    )


async def read_lookup(body: BoundedJson) -> LookupBody:
    """Parse a lookup of several services."""
    found, naming = _exact(_lookup, body)
    if found is not None and found.discovery_configs:
        _check_number("discoveryConfigs", found.discovery_configs, body)
        return LookupBody(
            [config.service_id for config in found.discovery_configs], found.region_id, found.zone_id, naming
        )
    document = JsonDocument()
    top = document.fields(parse(body), "")
    _check_number("discoveryConfigs", top.items("discovery_configs"), body)
    service_ids = await _read_each(
        top, "discovery_configs", lambda item, at: None if item is None else _config(document.fields(item, at))
    )
    return LookupBody(service_ids, top.text("region_id"), top.text("zone_id"), document.naming)


def read_single_lookup(body: BoundedJson) -> ServiceBody | None:
    """Parse a lookup that asks the node to choose one instance. Returns None without ``discovery_config``."""
    document = JsonDocument()
    top = document.fields(parse(body), "")
    config = top.child("discovery_config")
    if config is None:
        return None
    service_id, region_id, zone_id = config.text("service_id"), config.text("region_id"), config.text("zone_id")
    return ServiceBody(service_id, region_id, zone_id, document.naming, strategy=top.text("strategy"))


def read_service(body: BoundedJson) -> ServiceBody:
    """Parse a lookup of one service."""
    found, naming = _exact(_service, body)
    if found is not None:
        return ServiceBody(found.discovery_config.service_id, found.region_id, found.zone_id, naming)
    document = JsonDocument()
    top = document.fields(parse(body), "")
    config = top.child("discovery_config")
    service_id = None if config is None else _config(config)
    return ServiceBody(service_id, top.text("region_id"), top.text("zone_id"), document.naming)


def _config(fields: JsonObject) -> str | None:
    """The service id of a discovery config. The other fields are read only to report wrong types."""
    fields.text("region_id")
    fields.text("zone_id")
    fields.texts("discovery_data")
    return fields.text("service_id")


def read_scope(body: BoundedJson) -> ServiceBody:
    """Parse a request that has only the client's region and zone, and possibly a version."""
    document = JsonDocument()
    top = document.fields(parse(body), "")
    version = top.integer("version", INT64_MIN, INT64_MAX) or 0
    return ServiceBody(None, top.text("region_id"), top.text("zone_id"), document.naming, version)


def read_query(query: Sequence[tuple[str, str]]) -> ServiceBody:
    """Parse ``?serviceId=…&regionId=…&zoneId=…`` in either spelling."""
    document = JsonDocument()
    fields = document.fields(dict(query), "")
    return ServiceBody(fields.text("service_id"), fields.text("region_id"), fields.text("zone_id"), document.naming)


def read_leases(body: BoundedJson) -> LeasesBody:
    """Parse a request for a list of leases."""
    document = JsonDocument()
    top = document.fields(parse(body), "")
    _check_number("serviceIds", top.items("service_ids"), body)
    return LeasesBody(tuple(top.plain_texts("service_ids")), document.naming)


def read_leases_query(query: Sequence[tuple[str, str]]) -> LeasesBody:
    """Parse ``?appIds=a,b``, which may be repeated or spelled ``serviceIds``. Empty elements are ignored."""
    document = JsonDocument()
    service_ids: list[str] = []
    for name, value in query:
        if document.note_name(name) in ("app_ids", "service_ids"):
            service_ids += (item for item in value.split(",") if item)
    return LeasesBody(tuple(service_ids), document.naming)
