"""The result of one probe of a health check."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from artemis.checks.definitions import Outcome, ProbeReason


class TlsCause(IntEnum):
    """The ``code`` of a result with the reason ``tls``. The numbers are stored, so they never change."""

    UNKNOWN = 0
    EXPIRED = 1
    NOT_YET_VALID = 2
    WRONG_NAME = 3
    UNKNOWN_CA = 4
    SELF_SIGNED = 5
    INVALID_CERTIFICATE = 6
    CLIENT_CERTIFICATE = 7
    NOT_TLS = 8
    OLD_VERSION = 9
    UNKNOWN_SERVER_NAME = 10
    NO_HTTP2 = 11
    REJECTED = 12


class ProbeResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a probe found. Apart from a status code, nothing of the response is kept."""

    outcome: Outcome
    reason: ProbeReason | None = None
    """None for a pass."""
    code: int = 0
    """The HTTP or gRPC status, for the reasons ``status`` and ``redirect``. For ``tls``, a ``TlsCause``."""


PASS = ProbeResult("pass")
