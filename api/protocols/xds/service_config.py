"""The retries and timeouts of a gRPC caller.

With xDS, gRPC ignores the caller's own service config, and follows only the routes that it is sent. So the bootstrap
file carries that config in its node metadata, and the xDS process returns it to the same caller as routes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from artemis.errors import InvalidInput

METHODS_MAX = 200
"""Maximum number of service and method names in one config. Each becomes a route."""
CONFIG_BYTES_MAX = 64 * 1024
RETRYABLE_CODES = {1: "CANCELLED", 4: "DEADLINE_EXCEEDED", 8: "RESOURCE_EXHAUSTED", 13: "INTERNAL", 14: "UNAVAILABLE"}
"""The only status codes that a route can retry (gRFC A44)."""
ATTEMPTS_MAX = 5
"""The cap that gRPC applies to ``maxAttempts`` on a channel without xDS (gRFC A6)."""
BACKOFF_NANOSECONDS_MIN = 2_000_000
"""gRPC for Node.js rejects a route with a backoff below 1 ms, and with 1 ms, some retries of grpcio hang."""
BACKOFF_MULTIPLIER = 2
"""The only multiplier that is possible with xDS, because routes have no field to set it."""

_DURATION = re.compile(r"([0-9]{1,9}|[0-9]{0,9}\.[0-9]{1,9})s")

Name = Annotated[str, Meta(max_length=255)]


class _Section(msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True):
    """A part of a gRPC service config. Fields of the type ``Any`` are valid, but routes cannot express them."""


class DurationFields(_Section):
    """A duration as an object, which gRPC for Node.js accepts besides the string form."""

    seconds: Annotated[int, Meta(ge=0, lt=10**9)] = 0
    nanos: Annotated[int, Meta(ge=0, lt=10**9)] = 0


Duration = str | DurationFields


class MethodName(_Section):
    """One method, all methods of a service, or all calls."""

    service: Name | None = None
    method: Name | None = None

    def __post_init__(self) -> None:
        if self.method and not self.service:
            raise ValueError("a method requires its service")

    @property
    def path(self) -> str:
        """The HTTP/2 path of the method or, without a method, the path prefix of all matching methods."""
        return f"/{self.service}/{self.method or ''}" if self.service else ""


class RetryPolicy(_Section):
    max_attempts: Annotated[int, Meta(ge=2, lt=2**31)]
    initial_backoff: Duration
    max_backoff: Duration
    backoff_multiplier: float
    retryable_status_codes: Annotated[list[int | str], Meta(min_length=1)]

    def __post_init__(self) -> None:
        if not 0 < nanoseconds(self.initial_backoff) <= nanoseconds(self.max_backoff):
            raise ValueError("initialBackoff must be above 0 and at most maxBackoff")

    def code_names(self) -> set[str]:
        """Return the status codes in upper case. Numbers that cannot be retried stay numbers."""
        return {
            RETRYABLE_CODES.get(code, str(code)) if isinstance(code, int) else code.upper()
            for code in self.retryable_status_codes
        }


class MethodConfig(_Section):
    name: list[MethodName]
    timeout: Duration | None = None
    retry_policy: RetryPolicy | None = None
    hedging_policy: Any = None
    wait_for_ready: Any = None
    max_request_message_bytes: Any = None
    max_response_message_bytes: Any = None

    def __post_init__(self) -> None:
        if self.timeout is not None:
            nanoseconds(self.timeout)


class ServiceConfig(_Section):
    method_config: list[MethodConfig] = []
    load_balancing_policy: Any = None
    load_balancing_config: Any = None
    retry_throttling: Any = None
    health_check_config: Any = None

    def by_method(self) -> list[tuple[MethodName, MethodConfig]]:
        """Return each name with its config, the most specific first."""
        named = [(name, config) for config in self.method_config for name in config.name]
        return sorted(named, key=lambda pair: (not pair[0].method, not pair[0].service))

    def unsupported(self) -> Iterator[str]:
        """Yield the parts that have no effect with xDS."""
        for section in (self, *self.method_config):
            for field in msgspec.structs.fields(section):
                if field.type is Any and getattr(section, field.name):
                    yield field.encode_name
        for config in self.method_config:
            if (policy := config.retry_policy) is None:
                continue
            if policy.backoff_multiplier != BACKOFF_MULTIPLIER:
                yield f"a backoffMultiplier other than {BACKOFF_MULTIPLIER}"
            for code in sorted(policy.code_names().difference(RETRYABLE_CODES.values())):
                yield f"retries of {code}, only of {', '.join(RETRYABLE_CODES.values())}"


def parse_service_config(text: str) -> ServiceConfig:
    """Parse a gRPC service config in JSON. Raises ``InvalidInput``."""
    if len(text.encode()) > CONFIG_BYTES_MAX:
        raise InvalidInput("service config", f"must have at most {CONFIG_BYTES_MAX} bytes")
    try:
        config = msgspec.convert(_with_standard_keys(msgspec.json.decode(text)), ServiceConfig, strict=False)
    except (msgspec.DecodeError, RecursionError) as exc:
        raise InvalidInput("service config", str(exc)[:300]) from exc
    paths = [name.path for name, _ in config.by_method()]
    if len(paths) > METHODS_MAX:
        raise InvalidInput("service config", f"may name {METHODS_MAX} services and methods, not {len(paths)}")
    for path in paths:
        if paths.count(path) > 1:
            raise InvalidInput("service config", f"has two entries for {path or 'all methods'}")
    return config


def _with_standard_keys(value: object) -> object:
    """Begin each key in lower case. gRPC Go also accepts the names of its own fields, such as ``MaxAttempts``."""
    if isinstance(value, dict):
        return {key[:1].lower() + key[1:]: _with_standard_keys(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_standard_keys(each) for each in value]
    return value


def nanoseconds(duration: Duration) -> int:
    """Convert a duration. Raises ``ValueError``."""
    if isinstance(duration, DurationFields):
        return duration.seconds * 10**9 + duration.nanos
    if not _DURATION.fullmatch(duration):
        raise ValueError(f"a timeout or backoff must be in seconds, such as '0.5s', not {duration[:30]!r}")
    seconds, _, fraction = duration.removesuffix("s").partition(".")
    return int(seconds + fraction.ljust(9, "0"))
