"""The exact request schemas of well-formed clients.

Decoding against a strict schema is several times faster than lenient parsing. Success also tells whether the request is
in camelCase or snake_case, so every schema needs a field whose name differs between the two. Other requests (different
case, unknown fields, numbers as strings) are parsed again by ``lenient_json``.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from artemis.api.common.checks.specs import CheckSpec
from artemis.api.service.validation import InstanceRef, InstanceSpec

Text = str | None
TextMap = dict[str, str | None] | None


class DiscoveryConfig(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    service_id: Text
    region_id: Text = None
    zone_id: Text = None
    discovery_data: TextMap = None


class WriteRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    instances: list[InstanceSpec] | None = None
    instance_keys: list[InstanceRef] | None = None


class LookupRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    discovery_configs: list[DiscoveryConfig]
    region_id: Text = None
    zone_id: Text = None


class ServiceRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    discovery_config: DiscoveryConfig
    region_id: Text = None
    zone_id: Text = None


S = TypeVar("S", bound=msgspec.Struct)


def in_camel(schema: type[S], **types: Any) -> type[S]:
    """Derive the camelCase variant of a schema. ``types`` overrides the types of some fields."""
    fields = [
        (field.name, types.get(field.name, field.type), msgspec.field(default=field.default))
        for field in msgspec.structs.fields(schema)
    ]
    return msgspec.defstruct(schema.__name__, fields, bases=(schema,), rename="camel", kw_only=True)  # type: ignore[return-value]


CamelCheck, CamelKey, CamelConfig = in_camel(CheckSpec), in_camel(InstanceRef), in_camel(DiscoveryConfig)
CamelInstance = in_camel(InstanceSpec, checks=list[CamelCheck] | None)  # type: ignore[valid-type]
CamelWriteRequest = in_camel(WriteRequest, instances=list[CamelInstance] | None, instance_keys=list[CamelKey] | None)  # type: ignore[valid-type]
CamelLookupRequest = in_camel(LookupRequest, discovery_configs=list[CamelConfig])  # type: ignore[valid-type]
CamelServiceRequest = in_camel(ServiceRequest, discovery_config=CamelConfig)

ALL = (
    *(InstanceSpec, InstanceRef, DiscoveryConfig, WriteRequest, LookupRequest, ServiceRequest),
    *(CamelInstance, CamelKey, CamelConfig, CamelWriteRequest, CamelLookupRequest, CamelServiceRequest),
)
"""Every schema. ``lenient_json`` takes the common spellings of field names from them."""
