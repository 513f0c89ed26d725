"""The JSON of the three client families.

``java`` is camelCase with nulls and sorted keys. ``snake`` is snake_case without nulls, with the closed set of error
codes of the earlier Rust server. ``rust`` is the same in camelCase, for later clients of that server. All are read by
the same code (``bodies``). Codes are named as in ``java-http.md`` 4.1; each dialect maps them to its own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from types import MappingProxyType
from typing import Literal, NamedTuple, Protocol

from artemis.api.http.cache import ServiceEncoder
from artemis.api.http.responses import Code
from artemis.api.service.validation import Failure, FailureReason
from artemis.changes import Change

Kind = Literal[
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
    "operate",
    "history",
    "management",
    "tokens",
    "debug",
    "snapshot",
    "reload",
    "change-members",
]

WRITES = frozenset[Kind](("register", "heartbeat", "unregister", "operate"))


FAILURE_CODES: Mapping[FailureReason, Code] = {
    "forbidden": "no-permission",
    "invalid": "internal-service-error",  # not bad-request, as on the Java server
    "invalid-ttl": "bad-request",
    "not-found": "data-not-found",
    "condition-failed": "condition-failed",
}


class Data(dict[str, object]):
    """A JSON object whose keys are data, such as service ids. Dialects do not respell them."""


class Dialect(Protocol):
    """The answers for one client family, as JSON bytes. Fragments are parts of an answer."""

    name: str
    """java, snake or rust."""
    strict: bool
    """True for snake and rust. Their clients need a closed set of codes, 16-bit ports and no missing strings.
    ``api/DESIGN.md`` lists what else differs."""
    http_statuses: Mapping[Code, HTTPStatus] = MappingProxyType({})
    """Codes that are not HTTP 200. Java clients take any other status for a broken node (``java-http.md`` 4.3)."""

    success: bytes
    """The status that every answer has, here of a success."""
    service: ServiceEncoder
    """A service as look-ups show it. Instances with a held lease are marked."""
    listed_service: ServiceEncoder
    """A service as the list of all services shows it."""
    revised_service: ServiceEncoder
    """``service`` with the revision and the lease epoch of each instance."""
    revised_listed_service: ServiceEncoder
    """``listed_service`` with the same."""

    def failed(self, kind: Kind, code: Code, message: str) -> bytes:
        """The whole request failed."""
        ...

    def written(self, kind: Kind, failures: Sequence[Failure], *, by_key: bool) -> bytes:
        """The answer to a write that succeeded except for ``failures``.

        ``by_key``: the request named keys. Its client knows only the closed set of codes.
        """
        ...

    def unknown_service(self, service_id: str) -> bytes:
        """Fragment: a service without instances."""
        ...

    def found(self, service: bytes) -> bytes:
        """The answer with one service."""
        return b'{%b,"service":%b}' % (self.success, service)

    def listed(self, services: Sequence[bytes], version: int | None = None) -> list[bytes]:
        """The answer with several services, or with all at the revision ``version``, in pieces.

        Each of ``services`` may be several, separated by commas.
        """
        end = b"]}" if version is None else b'],"version":%d}' % version
        return in_pieces(b'{%b,"services":[' % self.success, services, end)

    def changed(self, delta: Data, version: int) -> bytes:
        """The answer with the changes of each service, made by ``changed_instance``."""
        ...

    def changed_instance(self, change: Change, epoch_offset_ms: int) -> bytes:
        """Fragment: one change in ``changed``. ``epoch_offset_ms`` turns lease clock times into wall clock times."""
        ...

    def change(self, change: Change, epoch_offset_ms: int) -> bytes:
        """Fragment: one change with its revision, as a watch shows it."""
        ...

    def fragment(self, fields: Mapping[str, object]) -> bytes:
        """Fragment: ``fields`` with their names respelled from camelCase."""
        ...

    def reported(self, fields: Mapping[str, object]) -> bytes:
        """A success with ``fields``, whose names are respelled from camelCase."""
        ...


class Spoken(NamedTuple):
    """The dialects of one path. Requests in snake_case are answered in snake_case on every path."""

    unhinted: Dialect
    """For a request without a hint."""
    camel: Dialect


def in_pieces(head: bytes, fragments: Sequence[bytes], tail: bytes) -> list[bytes]:
    """``head``, the fragments separated by commas, and ``tail``. Not joined, because that takes 40 ms for 30 MB."""
    pieces = [piece for fragment in fragments for piece in (b",", fragment)]
    return [head, *pieces[1:], tail]
