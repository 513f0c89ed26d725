"""Answers and their headers.

Every answer names the state that it was computed from and the node that computed it. Most headers of a node change only
with its term, leader and protection, so they are kept ready-made.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
import orjson

from artemis.api.config.settings import Consistency
from artemis.api.http.compression import VARY
from artemis.api.http.faults import PHRASES, Headers, HttpFault
from artemis.api.protocols.artemis.dialects import Code
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.status import NodeStatus

JSON: Headers = [(b"content-type", b"application/json")]
NO_CONTENT = 204
"""The status of answers that have neither a body nor a length."""

OUTCOME = b"x-artemis-outcome"
NOT_APPLIED: Headers = [(OUTCOME, b"not-applied")]
UNKNOWN: Headers = [(OUTCOME, b"unknown")]

LEVEL_LINES: dict[Consistency | None, bytes] = {
    "linearizable": b"x-artemis-consistency: linearizable\r\n",
    "session": b"x-artemis-consistency: session\r\n",
    "stale": b"x-artemis-consistency: stale\r\n",
    # The answer contains no data.
    None: b"x-artemis-consistency: none\r\n",
}


def head_bytes(headers: Sequence[tuple[bytes, bytes]]) -> bytes:
    """The header lines as they are sent, each ended by CRLF."""
    return b"".join([b"%b: %b\r\n" % header for header in headers])


class Answer(msgspec.Struct, frozen=True, gc=False):
    """The answer of a handler. ``outcome`` is the code that the metrics count."""

    body: bytes
    outcome: str
    status: NodeStatus
    revision: int
    """Revision of the state that the body was computed from."""
    consistency: Consistency | None = None
    """The consistency that the read got; None if nothing was read."""
    headers: Sequence[tuple[bytes, bytes]] = ()
    http_status: int = 200
    """Outcomes are HTTP 200 with their code in the body. Clients rely on the few exceptions."""
    media_type: bytes = b"application/json"
    rest: Sequence[bytes] = ()
    """Further pieces of a long body."""
    stream: Iterator[bytes] | None = None
    """Instead of ``body``, one of unknown length. Each piece is made when the client has read most of those before."""

    @property
    def size(self) -> int:
        """Length of the whole body."""
        return len(self.body) + sum(map(len, self.rest)) if self.rest else len(self.body)


class Refusal(Exception):
    """The registry does not do what a request asks. ``HandlerContext.refused`` makes the answer, in the dialect of the
    client."""

    def __init__(
        self,
        code: Code,
        message: str,
        *,
        definite: bool = True,
        consistency: Consistency | None = None,
        headers: Headers | None = None,
    ) -> None:
        """``definite``: as in ``ArtemisError``. ``consistency`` and ``headers``: as in ``Answer``."""
        super().__init__(message)
        self.code = code
        self.message = message
        self.definite = definite
        self.consistency = consistency
        self.headers = headers or []


class Heads:
    """Creates the headers of one node's answers, as a list or as bytes."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._seen: tuple[int, str | None, bool, str | None] | None = None
        self._constant = b""

    def of(self, answer: Answer) -> Headers:
        """The headers of ``answer`` as ASGI takes them."""
        pairs = [line.partition(b": ") for line in self.bytes_of(answer).split(b"\r\n")[:-1]]
        return [(name, value) for name, _, value in pairs]

    def bytes_of(self, answer: Answer) -> bytes:
        """The header lines of ``answer``. Headers of an answer contain no line breaks (``options`` checks them)."""
        self._refresh(answer.status)
        has_no_length = answer.http_status == NO_CONTENT or answer.stream is not None
        head = b"content-type: %b\r\n%b%bx-artemis-revision: %d\r\nx-artemis-apply-lag-ms: %d\r\n%b" % (
            answer.media_type,
            self._constant,
            b"" if has_no_length else b"content-length: %d\r\n" % answer.size,
            answer.revision,
            answer.status.apply_lag_ms,
            LEVEL_LINES[answer.consistency],
        )
        return head + head_bytes(answer.headers) if answer.headers else head

    def _refresh(self, status: NodeStatus) -> None:
        protected = self._node.registry.protected_scope
        seen = (status.term, status.leader_id, status.known_leader, protected)
        if seen != self._seen:
            constant = _constant(status)
            if protected is not None:
                # Some listed instances may be gone. They are silent, but too many are silent at once to evict them.
                constant.append((b"x-artemis-protection", protected.encode()))
            self._constant = head_bytes(constant)
            self._seen = seen

    def of_fault(self, body: bytes, headers: Sequence[tuple[bytes, bytes]]) -> Headers:
        """For an answer that no handler made: the state is named as it is now."""
        answer = Answer(body, "", self._node.status(), self._node.registry.revision, None, headers)
        return self.of(answer)


def _constant(status: NodeStatus) -> Headers:
    return [
        VARY,
        (b"x-artemis-term", b"%d" % status.term),
        (b"x-artemis-node", status.node_id.encode()),
        (b"x-artemis-leader", (status.leader_id or "").encode()),
        (b"x-artemis-known-leader", b"true" if status.known_leader else b"false"),
    ]


def fault_body(fault: HttpFault, path: str, now_ms: int) -> bytes:
    """The JSON body of a fault. ``path``: as requested."""
    if fault.bare:
        return b""
    return orjson.dumps(
        {
            "timestamp": now_ms,
            "status": fault.status.value,
            "error": PHRASES.get(fault.status, fault.status.phrase),
            "message": fault.message,
            "path": path,
        }
    )
