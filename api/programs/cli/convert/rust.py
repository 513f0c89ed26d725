"""Converts the TOML file of the Rust server (``tests/contract/specs/rust-http.md``, section 3.2)."""

from __future__ import annotations

import re
import tomllib

from artemis.api.config.addresses import RAFT_PORT_OFFSET, Address, Url
from artemis.api.config.parse_limits import ParseBudget
from artemis.api.config.table import quote
from artemis.api.programs.cli.convert.draft import ConvertError, Draft
from artemis.common.text_files import decode_text

SECTIONS = {"server", "cluster", "replication", "lease", "cache", "ratelimit", "logging", "database", "registry"}
RENEWAL_S = 30
"""How often clients of the Rust server renew by default."""

LEVELS = {"trace": "debug", "warn": "warning", "off": "error"}
SKIP_REASONS = {
    "replication": "members share one log",
    "database": "the state is in the replicated log",
    "ratelimit": "the Rust server did not enforce its limit; see rate_limits",
    "lease": "leases expire on time, without a sweep",
    "cache": "a cached response is replaced when its service changes; see cache_bytes_max",
}
"""Why a key has no counterpart, by section."""
LEGACY_TTL = "registry.lease_ttl"
_DURATION = re.compile(r"([0-9]{1,12})\s*(ms|s|m|h|d)?")
_MILLISECONDS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def convert_rust(draft: Draft, data: bytes, advertise: Url | None, offset: int | None) -> None:
    """Fill ``draft`` from the contents of the file. Raises ``ConvertError`` or ``ValueError``."""
    text = decode_text(data)
    ParseBudget().check_toml(text)
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as exc:
        raise ConvertError(f"{draft.source}: is not TOML: {quote(str(exc))}") from exc
    if not SECTIONS & document.keys():
        raise ConvertError(f"{draft.source}: is not a file of the Rust server: it has none of its sections")
    keys = {}
    for section, content in document.items():
        if isinstance(content, dict):
            for name, value in content.items():
                keys[f"{section}.{name}"] = value
        else:
            keys[f"{section}."] = content
    for key, setting in (("server.region", "region"), ("server.zone", "zone")):
        if key in keys:
            draft.set(setting, keys.pop(key), key)
    if "logging.level" in keys:
        level = str(keys.pop("logging.level")).lower()
        draft.set("log_level", LEVELS.get(level, level), "logging.level")
    if "logging.format" in keys:
        draft.set(
            "log_format", "json" if str(keys.pop("logging.format")).lower() == "json" else "text", "logging.format"
        )
    _convert_ttl(draft, keys)
    _convert_addresses(draft, keys, advertise, offset)
    for key in keys:
        draft.skipped[key] = SKIP_REASONS.get(key.partition(".")[0], "there is no such setting")


def _convert_ttl(draft: Draft, keys: dict[str, object]) -> None:
    key, legacy = "lease.ttl_secs", keys.pop(LEGACY_TTL, None)
    ttl_s = _pop_integer(draft, keys, key)
    if ttl_s is not None:
        ttl_ms = ttl_s * 1_000
        if legacy is not None:
            draft.skipped[LEGACY_TTL] = f"{key} is given as well"
    elif legacy is None:
        return
    elif duration := _DURATION.fullmatch(str(legacy).strip()):
        key, ttl_ms = LEGACY_TTL, int(duration[1]) * _MILLISECONDS[duration[2] or "s"]
    else:
        raise ConvertError(f"{draft.source}: {LEGACY_TTL}: must be a duration such as 90s, not {quote(str(legacy))}")
    if ttl_ms > RENEWAL_S * 1_000:
        for setting in ("default_ttl_ms", "snake_ttl_ms"):
            draft.set(setting, ttl_ms, key)
    else:
        draft.skipped[key] = f"leases do expire here, and clients renew only every {RENEWAL_S} s: the default is kept"


def _convert_addresses(draft: Draft, keys: dict[str, object], advertise: Url | None, offset: int | None) -> None:
    draft.set("listen", keys.pop("server.listen_addr", "0.0.0.0:8080"), "server.listen_addr")
    listen: Address = draft.settings["listen"].value
    peers, peer_port = _pop_peers(draft, keys), _pop_integer(draft, keys, "server.peer_port")
    if not peers and "server.node_id" in keys:
        draft.set("node_id", keys.pop("server.node_id"), "server.node_id")
    if advertise is None and listen.is_unspecified and not peers:
        advertise = draft.guess_url(listen.port)
    elif advertise is None and listen.is_unspecified:
        raise ConvertError(
            f"{draft.source}: server.listen_addr = {listen}: does not show the URL of this node: add --advertise"
        )
    try:
        others = [_address(peer) for peer in peers]
    except ValueError as exc:
        raise ConvertError(f"{draft.source}: cluster.peers: {exc}") from exc
    if offset is None and peer_port is not None:
        offset = peer_port - listen.port
    draft.set_membership(advertise or Url(f"http://{listen}"), others, offset or RAFT_PORT_OFFSET)


def _pop_integer(draft: Draft, keys: dict[str, object], key: str) -> int | None:
    """Remove ``key`` and read it as an integer. Templates often quote numbers. Raises ``ConvertError``."""
    if key not in keys:
        return None
    text = str(keys.pop(key)).strip()
    if not re.fullmatch(r"[0-9][0-9_]{0,18}(\.0+)?", text):
        raise ConvertError(f"{draft.source}: {key} = {quote(text)}: must be a whole number without a unit")
    return int(text.partition(".")[0].replace("_", ""))


def _pop_peers(draft: Draft, keys: dict[str, object]) -> list[str]:
    """Remove and return the peers, or none if the cluster is not enabled. Raises ``ConvertError``."""
    enabled, given = str(keys.pop("cluster.enabled", False)).strip().lower(), keys.pop("cluster.peers", [])
    if enabled not in ("true", "false"):
        raise ConvertError(f"{draft.source}: cluster.enabled = {quote(enabled)}: must be true or false")
    listed = given if isinstance(given, list) else str(given).split(",")
    peers = [text for peer in listed if (text := str(peer).strip())]
    if peers and enabled == "false":
        draft.skipped["cluster.peers"] = "cluster.enabled is not true"
    return peers if enabled == "true" else []


def _address(peer: str) -> Address:
    """Parse ``host:port``, ``host`` or a URL. Raises ``ValueError``."""
    bare = peer.rpartition("://")[2].strip("/")
    return Address(bare if ":" in bare else f"{bare}:8080")
