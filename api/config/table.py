"""The table of settings (keys, flags, variables, help and parsing), derived from the fields of ``Config``."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, get_args

import msgspec
from msgspec import inspect
from msgspec.structs import FieldInfo

from artemis.api.config.rate_limits import DEFAULT_LIMITS
from artemis.api.config.settings import Config

S = TypeVar("S", bound=msgspec.Struct)

ENV_PREFIX = "ARTEMIS_"

GROUPS = {
    "node_id": "Cluster",
    "listen": "HTTP",
    "default_ttl_ms": "Leases",
    "push_session_ms": "Push",
    "access": "Access",
    "check_networks": "Health checks",
    "tls_cert_file": "TLS",
    "protection": "Protection",
    "quota_instances": "Quota",
    "operation_log_rows": "Operation log",
    "dns_listen": "DNS",
    "xds_listen": "xDS",
    "audit_file": "Audit log",
    "backup_dir": "Backups",
    "import_cert_file": "Regions",
    "heartbeat_ms": "Timing",
    "log_level": "Logs",
}
"""The topic headings, keyed by each topic's first setting. A topic extends, in field order, to the next key."""

COMMON = {
    "Starting a cluster": ("node_id", "peers", "listen", "raft_listen", "advertise", "data_dir", "secret_file"),
    "Features": (
        *("check_networks", "dns_listen", "dns_allowed", "xds_listen"),
        *("consul", "consul_trusted_proxies", "region"),
    ),
    "Security": (
        *("access", "anonymous_read", "anonymous_register", "allowed_hosts"),
        *("tls_cert_file", "tls_key_file", "tls_ca_file", "tls_crl_file", "tls_members", "plain_listen"),
    ),
    "Capacity": ("connections_max", "readers", "client_percent_exempt", "quota_instances", "quota_bytes"),
    "Operation": (
        *("backup_dir", "backup_every_s", "backup_keep", "probe_listen", "log_level", "log_format"),
        *("bootstrap", "upgrade_hold", "protection", "protection_hold_ms", "history_bytes"),
    ),
}
"""The settings that the guides use, by heading. ``--help`` and the reference show them before the advanced ones."""

LIVE_GROUPS = ("Access", "Health checks", "Protection", "Quota", "Operation log", "Logs")
LIVE = (
    *("secret_file", "insecure", "advertise", "allowed_origins", "allowed_hosts"),
    *("tls_members", "tls_client_certificates", "upgrade_hold"),
)
"""Together with ``LIVE_GROUPS``, the settings that a reload can change."""

DERIVED = {
    "node_id": "n1 if peers is not set",
    "peers": "this node alone",
    "bootstrap": "true, but false with raft_listen and no other peer",
    "data_dir": "./.artemis/<node_id>",
    "advertise": "http://<listen>, with tls_cert_file https://<listen>",
    "connections_max": "what memory and open files allow, at least 10000",
    "held_bytes_max": "8 KiB per connection that memory allows, at least 256 MiB",
    "sockets_max": "80 % of connections_max",
    "rate_limits": ", ".join(f"{operation}={limit}" for operation, limit in DEFAULT_LIMITS.items()),
}
"""Help texts for the defaults that are not field defaults. ``sources.complete`` computes all but ``rate_limits``."""

UNITS = {"ms": "MS", "s": "SECONDS", "bytes": "BYTES", "percent": "PERCENT"}


class ConfigError(Exception):
    """An invalid setting. The one-line message names its source, the setting, the value and what is allowed."""


class ExplicitValue(NamedTuple):
    """A value that was set explicitly, with its origin for error messages."""

    value: Any
    source: str
    """The flag, the environment variable, or the file and key."""
    text: str
    image_default: Any = None
    """The default of the container image that this value from a file has replaced."""
    relative_paths: tuple[tuple[Path, Path], ...] = ()
    """Each relative path in a value from a file: as it is written, and as it is meant."""


class Setting(NamedTuple):
    """The description of one setting, for parsing and documentation."""

    key: str
    type: Any
    kind: inspect.Type
    allowed: str
    metavar: str
    group: str
    help: str
    default: str
    """The default as text, or a description if it depends on other settings."""

    @property
    def is_live(self) -> bool:
        """Whether a reload can change this setting."""
        return self.group in LIVE_GROUPS or self.key in LIVE

    @property
    def is_path(self) -> bool:
        return isinstance(self.kind, inspect.CustomType) and self.kind.cls is Path

    @property
    def is_path_list(self) -> bool:
        item = self.kind.item_type if isinstance(self.kind, inspect.VarTupleType) else None
        return isinstance(item, inspect.CustomType) and item.cls is Path

    @property
    def flag(self) -> str:
        return "--" + self.key.replace("_", "-")

    @property
    def env(self) -> str:
        return ENV_PREFIX + self.key.upper()

    @property
    def is_list(self) -> bool:
        """Whether text is split at commas, and the white space around the items is dropped."""
        return isinstance(self.kind, inspect.DictType | inspect.VarTupleType)

    def read(self, value: object, *, is_text: bool) -> Any:
        """Parse a value. ``is_text`` is for flags and variables; in TOML, ``"5"`` is not a number.

        Raises ``ValueError`` with a message that can follow "key = value: ".
        """
        if self.is_path_list and isinstance(value, str) and os.path.exists(os.path.expanduser(value)):
            value = [value]  # one file, even if its name has a comma or a leading space
        elif self.is_list and isinstance(value, str):
            items = [item.strip() for item in value.split(",")] if value else []
            value, is_text = (_parse_pairs(items, self.key) if isinstance(self.kind, inspect.DictType) else items), True
        elif isinstance(value, list) and not self.is_path_list and all(isinstance(item, str) for item in value):
            value = [part.strip() for item in value if item for part in item.split(",")]
        elif is_text and isinstance(self.kind, inspect.IntType):
            value = _without_leading_zeros(str(value))
        try:
            return msgspec.convert(value, self.type, strict=not is_text, dec_hook=_decode_custom)
        except msgspec.ValidationError as exc:
            cause = f"{exc.__cause__}; " if self.is_list and exc.__cause__ else ""
            raise ValueError(f"{cause}must be {self.allowed}") from exc


