"""Decodes the ``InstanceInfo`` of a registration, with the conversions and defaults of the Eureka server.

Eureka decodes JSON and XML slightly differently, and clients depend on that. As in Eureka, unknown fields are ignored.

Some values that Eureka rejects are accepted. They get a warning, and are replaced with ones that every client can
read: Java clients reject the whole registry because of one instance that they cannot decode.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from artemis.api.common.endpoints import PORT_MAX, endpoint_of
from artemis.api.common.foreign.eureka import (
    AMAZON_CLASS,
    DATA_CENTERS,
    DEFAULT_CLASS,
    DEFAULT_LEASE,
    DEFAULT_PORT,
    DEFAULT_SECURE_PORT,
    DataCenterInfo,
    EurekaFields,
    LeaseInfo,
    PortInfo,
    Status,
    data_center,
    status_named,
)
from artemis.api.common.integers import INT32_MAX, INT64_MAX
from artemis.api.common.text import is_blank, shown, whole_number
from artemis.api.protocols.common.warning_list import WarningList
from artemis.model import Instance, canonical

AMAZON_ID = "instance-id"
"""The entry in the metadata of Amazon's data center that identifies an instance without ``instanceId``."""
_CLASSES = (DEFAULT_CLASS, "com.netflix.appinfo.MyDataCenterInfo", AMAZON_CLASS)
_SERVER_BYTES = 128
"""Upper bound on the bytes that the server adds to the stored fields: timestamps and a status override."""


class InvalidRegistration(ValueError):
    """A registration that cannot be decoded. The message starts with the path of the invalid field."""


class _Element:
    """A JSON object or XML element. Accessors return None for a missing field, or raise ``InvalidRegistration``."""

    def __init__(self, value: object, path: str, warnings: WarningList, *, is_xml: bool) -> None:
        if is_xml and isinstance(value, str):  # an element with neither attributes nor children
            value = {"$": value}
        if not isinstance(value, dict):
            raise InvalidRegistration(f"{path}: must be an object")
        self.values: Mapping[str, object] = value
        self.path = path
        self.warnings = warnings
        self.is_xml = is_xml

    def child(self, name: str) -> _Element | None:
        value = self.values.get(name)
        if value is None or (isinstance(value, str) and value.lower() == "null"):
            return None
        return _Element(value, f"{self.path}.{name}", self.warnings, is_xml=self.is_xml)

    def text(self, name: str) -> str | None:
        return _text(self.values.get(name), f"{self.path}.{name}")

    def tolerated_text(self, name: str) -> str | None:
        """Like ``text``, but a wrong type is only a warning. For fields that an instance can do without."""
        try:
            return self.text(name)
        except InvalidRegistration as exc:
            self.warnings.reject(str(exc))
            return None

    def required_text(self, name: str) -> str:
        text = self.text(name)
        if text is None:
            raise InvalidRegistration(f"{self.path}.{name}: is required")
        return text

    def integer(self, name: str) -> int | None:
        """An integer of any size. An empty string is 0."""
        text = self.text(name)
        if text is None:
            return None
        number = signed_number(text.strip() or "0")
        if number is not None:
            return number
        try:
            return msgspec.convert(text, int, strict=False)  # spellings such as 8080.0 and 1e3, and over 19 digits
        except msgspec.ValidationError:
            raise InvalidRegistration(f"{self.path}.{name}: must be an integer, not {shown(text)}") from None

    def clamped(self, name: str, most: int) -> int | None:
        """An integer, moved into the range from ``-most`` to ``most``."""
        number = self.integer(name)
        return None if number is None else self.warnings.clamped(f"{self.path}.{name}", number, -most, most)

    def override(self) -> Status | None:
        """The status override, in either spelling."""
        for name in ("overriddenStatus", "overriddenstatus"):
            if (text := self.tolerated_text(name)) is not None:
                status = status_named(text)
                if text and status is None:
                    self.warnings.reject(f"{self.path}.{name}: {shown(text)} is not a status")
                return None if status == "UNKNOWN" else status
        return None

    def metadata(self) -> dict[str, str | None]:
        found = self.child("metadata")
        if found is None:
            return {}
        # Java clients mark an empty map with its class.
        entries = ((key, value) for key, value in found.values.items() if self.is_xml or key != "@class")
        return {key: _text(value, f"{found.path}.{shown(key)}") for key, value in entries}


def signed_number(text: str) -> int | None:
    """Parse a decimal integer. None if ``text`` is something else."""
    number = whole_number(text.removeprefix("-"))
    return -number if number and text.startswith("-") else number


