"""Converts the TOML file of the Rust server (``rust-http.md`` 3.2)."""

from __future__ import annotations

import tomllib

from artemis.api.cli.convert.draft import RAFT_PORT_OFFSET, ConvertError, Draft
from artemis.api.config.addresses import Address, Url
from artemis.api.config.table import quote

SECTIONS = {"server", "cluster", "replication", "lease", "cache", "ratelimit", "logging", "database", "registry"}
RENEWAL_S = 30
"""How often clients of the Rust server renew by default."""

LEVELS = {"trace": "debug", "warn": "warning", "off": "error"}
SKIP_REASONS = {
    "replication": "members share one log",
    "database": "the state is in the replicated log",
    "ratelimit": "the earlier server limited nothing; see rate_limits",
    "lease": "leases end when they expire, without a sweep",
    "cache": "an answer is replaced when its service changes; see cache_bytes_max",
}
"""Why a key has no counterpart, by section."""


def convert_rust(draft: Draft, data: bytes, advertise: Url | None, offset: int | None) -> None:
    """Fill ``draft`` from the contents of the file. Raises ``ConvertError``."""
    try:
        document = tomllib.loads(data.decode("utf-8-sig"))
    except ValueError as exc:  # TOMLDecodeError and UnicodeDecodeError
        raise ConvertError(f"{draft.source}: is not TOML: {quote(str(exc))}") from exc
    if not SECTIONS & document.keys():
        raise ConvertError(f"{draft.source}: is not a file of the Rust server: it has none of its sections")
    keys = {
        f"{section}.{name}": value
        for section, content in document.items()
        for name, value in (content.items() if isinstance(content, dict) else [("", content)])
    }
    draft.inputs.update(keys)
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
    ttl_s = keys.pop("lease.ttl_secs", None)
    if isinstance(ttl_s, int) and ttl_s > RENEWAL_S:
        for setting in ("default_ttl_ms", "snake_ttl_ms"):
            draft.set(setting, ttl_s * 1_000, "lease.ttl_secs")
    elif ttl_s is not None:
        draft.skipped["lease.ttl_secs"] = (
            f"leases really end here, and clients renew every {RENEWAL_S} s: the default is kept"
        )
    _convert_addresses(draft, keys, advertise, offset)
    for key in keys:
        draft.skipped[key] = SKIP_REASONS.get(key.partition(".")[0], "there is no such setting")


def _convert_addresses(draft: Draft, keys: dict[str, object], advertise: Url | None, offset: int | None) -> None:
    draft.set("listen", keys.pop("server.listen_addr", "0.0.0.0:8080"), "server.listen_addr")
    listen: Address = draft.settings["listen"].value
    peers, peer_port = keys.pop("cluster.peers", []), keys.pop("server.peer_port", None)
    if not keys.pop("cluster.enabled", False) or not isinstance(peers, list):
        peers = []
    if not peers and "server.node_id" in keys:
        draft.set("node_id", keys.pop("server.node_id"), "server.node_id")
    if advertise is None and listen.is_unspecified and not peers:
        advertise = draft.guess_url(listen.port)
    elif advertise is None and listen.is_unspecified:
        raise ConvertError(
            f"{draft.source}: server.listen_addr = {listen}: does not show the URL of this node: add --advertise"
        )
    try:
        others = [_address(str(peer)) for peer in peers]
    except ValueError as exc:
        raise ConvertError(f"{draft.source}: cluster.peers: {exc}") from exc
    if offset is None and isinstance(peer_port, int):
        offset = peer_port - listen.port
    draft.set_membership(advertise or Url(f"http://{listen}"), others, offset or RAFT_PORT_OFFSET, "cluster.peers")


def _address(peer: str) -> Address:
    """Parse ``host:port``, ``host`` or a URL. Raises ``ValueError``."""
    bare = peer.rpartition("://")[2].strip("/")
    return Address(bare if ":" in bare else f"{bare}:8080")