def _parse_pairs(items: list[str], key: str) -> dict[str, str]:
    """Parse items of the form ``name=value`` or ``name:value``."""
    pairs: dict[str, str] = {}
    for item in items:
        name, value = (*re.split("[=:]", item, maxsplit=1), "")[:2]
        if name.strip() in pairs and key == "peers":  # in rate_limits, the last one wins
            raise ValueError(f"{name} is given twice")
        pairs[name.strip()] = _without_leading_zeros(value.strip()) if key == "rate_limits" else value.strip()
    return pairs


def _without_leading_zeros(text: str) -> str:
    """msgspec parses numbers as JSON does, and would reject ``007``."""
    return re.sub(r"\A0+(?=[0-9]+\Z)", "", text)


def _decode_custom(kind: type, value: object) -> object:
    """Decode ``Path`` and the address types from strings, as msgspec's ``dec_hook``."""
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError(f"{value!r} is not text")
    if kind is not Path:
        return kind(value)
    try:
        return Path(value).expanduser()
    except RuntimeError as exc:
        raise ValueError(str(exc)) from exc


def format_value(value: object) -> str:
    """Format a setting's value as it would be written in a flag. None becomes the empty string."""
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case Mapping():
            return ",".join(f"{name}={item}" for name, item in value.items())
        case tuple():
            return ",".join(map(str, value))
        case _:
            return str(value)


def quote(text: str) -> str:
    """Escape and shorten a value for a one-line message."""
    printable = text if text.isprintable() and text == text.strip() and text else repr(text)
    return printable if len(printable) <= 120 else printable[:117] + "…"


_fields = functools.cache(msgspec.structs.fields)


def _is_group(field: FieldInfo) -> bool:
    return isinstance(field.type, type) and issubclass(field.type, msgspec.Struct)


def flatten(struct: msgspec.Struct) -> dict[str, object]:
    """Flatten a struct and its nested structs into values by setting key."""
    found: dict[str, object] = {}
    for field in _fields(type(struct)):
        value = getattr(struct, field.name)
        found.update(flatten(value) if _is_group(field) else {field.encode_name: value})
    return found


def build_struct(struct: type[S], given: Mapping[str, object]) -> S:
    """Build a struct and its nested structs from values by setting key."""
    return struct(
        **{
            field.name: build_struct(field.type, given) if _is_group(field) else given[field.encode_name]
            for field in _fields(struct)
            if _is_group(field) or field.encode_name in given
        }
    )


def _leaves(struct: type[msgspec.Struct]) -> Iterator[FieldInfo]:
    for field in _fields(struct):
        yield from _leaves(field.type) if _is_group(field) else (field,)


@functools.cache
def settings() -> Mapping[str, Setting]:
    """Return all settings by key, in field order."""
    found: dict[str, Setting] = {}
    group = ""
    for field in _leaves(Config):
        key = field.encode_name
        group = GROUPS.get(key, group)
        help_text = next(text for text in field.type.__metadata__ if isinstance(text, str))
        value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        default = DERIVED.get(key) or format_value(value) or "none"
        found[key] = Setting(key, field.type, *_describe_type(key, field.type), group, help_text, default)
    return found


def common_settings() -> dict[str, list[Setting]]:
    """Return the settings that most clusters need, by heading."""
    return {heading: [settings()[key] for key in keys] for heading, keys in COMMON.items()}


def advanced_settings() -> dict[str, list[Setting]]:
    """Return all other settings, by topic."""
    common = {key for keys in COMMON.values() for key in keys}
    topics: dict[str, list[Setting]] = {}
    for setting in settings().values():
        if setting.key not in common:
            topics.setdefault(setting.group, []).append(setting)
    return topics


def _describe_type(key: str, annotated: object) -> tuple[inspect.Type, str, str]:
    """Return a field's bare type, a description of the allowed values, and the placeholder for ``--help``."""
    info = inspect.type_info(annotated)
    if isinstance(info, inspect.UnionType):
        info = info.types[0]  # the union is always "X | None"
    kind = info.type if isinstance(info, inspect.Metadata) else info
    match kind:
        case inspect.BoolType():
            return kind, "true or false", ""
        case inspect.IntType(ge=minimum, le=maximum):
            units = [UNITS[part] for part in key.split("_") if part in UNITS]
            return kind, f"an integer, {minimum} to {maximum}", units[0] if units else "N"
        case inspect.LiteralType():
            texts = get_args(get_args(annotated)[0])  # msgspec sorts them, and we want the declared order
            return kind, f"{', '.join(texts[:-1])} or {texts[-1]}", "|".join(texts)
    assert isinstance(info, inspect.Metadata)
    assert info.extra is not None
    return kind, info.extra["allowed"], info.extra["metavar"]
