"""Errors, each with a flag for whether the operation may have happened.

::

    ArtemisError                 abstract; carries ``definite``
    ├── InvalidInput             the caller's data breaks a rule (definite)
    ├── Unavailable              no leader, no quorum, not ready, overload, timeout (definite or not)
    ├── RequestIdReused          the request id belongs to another request (definite)
    └── DataDamaged              stored or received bytes are corrupt (definite)

*Definite* means that the operation did not happen and never will. An error is indefinite when in doubt.
"""

from __future__ import annotations

from typing import Literal

ReasonCode = Literal[
    "older-member",
    "unknown-route",
    "unknown-field",
    "unknown-parameter",
    "tls-required",
    "tls-failure",
    "other-cluster",
    # Guards of traffic
    "no-match",
    "bridged-instance",
    "other-author",
    "ambiguous-region",
    "unknown-group",
    "empty-group",
    # Guards of registrations and keys
    "empty-prefix",
    "irreversible",
    "nothing-retained",
    "permanent-instance",
    "other-address",
    "not-registered",
    "other-region",
    # Guards of access and of the cluster
    "name-in-use",
    "literal-value",
    "drops-claim",
    "drops-limit",
    "replaces-list",
    "drops-definition",
    "inherits-tokens",
    "member-running",
    "no-quorum-left",
    "two-voters",
]
"""A cause that an error's code or HTTP status does not identify.

Nodes send it in ``x-artemis-reason``, except for ``tls-failure``, which the client detects itself.
``artemis.common.overrides`` says how a caller overrides a guard.
"""


class ArtemisError(Exception):
    """Base class of all errors of this package. Only subclasses are raised."""

    definite: bool = True
    """True if the operation did not happen and never will."""
    reason_code: ReasonCode | None = None
    """The cause as a stable identifier, such as ``unknown-route``. Most errors have none."""

    def __init__(self, message: str, *, reason_code: ReasonCode | None = None) -> None:
        if type(self) is ArtemisError:
            raise TypeError("raise one of the subclasses of ArtemisError")
        super().__init__(message)
        self.reason_code = reason_code

    @property
    def message(self) -> str:
        """The text of the error, for people. Its wording may change."""
        return str(self)

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling, for process pools. The default fails because constructors take more than the message."""
        return _unpickle, (type(self), self.args), vars(self)


def _unpickle(kind: type[ArtemisError], arguments: tuple[object, ...]) -> ArtemisError:
    error = kind.__new__(kind)
    error.args = arguments
    return error


class InvalidInput(ArtemisError):
    """The caller's data breaks a rule. ``field`` names the invalid part, ``rule`` says what is allowed."""

    def __init__(self, field: str, rule: str, *, reason_code: ReasonCode | None = None) -> None:
        super().__init__(f"{field}: {rule}", reason_code=reason_code)
        self.field = field
        """The invalid argument or field, such as ``instance.url``."""
        self.rule = rule
        """What the value must be."""


class Unavailable(ArtemisError):
    """The operation is not possible now. Another node or a later attempt may succeed.

    ``definite`` is False if the write may still be applied.
    """

    def __init__(self, message: str, *, definite: bool, reason_code: ReasonCode | None = None) -> None:
        super().__init__(message, reason_code=reason_code)
        self.definite = definite


class RequestIdReused(ArtemisError):
    """The request id belongs to another, earlier request. Nothing was changed."""


class DataDamaged(ArtemisError):
    """Stored or received bytes have a wrong checksum, format version or structure."""
