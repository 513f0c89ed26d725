"""What a health check is: its definition, its bounds, and the results that a probe can have.

Definitions are validated before they are proposed, never when they are applied. Turning a definition into an address
needs URL and IP address parsers, whose results vary between Python versions, so that is done outside the replicated
state, in ``artemis.api.common.checks.targets``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, get_args

import msgspec

from artemis.errors import InvalidInput
from artemis.model import Instance

CheckType = Literal["http", "tcp", "grpc", "ttl"]
CHECK_TYPES: tuple[CheckType, ...] = get_args(CheckType)

Outcome = Literal["pass", "warn", "fail"]
"""What one probe found. ``warn`` is HTTP status 429: the instance is busy, and stays listed."""

AnswerReason = Literal["refused", "reset", "status", "redirect", "tls", "protocol", "not-serving"]
"""Failures in which the target responded, so the network works. Protection against mass eviction never applies."""
SilenceReason = Literal["timeout", "unreachable", "no-such-host", "not-allowed"]
"""Failures that may be caused by the registry's own network or settings. Protection against mass eviction applies to
them."""
ProbeReason = Literal[AnswerReason, SilenceReason]
SILENCE_REASONS: frozenset[str] = frozenset(get_args(SilenceReason))

INSTANCE_CHECKS_MAX = 4
INSTANCE_CHECK_BYTES_MAX = 4_096
"""Size of all definitions of one instance, as they are stored."""
CLUSTER_CHECKS_MAX = 50_000
CLUSTER_PROBES_PER_SECOND_MAX = 3_000

HEADERS_MAX = 16
NAME_CHARACTERS_MAX = 255
INTERVAL_MS_MIN, INTERVAL_MS_MAX = 1_000, 3_600_000
TIMEOUT_MS_MIN, TIMEOUT_MS_MAX = 100, 60_000
THRESHOLD_MAX = 100
"""Upper bound of ``failures`` and ``passes``."""
REMOVE_AFTER_MS_MIN = 60_000
DURATION_MS_MAX = 366 * 86_400_000
"""Upper bound of ``remove_after_ms`` and ``ttl_ms``."""

_TOKEN_CHARACTERS = frozenset("!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")


class CheckDefinition(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One health check of an instance, as it was registered. The order of the fields is part of the log format."""

    type: CheckType
    name: str | None = None
    """A name for people, and Consul's ``CheckID``."""
    url: str | None = None
    """An absolute URL, or a path at the instance's scheme, host and port. None: the instance's ``health_check_url``."""
    method: Literal["GET", "HEAD"] = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    """Pairs of name and value. A name may repeat. Values can be secrets: never show or log them."""
    address: str | None = None
    """``host:port``. None: the instance's host and port."""
    tls: bool = False
    service: str = ""
    """The gRPC service to ask about. Empty: the whole server."""
    tls_server_name: str | None = None
    """The name that the certificate must have. None: the host."""
    tls_skip_verify: bool = False
    interval_ms: int = 10_000
    timeout_ms: int = 2_000
    failures: int = 2
    """Consecutive failed probes after which a member reports a failure."""
    passes: int = 1
    """Consecutive successful probes after which a member reports a pass."""
    initial: Literal["starting", "passing"] = "starting"
    remove_after_ms: int | None = None
    """Unregister the instance when the check has been failing for this long. None: never."""
    ttl_ms: int | None = None
    """Time without a report after which a TTL check fails."""
    follow_redirects: bool = True
    """Whether an HTTP probe follows redirects within its origin. Otherwise a redirect fails it."""
    warning_failures: int | None = None
    """Consecutive failed probes, fewer than ``failures``, after which a passing check warns. None: it never does."""

    @property
    def is_probed(self) -> bool:
        """Whether members probe this check. A TTL check is reported by the instance instead."""
        return self.type != "ttl"

    def __repr__(self) -> str:
        """Leaves out the URL and the headers, so that a log line or a traceback cannot show a secret."""
        return f"CheckDefinition(type={self.type!r}, name={self.name!r}, ...)"


