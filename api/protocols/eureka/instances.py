"""Converts between Eureka's ``InstanceInfo`` and an instance.

Fields that the registry does not have are stored as JSON in the metadata entry ``eureka.instance``. Only Eureka clients
see them, as ordinary fields again.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import Struct, field

from artemis.api.http.errors import bad_request
from artemis.api.protocols.common.targets import PULLED_OUT, UP, DiscoveryTarget
from artemis.api.service.endpoints import PORT_MAX, address_of
from artemis.api.service.text import is_blank, shown
from artemis.api.service.validation import EUREKA_FIELDS
from artemis.model import Instance, canonical

OUT_OF_SERVICE = "OUT_OF_SERVICE"
STATUSES = ("DOWN", OUT_OF_SERVICE, "STARTING", "UNKNOWN", "UP")

Action = Literal["ADDED", "MODIFIED", "DELETED"]
Json = dict[str, object]


class PortInfo(Struct, frozen=True):
    number: int = field(name="$")
    enabled: bool = field(name="@enabled", default=False)


class LeaseInfo(Struct, frozen=True, rename="camel"):
    """The renewal interval and the TTL of a client."""

    renewal_interval_in_secs: int = 30
    duration_in_secs: int = 90


class DataCenterInfo(Struct, frozen=True, omit_defaults=True):
    """Where a client runs. Java clients cannot decode it without ``@class``."""

    kind: str = field(name="@class")
    name: str
    metadata: dict[str, str] = {}


MY_OWN = DataCenterInfo("com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "MyOwn")


class EurekaFields(Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """The fields that only Eureka clients know. None stands for the default value."""

    last_dirty_timestamp: int = 0
    """Milliseconds. The client increases it whenever it changes its instance."""
    vip_address: str | None = None
    """Names by which clients look the instance up, separated by commas."""
    secure_vip_address: str | None = None
    status_page_url: str | None = None
    secure_health_check_url: str | None = None
    port: PortInfo | None = None
    secure_port: PortInfo | None = None
    lease_info: LeaseInfo | None = None
    data_center_info: DataCenterInfo | None = None


class InstanceInfo(EurekaFields, frozen=True, kw_only=True, rename="camel"):
    """The body of a registration. Unknown fields are ignored."""

    app: str
    instance_id: str | None = None
    host_name: str
    ip_addr: str
    status: str | None = None
    home_page_url: str | None = None
    health_check_url: str | None = None
    metadata: dict[str, object] | None = None


def read_instance(fields: object, app: str) -> tuple[Instance, int]:
    """Parse a registration at the path of ``app`` into an instance and a TTL in ms. Raises ``HTTPException``."""
    try:
        sent = msgspec.convert(fields, InstanceInfo, strict=False)
    except msgspec.ValidationError as exc:
        raise bad_request(f"instance: {exc}") from exc
    instance_id = sent.instance_id or sent.host_name
    if canonical(sent.app) != canonical(app) or is_blank(app):
        raise bad_request(f"instance.app: must be that of the path, {shown(app)}, not {shown(sent.app)}")
    if is_blank(instance_id):
        raise bad_request("instance.instanceId, instance.hostName: one of them must not be blank")
    if sent.data_center_info is None:
        raise bad_request("instance.dataCenterInfo: is required, with @class and name")
    plain, secure = sent.port or PortInfo(0), sent.secure_port or PortInfo(443)
    is_secure = secure.enabled and not plain.enabled
    port, scheme = (secure.number, "https") if is_secure else (plain.number, "http")
    if not 0 <= port <= PORT_MAX:
        raise bad_request(f"instance.port: must be 0 to {PORT_MAX}, not {port}")
    metadata = {key: _text(key, value) for key, value in (sent.metadata or {}).items() if key != "@class"}
    instance = Instance(
        service_id=canonical(sent.app),
        instance_id=instance_id,
        zone_id=metadata.get("zone"),
        machine_name=sent.host_name,
        ip=sent.ip_addr,
        port=port,
        protocol=scheme,
        url=sent.home_page_url or f"{scheme}://{address_of(sent.host_name, port)}/",
        health_check_url=sent.health_check_url,
        status=canonical(status_of(sent.status)),
        metadata={**metadata, EUREKA_FIELDS: _encode_eureka_fields(sent, default_ports(port, scheme))},
    )
    lease = sent.lease_info or LeaseInfo()
    return instance, lease.duration_in_secs * 1000


def _encode_eureka_fields(sent: InstanceInfo, ports: tuple[PortInfo, PortInfo]) -> str:
    """Encode the Eureka-only fields of a registration, omitting default values."""
    defaults = {
        "vip_address": canonical(sent.app),
        "secure_vip_address": canonical(sent.app),
        "port": ports[0],
        "secure_port": ports[1],
        "lease_info": LeaseInfo(),
        "data_center_info": MY_OWN,
    }
    values = {
        name: getattr(sent, name) or None for name in EurekaFields.__struct_fields__ if name != "last_dirty_timestamp"
    }
    custom = {name: value for name, value in values.items() if value != defaults.get(name)}
    return msgspec.json.encode(EurekaFields(last_dirty_timestamp=sent.last_dirty_timestamp, **custom)).decode()


def default_ports(port: int, scheme: str) -> tuple[PortInfo, PortInfo]:
    """The default ``port`` and ``securePort`` of an instance that uses only one of them."""
    return (PortInfo(80), PortInfo(port, True)) if scheme == "https" else (PortInfo(port, True), PortInfo(443))


def _text(key: str, value: object) -> str | None:
    """Convert a metadata value to a string. ``lenient_json.parse`` returns non-integer numbers as bytes."""
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, int):
        return str(value).lower()
    raise bad_request(f"instance.metadata.{shown(key)}: must be a string")


def status_of(status: str | None) -> str:
    """Translate a status to Eureka's. A missing one is ``UP``, and an unrecognised one ``UNKNOWN``."""
    status = (status or UP).upper()
    return status if status in STATUSES else OUT_OF_SERVICE if canonical(status) == PULLED_OUT else "UNKNOWN"


