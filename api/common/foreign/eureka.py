"""The part of a Eureka registration that an ``Instance`` cannot hold, and the common fields that derive from it.

It is stored as JSON in the record's foreign registration. Version 0.2.0 stored a subset with the same names in the
metadata entry ``eureka.instance``. That entry is still read.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from artemis.api.common.endpoints import Scheme, address_of, endpoint_of, parse_host
from artemis.api.common.integers import INT32_MAX, INT32_MIN, INT64_MAX
from artemis.api.common.json_depth import decode_json
from artemis.model import ForeignRegistration, Instance, Record, canonical

EUREKA_FIELDS = "eureka.instance"
"""Metadata key under which version 0.2.0 stored the fields that only Eureka clients know."""

PROTOCOL = "eureka"

Status = Literal["DOWN", "OUT_OF_SERVICE", "STARTING", "UNKNOWN", "UP"]
STATUSES: tuple[Status, ...] = get_args(Status)
"""In the order in which ``apps__hashcode`` counts them."""
DATA_CENTERS = ("MyOwn", "Amazon", "Netflix")
"""The values of a Java enum. One instance with another name makes Java clients reject the whole registry."""
DEFAULT_CLASS = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
AMAZON_CLASS = "com.netflix.appinfo.AmazonInfo"

Int32 = Annotated[int, Meta(ge=INT32_MIN, le=INT32_MAX)]
Timestamp = Annotated[int, Meta(ge=-INT64_MAX, le=INT64_MAX)]

_STATUS_NAMED = {canonical(status): status for status in STATUSES}


class PortInfo(Struct, frozen=True):
    number: Int32 = field(name="$")
    enabled: bool = field(name="@enabled", default=False)


class LeaseInfo(Struct, frozen=True, rename="camel"):
    """The renewal interval and the TTL of a client."""

    renewal_interval_in_secs: Int32 = 30
    duration_in_secs: Int32 = 90


class DataCenterInfo(Struct, frozen=True, omit_defaults=True):
    """Where a client runs. Build it with ``data_center``."""

    kind: str = field(name="@class")
    name: str
    metadata: dict[str, str] = {}


def data_center(name: str, metadata: dict[str, str]) -> DataCenterInfo:
    """A data center that Java clients can decode: it has a known name and class, and metadata only at Amazon."""
    if name == "Amazon":
        return DataCenterInfo(AMAZON_CLASS, name, metadata)
    return DataCenterInfo(DEFAULT_CLASS, name if name in DATA_CENTERS else "MyOwn")


MY_OWN = data_center("MyOwn", {})
DEFAULT_LEASE = LeaseInfo()
DEFAULT_PORT, DEFAULT_SECURE_PORT = PortInfo(7001, True), PortInfo(7002)


class EurekaFields(Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """An ``InstanceInfo`` without its names, addresses, metadata and current status. None: the field was not sent."""

    complete: bool = False
    """False for data stored by version 0.2.0, whose missing fields must be derived from the instance."""
    sent_id: Literal["given", "empty", "absent"] = "given"
    """Whether ``instanceId`` was sent. Without it, the instance is identified by its host."""
    vip_address: str | None = None
    """Names by which clients look the instance up, separated by commas."""
    secure_vip_address: str | None = None
    home_page_url: str | None = None
    status_page_url: str | None = None
    health_check_url: str | None = None
    secure_health_check_url: str | None = None
    app_group_name: str | None = None
    asg_name: str | None = None
    sid: str | None = None
    country_id: Int32 = 1
    port: PortInfo | None = None
    secure_port: PortInfo | None = None
    lease_info: LeaseInfo = DEFAULT_LEASE
    data_center_info: DataCenterInfo = MY_OWN
    last_dirty_timestamp: Timestamp = 0
    """Milliseconds. The client increases it whenever it changes its instance."""
    dated_by_server: bool = False
    """The client sent no ``lastDirtyTimestamp``, so that field has the time of the registration."""
    reported_status: Status = "UP"
    """The status of the registration, which applies again when the override is removed."""
    override: Status | None = None
    status_modified: bool = False
    """The last write was to the status, which lists show as the action ``MODIFIED``."""
    service_up_timestamp: Timestamp = 0
    """When the instance first was ``UP``, or 0."""

    @property
    def ports(self) -> tuple[PortInfo, PortInfo]:
        """``port`` and ``securePort``, with Eureka's defaults."""
        return self.port or DEFAULT_PORT, self.secure_port or DEFAULT_SECURE_PORT

    @property
    def drained(self) -> bool:
        """Whether the override takes the instance out of traffic."""
        return self.override not in (None, "UP")

    def virtual_addresses(self, *, secure: bool) -> str:
        """``vipAddress`` or ``secureVipAddress`` as an ``address_list``."""
        return address_list(self.secure_vip_address if secure else self.vip_address)

    def to_foreign(self) -> ForeignRegistration:
        return ForeignRegistration(PROTOCOL, msgspec.json.encode(self), self.drained)


