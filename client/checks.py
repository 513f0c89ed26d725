"""Health checks that a registration asks for."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from artemis.errors import InvalidInput

REPORT_PATH = "/artemis/api/checks/report"

ReportedVerdict = Literal["passing", "warning", "failing"]


class Check(msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A health check. While it is starting or failing, lookups do not list its instance.

    The members of the cluster probe ``http``, ``tcp`` and ``grpc`` checks. The application reports to a ``ttl`` check
    with ``Registration.report``. A field that is None has the registry's default; see ``docs/health-checks.md``.
    """

    type: Literal["http", "tcp", "grpc", "ttl"]
    name: str | None = None
    """Distinguishes the checks of one instance."""
    url: str | None = None
    """A URL, or a path at the instance's address. None: the instance's ``health_check_url``."""
    method: Literal["GET", "HEAD"] | None = None
    headers: Mapping[str, str] | None = None
    address: str | None = None
    """``host:port`` of a ``tcp`` or ``grpc`` check. None: the instance's."""
    tls: bool | None = None
    """Whether a probe of ``address`` uses TLS."""
    service: str | None = None
    """The gRPC service to ask about. None: the whole server."""
    tls_server_name: str | None = None
    """The name that the instance's certificate must have."""
    tls_skip_verify: bool | None = None
    """Accept any certificate."""
    interval_ms: int | None = None
    """Time between probes."""
    timeout_ms: int | None = None
    """Time after which a probe counts as failed."""
    failures: int | None = None
    """Consecutive failed probes after which the check is failing."""
    passes: int | None = None
    """Consecutive successful probes after which the check is passing."""
    initial: Literal["starting", "passing"] | None = None
    """The verdict before the first probe or report."""
    remove_after_ms: int | None = None
    """Unregister the instance when the check has been failing for this long."""
    ttl_ms: int | None = None
    """A ``ttl`` check fails after this long without a report."""

    def __repr__(self) -> str:
        """Leaves out the URL and the headers, which may hold secrets."""
        return f"Check(type={self.type!r}, name={self.name!r}, ...)"


def checked_checks(checks: Iterable[Check]) -> tuple[Check, ...]:
    """Copy ``checks``, and verify the types of their fields. The registry validates the values.

    Raises ``InvalidInput``. A wrong type would otherwise fail a whole request, which other registrations may share.
    """
    if isinstance(checks, str | Mapping) or not isinstance(checks, Iterable):
        raise InvalidInput("checks", f"must be a list of Check, not a {type(checks).__name__}")
    copies: list[Check] = []
    for index, check in enumerate(checks):
        if not isinstance(check, Check):
            raise InvalidInput(f"checks[{index}]", f"must be a Check, not a {type(check).__name__}")
        values = {}
        for field in msgspec.structs.fields(Check):
            try:
                values[field.name] = msgspec.convert(getattr(check, field.name), field.type)
            except msgspec.ValidationError as exc:
                raise InvalidInput(f"checks[{index}].{field.name}", str(exc)) from exc
        copies.append(Check(**values))
    return tuple(copies)
