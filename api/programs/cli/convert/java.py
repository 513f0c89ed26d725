"""Converts the ``.properties`` files of the Java server (``tests/contract/specs/java-http.md``, section 9)."""

from __future__ import annotations

import codecs
from collections.abc import Mapping
from urllib.parse import urlsplit

import javaproperties

from artemis.api.config.addresses import RAFT_PORT_OFFSET, Url
from artemis.api.config.rate_limits import LIMIT_MAX
from artemis.api.config.table import quote
from artemis.api.programs.cli.convert.draft import ConvertError, Draft

SERVICE = "artemis.service."
LEASES = SERVICE + "registry.{}.lease-manager."
SAFE_CHECK = LEASES.format("instance") + "lease-update-safe-checker."
NODES = SERVICE + "cluster.nodes"

DIRECT_KEYS = {
    "region.id": "region",
    "zone.id": "zone",
    LEASES.format("instance") + "lease.ttl": "default_ttl_ms",
    LEASES.format("legacy-instance") + "lease.ttl": "java_registry_ttl_ms",
    SERVICE + "websocket.session.ttl": "push_session_ms",
    SAFE_CHECK + "time-window": "protection_window_ms",
}
"""The setting for each key whose value needs no conversion."""

DENIED = {
    SERVICE + "service-heartbeat.ws-ip.black-list": "push_heartbeat_denied",
    SERVICE + "service-discovery.ws-ip.black-list": "push_discovery_denied",
    SERVICE + "service-discoveries.ws-ip.black-list": "push_discoveries_denied",
}
OTHER_ZONES = (SERVICE + "registry.allow-from-other-zone", SERVICE + "discovery.allow-from-other-zone")
LIMITERS = {
    "registry": ("register", "heartbeat", "unregister"),
    "registry.replication": ("register", "heartbeat", "unregister", "get-services"),
    "cluster": ("up-registry-nodes", "up-discovery-nodes"),
    "status": ("get-cluster", "get-leases", "get-legacy-leases", "get-config", "get-deployment"),
}
"""The operations of each Java rate limiter. ``rate_limits`` uses the same names, with a prefix for replication."""

SKIP_REASONS = {
    "replicat": "members share one log",
    "clean-task": "leases expire on time, without a sweep",
    "cluster.node": "the health of a node is measured, not set",
    "safe-checker": "protection counts leases, not renewals",
}
"""Why a key has no counterpart, by a substring of the key."""


def read_properties(data: bytes) -> dict[str, str]:
    """Parse a file in ISO 8859-1, the encoding of the format. Raises ``ValueError``."""
    properties = javaproperties.loads(data.removeprefix(codecs.BOM_UTF8))  # Windows editors add it
    # Any bytes are valid ISO 8859-1, so a file in another encoding parses, but its keys would all be skipped.
    if not all(key.isascii() and key.isprintable() for key in properties):
        raise ValueError("has a key that is not printable ASCII; save it as ISO 8859-1")
    return {key: value.strip() for key, value in properties.items()}


def convert_java(draft: Draft, given: Mapping[str, str], advertise: Url | None, offset: int | None) -> None:
    """Fill ``draft`` from the Java properties ``given``. Raises ``ConvertError``."""
    host = advertise.address.host if advertise else given.get("host.ip")
    # A key that ends in this host's IP address overrides the plain key.
    own = {key.removesuffix(f".{host}"): value for key, value in given.items() if key.endswith(f".{host}")}
    keys = {key: value for key, value in {**given, **own}.items() if value and not key.endswith(f".{host}")}
    if not any(key == "region.id" or key.startswith(SERVICE) for key in keys):
        raise ConvertError(f"{draft.source}: is not a file of a Java server: it has neither region.id nor {SERVICE}…")
    for key, value in keys.items():
        if not value.isascii():
            draft.remarks.append(f"check the value of {key}: it was read as ISO 8859-1, and not as UTF-8")
    if SAFE_CHECK + "enabled" in keys:
        draft.set("protection", _pop_boolean(draft, keys, SAFE_CHECK + "enabled"), SAFE_CHECK + "enabled")
    for key, setting in DIRECT_KEYS.items():
        if key in keys:
            draft.set(setting, keys.pop(key), key)
    remaining = keys.pop(SAFE_CHECK + "percentage-threshold", "")
    if remaining.isdecimal():
        # Java's threshold is the share that must remain; ours is the share that may expire.
        draft.set("protection_share_percent", max(1, 100 - int(remaining)), SAFE_CHECK + "percentage-threshold")
    elif remaining:
        raise ConvertError(f"{draft.source}: {SAFE_CHECK}percentage-threshold = {quote(remaining)}: must be an integer")
    for key, setting in DENIED.items():
        denied = keys.pop(key, "")
        if _pop_boolean(draft, keys, key + ".enabled", default=True) and denied:
            draft.set(setting, ",".join(filter(str.strip, denied.split(","))), key)
    _convert_rate_limits(draft, keys)
    _convert_addresses(draft, keys, advertise, host, offset or RAFT_PORT_OFFSET)
    zones = [_pop_boolean(draft, keys, key) for key in OTHER_ZONES]
    if "region" in draft.settings:
        draft.set("any_region", False, "the Java server refused other regions")
    if "zone" in draft.settings:
        draft.set("any_zone", any(zones), "allow-from-other-zone")
    for key in keys:
        draft.skipped[key] = next(
            (why for part, why in SKIP_REASONS.items() if part in key), "there is no such setting"
        )


