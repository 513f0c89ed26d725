"""Warnings about registrations that are accepted, but probably do not do what their sender meant.

The Java and Rust servers ignored unknown fields and stored any status, so their clients must not be rejected for them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import lru_cache
from typing import Literal, NamedTuple
from unicodedata import is_normalized

import msgspec

from artemis.api.common.endpoints import PORT_MAX, parse_host
from artemis.api.common.foreign.eureka import EUREKA_FIELDS
from artemis.api.common.text import shown, whole_number
from artemis.api.service.validation import InstanceSpec
from artemis.consul.registrations import LEASED
from artemis.model import ForeignRegistration, Instance, Record
from artemis.traffic.routes import WEIGHT_MAX

WARNINGS_MAX = 8
"""Maximum number of warnings per request and kind (fields, values), and of ignored field names stored per instance."""
NAME_CHARACTERS_MAX = 64
PROTOCOL = "ignored"
"""``ForeignRegistration.protocol`` under which the names of ignored fields are stored."""

WarningReason = Literal["unknown-field", "unknown-status", "invalid-value", "adjusted", "hidden"]
"""``adjusted``: a valid value was moved within a limit, or has no effect. ``hidden``: a Consul node hides the
instance."""

STATUSES = ("up", "down", "starting", "unhealthy", "unknown", "out_of_service")
_USUAL_WEIGHTS = frozenset(map(str, range(101)))
_USUAL_STATUSES = frozenset((None, "", *STATUSES, *map(str.upper, STATUSES)))
_STATUS_SYNONYMS = {
    "up": "healthy passing pass ok running ready active alive online available enabled serving true 1",
    "down": "critical failing failed stopped offline inactive dead disabled draining false 0",
}
_FIELD_SYNONYMS = {
    "service_id": "service servicename name app appid appname application",
    "instance_id": "instance id instancename",
    "region_id": "region datacenter dc",
    "zone_id": "zone az availabilityzone",
    "group_id": "group cluster",
    "machine_name": "machine hostname node",
    "ip": "host address addr ipaddr ipaddress",
    "protocol": "scheme proto",
    "url": "uri endpoint homepageurl",
    "health_check_url": "healthurl healthcheck checkurl",
    "status": "state health healthy enabled",
    "metadata": "meta labels annotations attributes properties",
    "metadata.tags": "tags tag",
    "metadata.version": "version",
    "metadata.weight": "weight weights",
    "lease_ttl_ms": "ttl ttlms ttls ttlsecs ttlseconds lease leasems leasettl leaseinfo duration expires timeout",
    "checks": "check healthchecks",
    "permanent": "persistent static ephemeral",
    "expected_revision": "revision",
    "expected_epoch": "epoch leaseepoch",
}
_LONG_PORT = re.compile(r":([0-9]{5,19})(?:/|\Z)")


class InputWarning(NamedTuple):
    """``reason`` is the label in metrics. ``text`` quotes and truncates what the client sent."""

    reason: WarningReason
    text: str


def _squeezed(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name[:NAME_CHARACTERS_MAX].lower())


def spellings_of(names: Sequence[str], synonyms: Mapping[str, str]) -> dict[str, str]:
    """Map normalized spellings to correct names. ``synonyms`` has space-separated alternatives for each name."""
    found = {word: name for name, words in synonyms.items() for word in words.split()}
    return found | {_squeezed(name): name for name in names}


def likely_spelling(sent: str, spellings: Mapping[str, str]) -> str | None:
    """The name that a client probably meant, out of the result of ``spellings_of``."""
    squeezed = _squeezed(sent)
    close = [squeezed] if squeezed in spellings else get_close_matches(squeezed, spellings, n=1, cutoff=0.75)
    return spellings[close[0]] if close else None


_FIELDS = spellings_of(InstanceSpec.__struct_fields__, _FIELD_SYNONYMS)
_STATUS_SPELLINGS = spellings_of(STATUSES, _STATUS_SYNONYMS)


@lru_cache(maxsize=256)
def likely_field(sent: str) -> str | None:
    """The field of an instance that a client probably meant.

    The caller truncates ``sent`` to ``NAME_CHARACTERS_MAX`` characters.
    """
    return likely_spelling(sent, _FIELDS)


def unknown_field(sent: str, likely: str | None) -> InputWarning:
    """The warning for a field that was ignored."""
    advice = "" if likely is None else f" Did you mean {shown(likely)}?"
    if likely == "metadata.tags":
        advice += " Its value is one string with commas."
    return InputWarning("unknown-field", f"The unknown field {shown(sent)} was ignored.{advice}")


def unknown_status(status: str, *, upper_case: bool = False) -> InputWarning:
    """The warning for a status that clients do not know."""
    likely = likely_spelling(status, _STATUS_SPELLINGS) or "up"
    text = f"The status {shown(status)} is unknown, so clients do not use the instance."
    return InputWarning("unknown-status", f"{text} Did you mean {shown(likely.upper() if upper_case else likely)}?")


def looks_usual(spec: InstanceSpec) -> bool:
    """Whether ``value_warnings`` certainly finds nothing. It runs for every registration, so it must be fast."""
    ip, url, metadata = spec.ip, spec.url, spec.metadata
    ids = f"{spec.service_id}{spec.instance_id}{spec.region_id}{spec.zone_id}{spec.group_id}"
    return (
        spec.status in _USUAL_STATUSES
        and 0 <= spec.port <= PORT_MAX
        and ids.isascii()
        and ids.isprintable()
        and " " not in ids
        and not (ip and (":" in ip or "/" in ip))
        and not (url and not spec.port and _LONG_PORT.search(url))
        and not (metadata and metadata.get("weight", "1") not in _USUAL_WEIGHTS)
    )


def value_warnings(instance: InstanceSpec | Instance) -> Iterator[InputWarning]:
    """A warning for each value that is stored as it was sent, but that clients cannot use."""
    status, ip, weight = instance.status, instance.ip, (instance.metadata or {}).get("weight")
    if status and status.lower() not in STATUSES:
        yield unknown_status(status)
    for name in ("service_id", "instance_id", "region_id", "zone_id", "group_id"):
        value = getattr(instance, name) or ""
        if value != value.strip():
            problem = "has white space around it"
        elif not is_normalized("NFKC", value[:NAME_CHARACTERS_MAX]):
            problem = "has unusual forms of Unicode characters"
        else:
            continue
        yield InputWarning("invalid-value", f"The {name} {shown(value)} {problem}, which lookups must repeat.")
    in_url = None if instance.port else _LONG_PORT.search(instance.url or "")
    for name, port in (("port", instance.port), ("port in the url", int(in_url[1]) if in_url else 0)):
        if not 0 <= port <= PORT_MAX:
            yield InputWarning("invalid-value", f"The {name} must be 0 to {PORT_MAX}, not {port}.")
    if ip and (":" in ip or "/" in ip) and parse_host(ip[:300]) is None:
        yield InputWarning("invalid-value", f"The ip {shown(ip)} must be an address without scheme, brackets or port.")
    if weight is not None and ((number := whole_number(weight)) is None or number > WEIGHT_MAX):
        text = f"The metadata.weight {shown(weight)} counts as 1: it must be an integer from 0 to {WEIGHT_MAX}."
        yield InputWarning("invalid-value", text)


def remember_ignored(spec: InstanceSpec, names: Sequence[str]) -> ForeignRegistration | None:
    """Encode the names of ignored fields for storage with the instance, so that any node can repeat the warnings."""
    if spec.metadata and (EUREKA_FIELDS in spec.metadata or LEASED in spec.metadata):
        return None  # a ``ForeignRegistration`` would hide that this is a Eureka or Consul instance from version 0.2.0
    return ForeignRegistration(PROTOCOL, msgspec.msgpack.encode(names))


def warnings_of(record: Record) -> Iterator[InputWarning]:
    """The warnings that the registration of a stored instance got."""
    if record.foreign is not None and record.foreign.protocol == PROTOCOL:
        for name in msgspec.msgpack.decode(record.foreign.data, type=list[str]):
            yield unknown_field(name, likely_field(name))
    yield from value_warnings(record.instance)