_decoder = msgspec.json.Decoder(EurekaFields)


def status_named(name: str | None) -> Status | None:
    """The status with this name in any case, or None."""
    return _STATUS_NAMED.get(canonical(name))


def status_of(instance: Instance) -> Status:
    """The status of an instance in Eureka's terms. A missing one is ``UP``, and an unrecognised one ``UNKNOWN``."""
    return status_named(instance.status or "UP") or "UNKNOWN"


def foreign_fields(record: Record) -> EurekaFields | None:
    """The fields in the foreign registration of a record, or None if it has none of this protocol."""
    foreign = record.foreign
    return _decoder.decode(foreign.data) if foreign is not None and foreign.protocol == PROTOCOL else None


def stored_fields(record: Record) -> EurekaFields | None:
    """The fields of an instance that was registered through Eureka, in any version. None for other instances."""
    if record.foreign is not None:
        return foreign_fields(record)
    instance = record.instance
    text = (instance.metadata or {}).get(EUREKA_FIELDS)
    if text is None:
        return None
    try:
        found = decode_json(_decoder.decode, text.encode())
    except msgspec.DecodeError:  # a client of another protocol wrote the entry
        return None
    center = found.data_center_info
    found = replace(found, data_center_info=data_center(center.name, center.metadata), override=None)
    if found.complete:
        return found
    return _completed(found, instance, instance.port, "https" if instance.protocol == "https" else "http")


def virtual_addresses_of(record: Record, *, secure: bool) -> str:
    """The ``address_list`` of an instance. An instance not registered through Eureka uses its service id."""
    fields = stored_fields(record)
    return address_list(record.service_id) if fields is None else fields.virtual_addresses(secure=secure)


def address_list(addresses: str | None) -> str:
    """Canonical virtual addresses with a comma on both sides of each, so that a name is found as a substring.

    An instance may have thousands, and splitting them for every lookup would take milliseconds.
    """
    return f",{canonical(addresses)},"


def derived_fields(instance: Instance, port: int, scheme: Scheme) -> EurekaFields:
    """The fields with which Eureka clients see an instance that was registered through another protocol."""
    return _completed(EurekaFields(), instance, port, scheme)


def _completed(fields: EurekaFields, instance: Instance, port: int, scheme: Scheme) -> EurekaFields:
    is_secure = scheme == "https"
    return replace(
        fields,
        complete=True,
        vip_address=fields.vip_address or instance.service_id,
        secure_vip_address=fields.secure_vip_address or instance.service_id,
        home_page_url=instance.url or None,
        health_check_url=instance.health_check_url or None,
        port=fields.port or (PortInfo(80) if is_secure else PortInfo(port, True)),
        secure_port=fields.secure_port or (PortInfo(port, True) if is_secure else PortInfo(443)),
        reported_status=status_of(instance),
    )


def with_common_fields(instance: Instance, fields: EurekaFields) -> Instance:
    """Derive the zone, port, scheme and URLs by which the other protocols know a Eureka instance."""
    plain, secure = fields.ports
    # The non-TLS port is enabled by default, so it wins over the secure port only if the client sent it explicitly.
    is_secure = secure.enabled and not (fields.port is not None and plain.enabled and plain.number > 0)
    port, scheme = (secure.number, "https") if is_secure else (plain.number, "http")
    checks = fields.health_check_url, fields.secure_health_check_url
    return instance.replace(
        zone_id=(instance.metadata or {}).get("zone"),
        port=port,
        protocol=scheme,
        url=_url(instance, fields.home_page_url, scheme, port),
        health_check_url=next(filter(None, reversed(checks) if is_secure else checks), None),
    )


def _url(instance: Instance, home_page_url: str | None, scheme: str, port: int) -> str | None:
    """The home page if it leads to the instance's own port, else a URL that does.

    Eureka clients ignore the home page, so it is often wrong: Spring always begins it with ``http://``.
    """
    hosts = [found[0] for found in map(parse_host, (instance.machine_name, instance.ip)) if found is not None]
    if not hosts or port <= 0:
        return None
    page = endpoint_of(Instance(service_id="", instance_id="", url=home_page_url))
    is_own = page is not None and canonical(page[0]) in map(canonical, hosts) and page[2] == port
    if is_own and canonical(home_page_url).startswith(f"{scheme}://"):
        return home_page_url
    return f"{scheme}://{address_of(hosts[0], port)}/"