def _pop_boolean(draft: Draft, keys: dict[str, str], key: str, *, default: bool = False) -> bool:
    """Remove ``key`` and read it as Java's ``Boolean.parseBoolean`` does: only "true", in any case, is true."""
    value = keys.pop(key, str(default))
    if value.lower() not in ("true", "false"):
        draft.remarks.append(f"{key} = {quote(value)} is neither true nor false, and was read as false")
    return value.lower() == "true"


def _convert_rate_limits(draft: Draft, keys: dict[str, str]) -> None:
    limits: dict[str, str | int] = {}
    for limiter, names in LIMITERS.items():
        operations = {name: f"replication-{name}" if "replication" in limiter else name for name in names}
        prefix = f"{SERVICE}{limiter}.rate-limiter."
        default = keys.pop(prefix + "default-rate-limit", None)
        if default is not None:
            limits.update(dict.fromkeys(operations.values(), default))
        for item in keys.pop(prefix + "rate-limit-map", "").split(","):
            name, _, limit = item.partition(":")
            if name.strip() in operations:
                limits[operations[name.strip()]] = limit
            elif item.strip():
                draft.remarks.append(f"{prefix}rate-limit-map: {quote(name.strip())} is not an operation with a limit")
        if not _pop_boolean(draft, keys, prefix + "enabled", default=True):
            limits.update(dict.fromkeys(operations.values(), LIMIT_MAX))
    if limits:
        draft.set("rate_limits", limits, SERVICE + "….rate-limiter")


def _convert_addresses(
    draft: Draft, keys: dict[str, str], advertise: Url | None, host: str | None, offset: int
) -> None:
    """Work out which listed node this is, and set its listen address, context path and peers."""
    port = keys.pop("app.port", "8080")
    draft.set("listen", f"0.0.0.0:{port}", "app.port")
    listed = _parse_nodes(draft, keys.pop(NODES, ""))
    zone = draft.settings["zone"].value.lower() if "zone" in draft.settings else None
    urls = ", ".join(listed)
    if advertise is not None:
        own = next((url for url in listed if url.address == advertise.address), advertise)
        if listed and own not in listed:
            raise ConvertError(f"--advertise {advertise}: must be one of {urls}, as in {NODES}")
    elif listed:
        near = [url for url in listed if zone in (None, listed[url].lower()) and str(url.address.port) == port]
        here = [url for url in near if url.address.host == host] or near
        if len(here) != 1:
            raise ConvertError(
                f"{draft.source}: {NODES} does not show which node this is: add --advertise, one of {urls}"
            )
        own = here[0]
    else:
        own = draft.guess_url(port)
    if own.address.is_loopback:
        draft.set("listen", f"127.0.0.1:{port}", "app.port")
    if own in listed and zone not in (None, listed[own].lower()):
        draft.remarks.append(f"zone.id is {zone}, but {NODES} has this node in {listed[own]}")
    elif own in listed:
        draft.set("zone", listed[own], NODES)
    path = keys.pop("app.path", "").strip("/") or urlsplit(own).path.strip("/")
    if path not in ("", "artemis"):  # /artemis/api/ is always served
        draft.set("contexts", f"/{path}", "the context path")
    draft.set_membership(own, [url.address for url in listed], offset)


def _parse_nodes(draft: Draft, nodes: str) -> dict[Url, str]:
    """Parse ``zone:url,url;zone:url`` into the zone of each URL."""
    try:
        return {
            Url(url.strip()): zone.strip()
            for zone, urls in (part.split(":", 1) for part in nodes.split(";") if part.strip())
            for url in urls.split(",")
            if url.strip()
        }
    except ValueError as exc:
        raise ConvertError(f"{draft.source}: {NODES} = {quote(nodes)}: must be zone:url,url;zone:url") from exc