def eureka_fields_of(instance: Instance) -> EurekaFields | None:
    """The stored Eureka-only fields, or None if the instance was registered through another protocol."""
    text = (instance.metadata or {}).get(EUREKA_FIELDS)
    if text is None:
        return None
    try:
        return msgspec.json.decode(text, type=EurekaFields)
    except (msgspec.DecodeError, RecursionError):  # another client wrote it
        return None


def describe(target: DiscoveryTarget, registered_ms: int, action: Action) -> Json:
    """The ``InstanceInfo`` of an instance. ``registered_ms``: the wall clock time of its registration.

    Renewal times are not reported, because every heartbeat would then invalidate the cached lists.
    """
    instance = target.instance
    stored = eureka_fields_of(instance)
    sent = stored or EurekaFields()
    ports = default_ports(target.port, target.scheme)
    lease = sent.lease_info or LeaseInfo()
    urls = {
        "homePageUrl": instance.url,
        "statusPageUrl": sent.status_page_url,
        "healthCheckUrl": instance.health_check_url,
        "secureHealthCheckUrl": sent.secure_health_check_url,
    }
    return {
        "instanceId": instance.instance_id,
        # Clients in Java connect to this name.
        "hostName": (instance.machine_name if stored else None) or target.host,
        "app": instance.service_id.upper(),
        "ipAddr": instance.ip or target.host,
        "overriddenStatus": OUT_OF_SERVICE if target.pulled_out else "UNKNOWN",
        "port": _port(sent.port or ports[0]),
        "securePort": _port(sent.secure_port or ports[1]),
        "countryId": 1,
        "dataCenterInfo": msgspec.to_builtins(sent.data_center_info or MY_OWN),
        "leaseInfo": {
            **msgspec.to_builtins(lease),
            "registrationTimestamp": registered_ms,
            "lastRenewalTimestamp": registered_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": registered_ms,
        },
        "metadata": target.metadata,
        **{name: url for name, url in urls.items() if url},
        "vipAddress": sent.vip_address or instance.service_id,
        "secureVipAddress": sent.secure_vip_address or instance.service_id,
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": str(registered_ms),
        "lastDirtyTimestamp": str(sent.last_dirty_timestamp or registered_ms),
        "actionType": action,
        "status": status_of(target.status),
    }


def _port(port: PortInfo) -> Json:
    return {"$": port.number, "@enabled": "true" if port.enabled else "false"}