def decode_instance(
    value: object, app: str, bytes_max: int, warnings: WarningList, *, is_xml: bool
) -> tuple[Instance, EurekaFields]:
    """Decode a registration whose URL path names the application ``app``. Raises ``InvalidRegistration``.

    ``bytes_max``: the size to which the quota limits a registration.
    """
    sent = _Element(value, "instance", warnings, is_xml=is_xml)
    name, host_name, ip = sent.required_text("app"), sent.required_text("hostName"), sent.required_text("ipAddr")
    if canonical(name) != canonical(app) or is_blank(name):
        raise InvalidRegistration(f"instance.app: must be that of the path, {shown(app)}, not {shown(name)}")
    metadata, center = sent.metadata(), _data_center(sent)
    if None in metadata.values():
        warnings.add("instance.metadata: Eureka clients do not see the entries that are null.")
    sent_id = sent.text("instanceId")
    if sent_id is None and not is_xml and (suffix := metadata.get("instanceId")):
        # Early versions of Spring Cloud tell the instances of one host apart in this way.
        sent_id = suffix if suffix.startswith(host_name) else f"{host_name}:{suffix}"
    amazon_id = center.metadata.get(AMAZON_ID)
    instance_id = sent_id or (host_name if is_blank(amazon_id) else amazon_id) or ""
    if is_blank(instance_id):
        raise InvalidRegistration("instance.instanceId: must not be blank")
    if center.name == "Amazon":
        center = replace(center, metadata={AMAZON_ID: instance_id, **center.metadata})
    dirty, country_id = sent.clamped("lastDirtyTimestamp", INT64_MAX), None
    try:
        country_id = sent.clamped("countryId", INT32_MAX)
    except InvalidRegistration as exc:
        warnings.reject(str(exc))
    group, sid, status = sent.tolerated_text("appGroupName"), sent.tolerated_text("sid"), sent.text("status")
    port, secure_port = _ports(sent)
    fields = EurekaFields(
        complete=True,
        sent_id=_id_presence(sent_id),
        vip_address=sent.text("vipAddress"),
        secure_vip_address=sent.text("secureVipAddress"),
        home_page_url=sent.text("homePageUrl"),
        status_page_url=sent.text("statusPageUrl"),
        health_check_url=sent.text("healthCheckUrl"),
        secure_health_check_url=sent.text("secureHealthCheckUrl"),
        app_group_name=group if group is None or is_xml else group.upper(),
        asg_name=sent.tolerated_text("asgName"),
        sid=None if sid in ("na", "unknown") else sid,
        country_id=1 if country_id is None else country_id,
        port=port,
        secure_port=secure_port,
        lease_info=_lease(sent.child("leaseInfo")),
        data_center_info=center,
        last_dirty_timestamp=dirty or 0,
        dated_by_server=dirty is None,
        reported_status="UP" if status is None else status_named(status) or "UNKNOWN",
        override=sent.override(),
    )
    if (group or fields.asg_name or fields.sid) and fields.to_foreign().size + _SERVER_BYTES > bytes_max:
        warnings.add("The registration nears quota_instance_bytes. Its appGroupName, asgName and sid were left out.")
        fields = replace(fields, app_group_name=None, asg_name=None, sid=None)
    host_name, ip = _addresses(host_name, ip, fields.home_page_url, warnings)
    instance = Instance(
        service_id=canonical(name), instance_id=instance_id, machine_name=host_name, ip=ip, metadata=metadata
    )
    return instance, fields


def _id_presence(sent_id: str | None) -> Literal["given", "empty", "absent"]:
    if sent_id is None:
        return "absent"
    return "given" if sent_id else "empty"


def _addresses(host_name: str, ip: str, home_page_url: str | None, warnings: WarningList) -> tuple[str, str]:
    """Return ``hostName`` and ``ipAddr``. Clients connect to either, so a blank one is replaced with the other, or with
    the host of the home page URL."""
    if not is_blank(host_name) and not is_blank(ip):
        return host_name, ip
    page = endpoint_of(Instance(service_id="", instance_id="", url=home_page_url))
    known = next((each for each in (host_name, ip) if not is_blank(each)), page[0] if page else "")
    consequence = f"It counts as {shown(known)}." if known else "Eureka clients do not see the instance."
    warnings.reject(f"instance.{'hostName' if is_blank(host_name) else 'ipAddr'}: must not be blank", consequence)
    return known, known


