"""The retry state machine of one operation. No IO.

1. All attempts carry the same request ID. The first may be applied after the second; the registry returns one outcome
   for both.
2. An error is *definite* (the write was certainly not applied) only if the failure of every attempt was. If attempt 1
   timed out and attempt 2 was rejected, attempt 1 may still be applied.
3. No attempt starts or ends after the deadline.
4. HTTP 401 from one node is not final: that node may not have a new token yet, and each node has its own admin token.
   The next node is tried without backoff, until all have rejected the token or are unreachable.
5. A call that is repeated in the background makes few, long attempts. A timeout closes the connection, and the TLS
   handshakes of many clients that retry quickly keep a cluster overloaded.
6. If a node rejects the timeout, or the duration of a long poll, as too long, the request is repeated with half of it.
   Later calls keep to the shorter limit.
7. If the token is refused and the token file now has a different token, the call switches to the new token, once.
"""

from __future__ import annotations

import logging
import math
import random
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Generic, NoReturn, TypeVar

from artemis.client.connection.actions import (
    Action,
    AttemptResult,
    Done,
    HttpResponse,
    SendRequest,
    Timeouts,
    TransportFailure,
)
from artemis.client.connection.backpressure import AdaptiveTimeouts, RetryAfter
from artemis.client.connection.nodes import NodeSelector
from artemis.client.connection.policy import RetryBudget, RetryPolicy
from artemis.client.connection.responses import (
    Accepted,
    Parser,
    Retryable,
    decode_move,
    decode_warnings,
    is_not_applied,
)
from artemis.client.connection.tokens import REFUSAL_CODES, AccessToken
from artemis.client.errors import Attempt, ClusterUnavailable, Refused
from artemis.client.results import Provenance
from artemis.errors import ArtemisError, InvalidInput

logger = logging.getLogger("artemis.client")

LOGGED_WARNINGS_MAX = 100
"""Distinct ``Warning`` headers that one client logs and remembers."""

T_co = TypeVar("T_co", covariant=True)

NODE_BUDGET_MS_MAX = 30_000
"""The longest request timeout that nodes accept by default."""
TIMEOUT_HEADER = "x-artemis-timeout-ms"
CLUSTER_ID_HEADER = "x-artemis-cluster-id"
WAIT = "{wait}"
"""Stands for the duration of a long poll in its path. Other braces in a path are percent-encoded."""
RESPONSE_S = 0.25
"""Time for the response of a busy node to arrive after that node has given up."""
WHOLE_ATTEMPT = 0.75
"""A background call makes another attempt only if this part of the usual timeouts is left."""


@dataclass(frozen=True, slots=True)
class CallSpec(Generic[T_co]):
    """A request that can be sent to any node."""

    what: str
    """Description for error messages, such as ``request for /api/history``."""
    path: str
    body: bytes
    """Empty for a GET request."""
    headers: Mapping[str, str]
    parse: Parser[T_co]
    changes: bool
    """True for a write. A failed read is always definite, because it changes nothing."""
    node_budget_ms: int | None = None
    """The timeout sent to the node. None derives it from the attempt's read timeout."""
    interruptible: bool = False
    """Closing the client aborts the request."""
    backoff_s_max: Callable[[float], float] | None = None
    """For a request that keeps a lease or a TTL check alive. Given the current time, it returns the maximum backoff in
    seconds, which also caps a node's ``Retry-After``."""
    background: bool = False
    """Whether the request comes from the heartbeat loop, which repeats it after a failure."""
    wait_ms: int | None = None
    """The duration of a long poll, unless nodes allow less."""


def is_other_cluster(known_id: str | None, seen_id: str | None) -> bool:
    """Whether a response with the cluster id ``seen_id`` comes from a rebuilt or restored cluster.

    The Java and Rust servers send no id (None), which proves nothing. A new cluster briefly has an empty id.
    """
    return bool(known_id) and seen_id is not None and seen_id != known_id


