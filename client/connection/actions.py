"""The interface between a ``Call`` and the client that does its IO.

A client drives a call with this loop::

    result = None
    while True:
        match call.step(result, clock()):  # raises if the call has failed
            case SendRequest() as send:  result = exchange(send)
            case Done(value=value):      return value
            case pause_s:                sleep(pause_s); result = None
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, Literal, TypeVar

import msgspec

from artemis.errors import ReasonCode

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Timeouts(msgspec.Struct, frozen=True):
    """Timeouts of one attempt, in seconds. Their sum fits before the deadline of the call."""

    connect_s: float
    read_s: float

    @property
    def total_s(self) -> float:
        return self.connect_s + self.read_s


class SendRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Send one request to one node."""

    method: Literal["GET", "POST"]
    node: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    timeouts: Timeouts
    interruptible: bool = False
    """Closing the client aborts the request."""
    may_stream: bool = False
    """The request asks for a streamed response."""

    @property
    def url(self) -> str:
        return self.node + self.path


class Done(msgspec.Struct, Generic[T_co], frozen=True):
    """The call succeeded."""

    value: T_co


Action = SendRequest | Done[T] | float
"""What a call needs next. A float is a backoff delay in seconds."""


class HttpResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A fully read HTTP response. Header names are lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    rest: Any = None
    """The ``LineStream`` of a streamed response, whose first line is ``body``. The receiver has to close it."""


class TransportFailure(msgspec.Struct, frozen=True):
    """No complete response arrived. ``definite`` means that no byte of the request was sent."""

    reason: str
    definite: bool
    reason_code: ReasonCode | None = None


AttemptResult = HttpResponse | TransportFailure