def _ports(sent: _Element) -> tuple[PortInfo | None, PortInfo | None]:
    """``port`` and ``securePort``. The one that is not in use may be out of range: clients send -1 for "none"."""
    element = sent.child("port")
    plain, secure = _port(element, DEFAULT_PORT), _port(sent.child("securePort"), DEFAULT_SECURE_PORT)
    is_plain_enabled = plain is not None and plain.enabled and element is not None and "@enabled" in element.values
    in_use = "securePort" if secure is not None and secure.enabled and not is_plain_enabled else "port"

    def valid(name: str, port: PortInfo | None, default: PortInfo) -> PortInfo | None:
        if port is None or 0 <= port.number <= PORT_MAX:
            return port
        message = f"instance.{name}.$: must be an integer from 0 to {PORT_MAX}, not {shown(port.number)}"
        if name == in_use:
            raise InvalidRegistration(message)
        sent.warnings.reject(message, "The port counts as disabled.")
        return PortInfo(default.number, False)

    return valid("port", plain, DEFAULT_PORT), valid("securePort", secure, DEFAULT_SECURE_PORT)


def lease_ttl_ms(value: object, lease: LeaseInfo, warnings: WarningList, *, is_xml: bool) -> int:
    """The TTL of the registration ``value``, from which ``decode_instance`` has decoded ``lease``.

    Eureka keeps an instance for twice its duration, so there a client can renew more slowly than its lease ends.
    """
    ttl_ms = lease.duration_in_secs * 1000
    if lease.duration_in_secs > lease.renewal_interval_in_secs:
        return ttl_ms
    # ``lease`` has the default for a missing interval, which does not say how often that client renews.
    sent = _Element(value, "instance", warnings, is_xml=is_xml).child("leaseInfo")
    if sent is None or (sent.integer("renewalIntervalInSecs") or 0) <= 0:
        return ttl_ms
    warnings.add(
        f"instance.leaseInfo.durationInSecs: should be longer than renewalIntervalInSecs, which is"
        f" {lease.renewal_interval_in_secs}. As in Eureka, it counts as {2 * lease.duration_in_secs}."
    )
    return 2 * ttl_ms


def _port(sent: _Element | None, default: PortInfo) -> PortInfo | None:
    if sent is None:
        return None
    number, flag = sent.integer("$"), canonical(sent.text("@enabled")).strip()
    if flag not in ("", "true", "false", "1", "0"):
        raise InvalidRegistration(f"{sent.path}.@enabled: must be true or false, not {shown(flag)}")
    return PortInfo(default.number if number is None else number, flag in ("true", "1") if flag else default.enabled)


def _lease(sent: _Element | None) -> LeaseInfo:
    """Decode ``leaseInfo``. A time of 0, which Go clients send, selects the default."""
    if sent is None:
        return DEFAULT_LEASE
    interval, duration = (max(sent.clamped(name, INT32_MAX) or 0, 0) for name in LeaseInfo.__struct_encode_fields__)
    return LeaseInfo(interval or DEFAULT_LEASE.renewal_interval_in_secs, duration or DEFAULT_LEASE.duration_in_secs)


def _data_center(instance: _Element) -> DataCenterInfo:
    """Decode ``dataCenterInfo``. It is Amazon if its name says so or, in JSON only, its required ``@class`` does."""
    sent, warnings = instance.child("dataCenterInfo"), instance.warnings
    if sent is None:
        raise InvalidRegistration("instance.dataCenterInfo: is required")
    kind = None if sent.is_xml else sent.required_text("@class")
    if kind is not None and kind not in _CLASSES:
        warnings.reject(f"{sent.path}.@class: {shown(kind)} is not a class that clients know")
    name = "Amazon" if kind == AMAZON_CLASS else sent.required_text("name")
    if sent.is_xml and canonical(name) == "amazon":
        name = "Amazon"
    if name not in DATA_CENTERS:
        message = f"{sent.path}.name: must be one of {', '.join(DATA_CENTERS)}, not {shown(name)}"
        warnings.reject(message, "It counts as MyOwn.")
    metadata = {key: value for key, value in sent.metadata().items() if value is not None}
    if name != "Amazon" and any(metadata.values()):  # Go clients send Amazon's entries with empty values
        warnings.reject(f"{sent.path}.metadata: is allowed only with the name Amazon")
    return data_center(name, metadata)


def _text(value: object, path: str) -> str | None:
    """Convert a scalar to a string. ``lenient_json.parse`` returns non-integer numbers as bytes."""
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, int):
        return str(value).lower()
    raise InvalidRegistration(f"{path}: must be a string")
