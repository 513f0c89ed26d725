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


class ArtemisError(Exception):
    """Base class of all errors of this package. Only subclasses are raised."""

    definite: bool = True

    def __init__(self, message: str) -> None:
        if type(self) is ArtemisError:
            raise TypeError("raise one of the subclasses of ArtemisError")
        super().__init__(message)

    @property
    def message(self) -> str:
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

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class Unavailable(ArtemisError):
    """The operation is not possible now. Another node or a later attempt may succeed.

    ``definite`` is False if the write has left the node that accepted it.
    """

    def __init__(self, message: str, *, definite: bool) -> None:
        super().__init__(message)
        self.definite = definite


class RequestIdReused(ArtemisError):
    """The request id belongs to another, earlier request. Nothing was changed."""


class DataDamaged(ArtemisError):
    """Stored or received bytes have a wrong checksum, format version or structure."""