_PROBED: tuple[CheckType, ...] = ("http", "tcp", "grpc")
_APPLIES_TO: dict[str, tuple[CheckType, ...]] = {
    **dict.fromkeys(("url", "method", "headers", "follow_redirects"), ("http",)),
    **dict.fromkeys(("address", "tls"), ("tcp", "grpc")),
    **dict.fromkeys(("tls_server_name", "tls_skip_verify", "interval_ms", "timeout_ms", "failures", "passes"), _PROBED),
    "warning_failures": _PROBED,
    "service": ("grpc",),
    "ttl_ms": ("ttl",),
}
"""Fields that only some types of check use."""
_DEFAULTS = CheckDefinition(type="tcp")
_RANGES = {
    "interval_ms": (INTERVAL_MS_MIN, INTERVAL_MS_MAX),
    "timeout_ms": (TIMEOUT_MS_MIN, TIMEOUT_MS_MAX),
    "failures": (1, THRESHOLD_MAX),
    "passes": (1, THRESHOLD_MAX),
    "warning_failures": (1, THRESHOLD_MAX),
    "remove_after_ms": (REMOVE_AFTER_MS_MIN, DURATION_MS_MAX),
    "ttl_ms": (1, DURATION_MS_MAX),
}
_CHOICES = {"type": CHECK_TYPES, "method": ("GET", "HEAD"), "initial": ("starting", "passing")}


def validate_definitions(definitions: Sequence[CheckDefinition]) -> None:
    """Validate all checks of one instance. Raises ``InvalidInput`` with a field such as ``checks[1].timeout_ms``.

    URLs and addresses are not parsed here: registrations call ``validate_checks``, which parses them and also calls
    this function.
    """
    if len(definitions) > INSTANCE_CHECKS_MAX:
        raise InvalidInput("checks", f"an instance may have {INSTANCE_CHECKS_MAX} checks, not {len(definitions)}")
    for index, definition in enumerate(definitions):
        _validate(definition, f"checks[{index}]")
        if definition.name is not None and any(other.name == definition.name for other in definitions[:index]):
            raise InvalidInput(f"checks[{index}].name", "another check of this instance has the same name")
    size = len(msgspec.msgpack.encode(tuple(definitions)))
    if size > INSTANCE_CHECK_BYTES_MAX:
        raise InvalidInput("checks", f"the checks of an instance may take {INSTANCE_CHECK_BYTES_MAX} bytes, not {size}")


def address_fields(instance: Instance) -> tuple[object, ...]:
    """The instance fields that determine the probe addresses. If these are unchanged, so are the addresses."""
    return instance.ip, instance.port, instance.protocol, instance.url, instance.health_check_url


def _validate(definition: CheckDefinition, prefix: str) -> None:
    for field, choices in _CHOICES.items():
        if getattr(definition, field) not in choices:
            raise InvalidInput(f"{prefix}.{field}", f"must be {', '.join(choices[:-1])} or {choices[-1]}")
    for field, types in _APPLIES_TO.items():
        if definition.type not in types and getattr(definition, field) != getattr(_DEFAULTS, field):
            raise InvalidInput(f"{prefix}.{field}", f"does not apply to a check of type {definition.type}")
    if definition.type == "ttl" and definition.ttl_ms is None:
        raise InvalidInput(f"{prefix}.ttl_ms", "is required for a check of type ttl")
    for field, (least, most) in _RANGES.items():
        number = getattr(definition, field)
        if number is not None and not least <= number <= most:
            raise InvalidInput(f"{prefix}.{field}", f"must be {least} to {most}, not {number}")
    for field in ("name", "url", "address", "service", "tls_server_name"):
        text = getattr(definition, field)
        if text is not None and not text.isprintable():
            raise InvalidInput(f"{prefix}.{field}", "must not contain control characters")
    if definition.name is not None and not 1 <= len(definition.name) <= NAME_CHARACTERS_MAX:
        raise InvalidInput(f"{prefix}.name", f"must have 1 to {NAME_CHARACTERS_MAX} characters")
    _validate_headers(definition.headers, f"{prefix}.headers")


def _validate_headers(headers: Sequence[tuple[str, str]], field: str) -> None:
    if len(headers) > HEADERS_MAX:
        raise InvalidInput(field, f"a check may have {HEADERS_MAX} headers, not {len(headers)}")
    for name, value in headers:
        # An invalid name is not quoted: it may be a whole header line with its secret.
        if not name or not _TOKEN_CHARACTERS.issuperset(name):
            raise InvalidInput(field, "a header name must consist of letters, digits and !#$%&'*+-.^_`|~")
        if name.lower() == "transfer-encoding" or (name.lower() == "content-length" and value.strip() != "0"):
            raise InvalidInput(field, f"the header {name} cannot be set, because probes send no body")
        if not value.replace("\t", " ").isprintable():
            raise InvalidInput(field, f"the value of {name[:64]} must not contain control characters")
    if sum(name.lower() == "host" for name, _ in headers) > 1:
        raise InvalidInput(field, "the header Host may be given only once")
