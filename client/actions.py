"""Actions that a call asks for, and the events that answer them.

A client drives a call with this loop::

    event = None
    while True:
        match call.step(event, clock()):  # raises the error of the call
            case Send() as send:   event = exchange(send)        # Answer or Failure
            case Done(value=v):    return v
            case pause_s:          sleep(pause_s); event = None
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, Literal, TypeVar

import msgspec

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Timeouts(msgspec.Struct, frozen=True):
    """Limits of one attempt in seconds. Their sum fits into the remaining time of the call."""

    connect_s: float
    read_s: float

    @property
    def total_s(self) -> float:
        """Limit of the whole attempt in seconds."""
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

    @property
    def url(self) -> str:
        """The full URL."""
        return self.node + self.path


class Done(msgspec.Struct, Generic[T_co], frozen=True):
    """The call succeeded."""

    value: T_co


Action = SendRequest | Done[T] | float
"""A number is a pause in seconds."""


class HttpResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A complete HTTP answer. Header names are lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class TransportFailure(msgspec.Struct, frozen=True):
    """No complete answer came. ``definite`` means that no byte of the request left this machine."""

    reason: str
    definite: bool


AttemptResult = HttpResponse | TransportFailure
