"""The JSON dialects of the three client families.

``java`` is camelCase with nulls and sorted keys. ``snake`` is snake_case without nulls, with the closed set of error
codes of the Rust server. ``rust`` is ``snake`` in camelCase, for later clients of that server. One parser (``bodies``)
reads all three. Codes are named as in ``java-http.md`` 4.1, and each dialect maps them to its own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from types import MappingProxyType
from typing import Literal, NamedTuple, Protocol

import orjson

from artemis.api.http.cache import ServiceEncoder
from artemis.api.http.responses import Code
from artemis.api.service.validation import FailureReason, ItemFailure
from artemis.changes import Change

ResponseKind = Literal[
    "plain",
    "register",
    "heartbeat",
    "unregister",
    "lookup",
    "service",
    "services",
    "delta",
    "watch",
    "nodes",
    "node-status",
    "cluster-status",
    "leases",
    "config",
    "deployment",
]
"""The shape of a response. Java clients expect its fields even in an error; a ``plain`` error has only the status."""

FAILURE_CODES: Mapping[FailureReason, Code] = {
    "forbidden": "no-permission",
    "invalid": "internal-service-error",  # not bad-request, as on the Java server
    "invalid-ttl": "bad-request",
    "invalid-check": "bad-request",
    "not-found": "data-not-found",
    "condition-failed": "condition-failed",
}


class DataMap(dict[str, object]):
    """A JSON object whose keys are data, such as service ids, so that dialects must not respell them."""


class Dialect(Protocol):
    """Encodes the responses for one client family. A fragment is an encoded part of a response."""

    strict: bool
    """True for snake and rust, whose clients need a closed set of codes, 16-bit ports and no missing strings.
    ``api/DESIGN.md`` lists the other differences."""
    http_statuses: Mapping[Code, HTTPStatus] = MappingProxyType({})
    """Codes that the clients of this dialect expect with another status than HTTP 200. Java clients treat any other
    status as a broken node (``java-http.md`` 4.3)."""

    success: bytes
    """The encoded status field of a successful response."""
    service: ServiceEncoder
    """Encodes a service for lookups. Marks an instance as ``held`` if it is listed only because expiry is suspended, as
    in Eureka's self-preservation."""
    listed_service: ServiceEncoder
    """Encodes a service for the list of all services."""
    revised_service: ServiceEncoder
    """Like ``service``, with the revision and the lease epoch of each instance."""
    revised_listed_service: ServiceEncoder
    """Like ``listed_service``, with the revision and the lease epoch of each instance."""

    def encode_error(self, kind: ResponseKind, code: Code, message: str) -> bytes:
        """The response to a request that failed as a whole."""
        ...

    def with_message(self, body: bytes, message: str) -> bytes:
        """Add the top-level ``message`` that every body with an HTTP error status has."""
        return b'%b,"message":%b}' % (body[:-1], orjson.dumps(message))

    def encode_write_result(self, kind: ResponseKind, failures: Sequence[ItemFailure], *, by_key: bool) -> bytes:
        """The response to a write that succeeded except for ``failures``.

        ``by_key``: the request had ``instance_keys``, so the client knows only the error codes of the Rust server.
        """
        ...

    def unknown_service(self, service_id: str) -> bytes:
        """The fragment of a service without instances."""
        ...

    def encode_service(self, service: bytes) -> bytes:
        """The response that contains one encoded service."""
        return b"".join((b"{", self.success, b',"service":', service, b"}"))  # faster than % for a long fragment

    def encode_services(self, services: Sequence[bytes], version: int | None = None) -> list[bytes]:
        """The pieces of a response with several services, or with all services at the revision ``version``.

        An element of ``services`` may hold several fragments, separated by commas.
        """
        end = b"]}" if version is None else b'],"version":%d}' % version
        return in_pieces(b'{%b,"services":[' % self.success, services, end)

    def encode_only_service(self, service: bytes) -> bytes:
        """The joined result of ``encode_services`` for one small service, which is what most lookups ask for."""
        return b"".join((b"{", self.success, b',"services":[', service, b"]}"))

    def encode_delta(self, delta: DataMap, version: int) -> bytes:
        """The response to a delta request. ``delta`` maps service ids to fragments from ``encode_delta_entry``."""
        ...

    def encode_delta_entry(self, change: Change, epoch_offset_ms: int) -> bytes:
        """The fragment of one change in a delta. ``epoch_offset_ms`` dates a change without a wall clock time."""
        ...

    def encode_change(self, change: Change, epoch_offset_ms: int) -> bytes:
        """The fragment of one change in a watch, which includes its revision."""
        ...

    def encode_fields(self, fields: Mapping[str, object]) -> bytes:
        """Encode ``fields``, whose keys are in camelCase, in the spelling of this dialect."""
        ...

    def encode_success(self, fields: Mapping[str, object]) -> bytes:
        """A successful response with ``fields``, whose keys are in camelCase."""
        ...


class DialectPolicy(NamedTuple):
    """Selects the dialect on one path. A snake_case request gets a snake_case response on every path."""

    default: Dialect
    """The dialect for requests that could be either camelCase or snake_case."""
    camel: Dialect


def in_pieces(head: bytes, fragments: Sequence[bytes], tail: bytes) -> list[bytes]:
    """``head``, the comma-separated fragments and ``tail``, as a list. Joining 30 MB would block for 40 ms."""
    pieces = [piece for fragment in fragments for piece in (b",", fragment)]
    return [head, *pieces[1:], tail]
