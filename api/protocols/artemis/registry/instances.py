"""Checks and conversions of the instances in a write, and the fingerprint of a request id."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b

import msgspec

from artemis.api.protocols.artemis.dialects import Kind
from artemis.api.protocols.artemis.dialects.reading import is_blank
from artemis.api.protocols.artemis.dialects.shapes import SentInstance, SentKey
from artemis.api.protocols.artemis.dialects.snake import PORT_MAX
from artemis.commands import RequestId
from artemis.model import Instance, InstanceKey, identity

FINGERPRINT_BYTES = 8
EUREKA_FIELDS = "eureka.instance"
"""Metadata entry with what only clients of Eureka know of an instance."""

_canonical_encoder = msgspec.msgpack.Encoder(order="deterministic")


def to_instance(sent: SentInstance) -> Instance:
    """Convert an instance for the registry. Missing ids become empty; ``rule_broken`` refuses those."""
    return Instance(
        service_id=sent.service_id or "",
        instance_id=sent.instance_id or "",
        region_id=sent.region_id,
        zone_id=sent.zone_id,
        group_id=sent.group_id,
        machine_name=sent.machine_name,
        ip=sent.ip,
        port=sent.port,
        protocol=sent.protocol,
        url=sent.url,
        health_check_url=sent.health_check_url,
        status=sent.status,
        metadata=sent.metadata,
    )


def key_of_sent(sent: SentInstance | SentKey) -> InstanceKey:
    """The identity of an instance or key, as ``artemis.model.key_of``."""
    return identity(sent.region_id, sent.service_id, sent.instance_id)


class _Addresses(msgspec.Struct, frozen=True, rename="camel"):
    vip_address: str | None = None
    secure_vip_address: str | None = None


def other_names(metadata: Mapping[str, str | None] | None) -> list[str]:
    """Names by which clients of Eureka find an instance besides that of its service."""
    text = (metadata or {}).get(EUREKA_FIELDS)
    if text is None:
        return []
    try:
        found = msgspec.json.decode(text, type=_Addresses)
    except (msgspec.DecodeError, RecursionError):  # then those clients are not shown it either
        return []
    names = f"{found.vip_address or ''},{found.secure_vip_address or ''}".split(",")
    return [name for name in names if name]


def rule_broken(sent: SentInstance, *, strict: bool) -> str | None:
    """The first rule that ``sent`` breaks, in the order and words of ``java-http.md`` 4.2.

    A blank URL is an error in camelCase only. ``strict`` clients decode ports of 16 bits, and their server refused
    others.
    """
    service_id, instance_id = sent.service_id, sent.instance_id
    if not service_id or service_id.isspace():
        return "Exception: instance.serviceId is blank"
    if not instance_id or instance_id.isspace():
        return "Exception: instance.instanceId is blank"
    if strict:
        if not 0 <= sent.port <= PORT_MAX:
            return f"Exception: instance.port must be 0 to {PORT_MAX}, not {sent.port}"
    elif is_blank(sent.url):
        return "Exception: instance.url is blank"
    return None


def name_write(
    request_id: str | None,
    kind: Kind,
    instances: Sequence[SentInstance | None],
    keys: Sequence[SentKey],
    expected_revision: int | None = None,
) -> RequestId | None:
    """The request id with a fingerprint of the request.

    The fingerprint covers the request as decoded, not the resulting command: a retry may use another dialect, or reach
    a node with other settings.
    """
    if request_id is None:  # before the work
        return None
    content: tuple[object, ...] = (
        kind,
        [(to_instance(sent), sent.lease_ttl_ms) for sent in instances if sent is not None],
        [key_of_sent(key) for key in keys],
    )
    expected = [(sent.expected_revision, sent.expected_epoch) for sent in (*instances, *keys) if sent is not None]
    if expected_revision is not None or any(each != (None, None) for each in expected):
        content = (*content, expected_revision, expected)
    return name_request(request_id, content)


def name_request(request_id: str | None, content: object) -> RequestId | None:
    """The request id with a fingerprint of ``content``, which tells a retry from another request."""
    if request_id is None:
        return None
    digest = blake2b(_canonical_encoder.encode(content), digest_size=FINGERPRINT_BYTES).digest()
    return RequestId(request_id, digest)