class ClientSession:
    """What a client has learned about its cluster, shared by all calls."""

    def __init__(self) -> None:
        self.revision = 0
        """The highest revision this client has seen. No session read may return an older one."""
        self.node_budget_ms_max = NODE_BUDGET_MS_MAX
        """Halved whenever a node rejects a timeout as too long. Operators may allow as little as 1 ms."""
        self.wait_ms_max = sys.maxsize
        """Halved whenever a node rejects the duration of a long poll."""
        self._cluster_id: str | None = None
        self.timeouts = AdaptiveTimeouts()
        self.retry_after = RetryAfter()
        self.outage_call: str | None = None
        """Description of the call whose failure began the current outage, or None."""
        self.is_closing = False
        """The client has aborted its interruptible requests, so their failures say nothing about the registry."""
        self._outage_began = self._outage_ended = -math.inf
        self._logged_warnings: set[str] = set()

    def log_warnings(self, texts: Iterable[str]) -> None:
        """Log each distinct warning of the registry once, because a registration may be repeated at any rate."""
        for text in texts:
            if text not in self._logged_warnings and len(self._logged_warnings) < LOGGED_WARNINGS_MAX:
                self._logged_warnings.add(text)
                logger.warning("the registry warns: %s", text)

    def failed(self, what: str, error: ArtemisError, started_at: float, now: float) -> None:
        """Record a failed call. Only the first failure of an outage is logged, not stragglers from an earlier one."""
        if self.outage_call is None and started_at >= self._outage_ended:
            self.outage_call, self._outage_began = what, now
            logger.warning("the registry does not respond; the client keeps trying: %s", error)

    def succeeded(self, what: str, consistency: str | None, now: float) -> None:
        """Record a successful call.

        A stale read does not end another call's outage, because nodes serve stale reads without a quorum.
        """
        if self.outage_call == what or (self.outage_call is not None and consistency in ("linearizable", None)):
            self.outage_call, self._outage_ended = None, now
            logger.warning("the registry responds again after %.1f s", now - self._outage_began)

    def forget_outage(self) -> None:
        """Make the next failed call the beginning of an outage."""
        self.outage_call = None

    def observe_cluster(self, cluster_id: str | None) -> None:
        """Start a new session if the cluster was rebuilt or restored, because its revisions are unrelated to the old
        ones."""
        if is_other_cluster(self._cluster_id, cluster_id):
            logger.warning("the registry has another cluster id, so it was rebuilt or restored; starting a new session")
            self.revision = 0
        if cluster_id is not None:
            self._cluster_id = cluster_id

    def observe_revision(self, provenance: Provenance, *, revision_at_start: int, current: bool) -> None:
        """Advance the session to the revision of a response.

        ``current`` means that the response is linearizable. If it is nevertheless below ``revision_at_start``, the
        cluster was wiped or restored from a backup, and the session is reset. Otherwise every session read would fail
        until the new history reached the old revision.
        """
        if provenance.revision is None:
            return
        if current and provenance.revision < min(revision_at_start, self.revision):
            logger.warning(
                "the registry went back from revision %d to %d, so it was rebuilt; starting a new session",
                revision_at_start,
                provenance.revision,
            )
            self.revision = provenance.revision
        else:
            self.revision = max(self.revision, provenance.revision)


class Call(Generic[T_co]):
    """One operation in progress. ``actions`` shows how to drive it."""

    def __init__(
        self,
        operation: CallSpec[T_co],
        *,
        policy: RetryPolicy,
        nodes: NodeSelector,
        retries: RetryBudget,
        session: ClientSession,
        rng: random.Random,
        token: AccessToken,
    ) -> None:
        self._token = token
        self._refused_tokens: list[dict[str, str]] = []
        self._invalid_token: dict[str, str] | None = None
        """The authorization header of the call's first token, if it got HTTP 401 and the call switched tokens."""
        self._fallback_tokens: list[dict[str, str]] = []
        self._operation = operation
        self._policy = policy
        self._nodes = nodes
        self._retries = retries
        self._session = session
        self._rng = rng
        self._revision_at_start = session.revision
        self._deadline = self._last_start = 0.0
        self._has_started = False
        self._node = ""
        self._base_timeouts = Timeouts(0.0, 0.0)
        """The timeouts of the last attempt, before they were stretched."""
        self._node_budget_ms = 0
        self._wait_ms = 0
        self._attempts: list[Attempt] = []
        self._token_rejections: dict[str, ArtemisError] = {}
        """HTTP 401 errors by node. These attempts do not count towards ``attempts_max``."""
        self.cluster_id: str | None = None
        """The cluster id in the successful response."""
        self.has_moved = False
        """The node has ended the streamed response, and has sent the client elsewhere."""
        self.started_at = 0.0
        """Start of the first attempt, in seconds of the client's clock."""
        self.attempt_started_at = 0.0
        self.applied_not_before = 0.0
        """The earliest time at which the acknowledged write can have taken effect.

        A retry with a request ID may return the outcome of the first attempt that may have been applied. Without a
        request ID, the last attempt counts.
        """

    @property
    def definite(self) -> bool:
        """False if a failed attempt may have been applied, or still may be."""
        return all(attempt.definite for attempt in self._attempts)

    @property
    def token_headers(self) -> dict[str, str]:
        """The header with the token of the latest attempt."""
        return {name: value for name, value in self._operation.headers.items() if name == "authorization"}

    def step(self, event: AttemptResult | None, now: float) -> Action[T_co]:
        """Return the next action, or raise the call's final error.

        ``event`` is the result of the last request, or None at the start and after a backoff.
        """
        match event:
            case HttpResponse():
                return self._on_response(event, now)
            case TransportFailure():
                return self._on_failure(event, event.definite, now, reached=not event.definite)
        if not self._has_started:
            self._has_started = True
            self.started_at = now
            self._deadline = self._last_start = now + self._policy.budget_s
            if self._operation.background:
                self._last_start -= WHOLE_ATTEMPT * self._policy.timeouts(self._policy.budget_s).total_s
            self._retries.deposit(now)
        return self._send(now)

    def on_line(self, line: bytes, now: float) -> T_co | None:
        """Parse a further line of the streamed response that has completed this call. None if it ends the stream."""
        result = self._operation.parse(HttpResponse(status=200, headers={}, body=line), self._node)
        if isinstance(result, Accepted):
            if url := decode_move(line):
                self._nodes.move(self._node, url)
                self.has_moved = True
            return result.value
        self.on_stream_end(result.reason if isinstance(result, Retryable) else result.message, now)
        return None

    def on_stream_end(self, reason: str, now: float) -> None:
        """Move the client to another node. A node that ends a stream without ``move_to`` is failing or stopping."""
        logger.debug("%s at %s: %s", self._operation.path, self._node, reason)
        self._nodes.failed(self._node, now)

    def _send(self, now: float) -> Action[T_co]:
        remaining_s = self._deadline - now
        if remaining_s <= 0:
            self._fail_deadline(now)
        backoff_s_max = self._backoff_s_max(now)
        waits_s = self._session.retry_after.waits_s(self._operation.path, now, backoff_s_max)
        avoid = {*self._token_rejections, *waits_s}
        self._node = self._nodes.pick(now, avoid, backoff_s_max)
        if waits_s and self._node in avoid:
            if now + (wait_s := min(waits_s.values())) >= self._last_start:
                self._give_up(f"Retry-After asks for {wait_s:.1f} s, which is beyond the deadline", now)
            return wait_s
        self.attempt_started_at = now
        if self.definite or "x-artemis-request-id" not in self._operation.headers:
            self.applied_not_before = now
        self._base_timeouts = self._policy.timeouts(remaining_s)
        adapt = self._session.timeouts.fill if self._operation.background else self._session.timeouts.stretch
        timeouts = adapt(self._base_timeouts, remaining_s)
        # The node gives up a little earlier than the client. So its response arrives before the timeout, and says
        # whether the write may still happen.
        margin_s = max(0.05, timeouts.read_s / 10, min(RESPONSE_S, timeouts.read_s / 3))
        # Add 0.001 so that floating-point error does not vary the header: nodes handle identical heartbeats more
        # cheaply.
        wanted_ms = self._operation.node_budget_ms or int((timeouts.read_s - margin_s) * 1000 + 0.001)
        self._node_budget_ms = max(1, min(self._session.node_budget_ms_max, wanted_ms))
        path = self._operation.path
        if self._operation.wait_ms is not None:
            self._wait_ms = min(self._operation.wait_ms, self._session.wait_ms_max)
            path = path.replace(WAIT, str(self._wait_ms))
        return SendRequest(
            method="POST" if self._operation.body else "GET",
            node=self._node,
            path=path,
            headers={
                TIMEOUT_HEADER: str(self._node_budget_ms),
                **self._operation.headers,
                **self._token.next_token_headers(self.token_headers),
                **self._nodes.credentials(self._node),
            },
            body=self._operation.body,
            timeouts=timeouts,
            interruptible=self._operation.interruptible,
        )

    def _backoff_s_max(self, now: float) -> float:
        limit = self._operation.backoff_s_max
        return math.inf if limit is None else limit(now)

    def _on_response(self, response: HttpResponse, now: float) -> Action[T_co]:
        result = self._operation.parse(response, self._node)
        match result:
            case Accepted():
                self._nodes.succeeded(self._node)
                if url := response.headers.get("x-artemis-move-to"):
                    self._nodes.move(self._node, url)
                self._session.timeouts.succeeded(self._base_timeouts, now - self.attempt_started_at)
                self.cluster_id = response.headers.get(CLUSTER_ID_HEADER)
                self._session.observe_cluster(self.cluster_id)
                provenance = result.provenance
                # A repeated write may return its first outcome and the revision of that time.
                is_repeated_write = self._operation.changes and bool(self._attempts)
                current = provenance.consistency == "linearizable" and not is_repeated_write
                self._session.observe_revision(provenance, revision_at_start=self._revision_at_start, current=current)
                self._session.succeeded(self._operation.what, provenance.consistency, now)
                self._session.log_warnings(decode_warnings(response))
                # Switch the client's ongoing work to the new token only after HTTP 401. A token that merely lacks one
                # permission may still be right for all other calls.
                if self._invalid_token is not None:
                    self._token.replace_kept(self._invalid_token, self.token_headers)
                return Done(result.value)
            case Refused() if result.code in REFUSAL_CODES and self._replace_token(response):
                return self._send(now)
            case ArtemisError() if response.status == 401:
                self._token_rejections[self._node] = result
                self._record_attempt(Retryable(result.message), True, now, reached=True)
                return self._send(now)
            case ArtemisError():
                self._nodes.succeeded(self._node)
                if isinstance(result, InvalidInput) and self._lower_limit(result.field):
                    return self._send(now)
                if self._operation.changes and response.headers.get("x-artemis-outcome") == "unknown":
                    result.definite = False
                raise self._with_definite(result)
            case Retryable() if "www-authenticate" in response.headers and self._use_fallback_token(response):
                return self._send(now)
            case Retryable():
                self._session.retry_after.note(self._node, self._operation.path, response.headers, now, self._rng)
                return self._on_failure(result, is_not_applied(response), now, reached=True, status=response.status)

    def _replace_token(self, refusal: HttpResponse) -> bool:
        """Change to another token, usually the one that the file has now. Return False if there is none."""
        current = self._token.alternative_to(self.token_headers, refusal.status)
        if current is None or current in self._refused_tokens:
            return False
        if refusal.headers.get("x-artemis-outcome") == "unknown":
            return False
        if refusal.status == 401 and not self._refused_tokens:
            self._invalid_token = self.token_headers
        self._refused_tokens.append(self.token_headers)
        self._operation = replace(self._operation, headers={**self._operation.headers, **current})
        if self._operation.wait_ms:
            # Retry without waiting: the token may have expired late in the long poll, and the deadline would then leave
            # no room for a second full wait.
            self._operation = replace(self._operation, wait_ms=1)
        self._token_rejections.clear()
        return True

    def _use_fallback_token(self, response: HttpResponse) -> bool:
        """Change to another JWT while the node tries to fetch the signing key of this one. Each is tried once.

        The JWT that was sent is not recorded as refused. Returns False if there is no other.
        """
        if response.headers.get("x-artemis-outcome") == "unknown":
            return False
        other = self._token.fallback_for(self.token_headers)
        if other is None or other in self._refused_tokens or other in self._fallback_tokens:
            return False
        self._fallback_tokens.append(other)
        self._operation = replace(self._operation, headers={**self._operation.headers, **other})
        return True

    def _lower_limit(self, rejected_field: str) -> bool:
        """Halve the timeout or the wait that a node has rejected. Return False for other fields, and at 1 ms."""
        if rejected_field == TIMEOUT_HEADER and self._node_budget_ms > 1:
            self._session.node_budget_ms_max = self._node_budget_ms // 2
            return True
        if rejected_field in ("wait", "wait_ms") and self._wait_ms > 1:
            self._session.wait_ms_max = self._wait_ms // 2
            return True
        return False

    def _with_definite(self, error: ArtemisError) -> ArtemisError:
        error.definite = error.definite and self.definite
        return error

    def _record_attempt(
        self,
        failure: Retryable | TransportFailure,
        definite: bool,
        now: float,
        *,
        reached: bool,
        status: int | None = None,
    ) -> None:
        """Record a failed attempt. Raises the HTTP 401 error once no node is left that might accept the token."""
        took_s = max(0.0, now - self.attempt_started_at)
        definite = definite or not self._operation.changes
        self._attempts.append(
            Attempt(
                node=self._node,
                reason=failure.reason,
                definite=definite,
                took_s=took_s,
                reached=reached,
                status=status,
                reason_code=failure.reason_code,
            )
        )
        logger.debug("%s at %s: %s", self._operation.path, self._node, failure.reason)
        unreachable = {attempt.node for attempt in self._attempts if not attempt.reached}
        if self._token_rejections and unreachable.union(self._token_rejections).issuperset(self._nodes.nodes):
            raise self._with_definite(next(iter(self._token_rejections.values())))

    def _on_failure(
        self,
        failure: Retryable | TransportFailure,
        definite: bool,
        now: float,
        *,
        reached: bool,
        status: int | None = None,
    ) -> Action[T_co]:
        self._nodes.failed(self._node, now)
        self._session.timeouts.failed(self._base_timeouts, now - self.attempt_started_at, reached=reached)
        self._record_attempt(failure, definite, now, reached=reached, status=status)
        failures = len(self._attempts) - len(self._token_rejections)
        if failures >= self._policy.attempts_max:
            self._give_up(f"all {self._policy.attempts_max} attempts have failed", now)
        delay_s = self._policy.backoff_s(failures, self._rng, self._backoff_s_max(now))
        if now + delay_s >= self._last_start:
            self._fail_deadline(now)
        if not self._retries.withdraw(now):
            self._give_up("the client's retry budget is exhausted", now)
        return delay_s

    def _fail_deadline(self, now: float) -> NoReturn:
        self._give_up(f"the timeout of {self._policy.budget_s:g} s has expired", now)

    def _give_up(self, stopped_by: str, now: float) -> NoReturn:
        error = self.error(stopped_by, now)
        if self._indicates_outage():
            self._session.failed(self._operation.what, error, self.started_at, now)
        raise error

    def _indicates_outage(self) -> bool:
        """Whether the failure of this call means that the registry does not respond."""
        operation = self._operation
        if operation.interruptible and self._session.is_closing:
            return False
        # These calls may give up after trying one node, and their callers repeat them. So they indicate an outage only
        # once every node has failed.
        is_repeated = operation.background or (operation.interruptible and self._policy.attempts_max == 1)
        return not is_repeated or self._nodes.all_have_failed

    def error(self, stopped_by: str, now: float) -> ClusterUnavailable:
        """Build the error for a call that gives up now."""
        return ClusterUnavailable(
            self._operation.what,
            stopped_by,
            tuple(self._attempts),
            changes=self._operation.changes,
            took_s=now - self.started_at,
        )
