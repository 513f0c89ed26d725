"""Builds calls, and holds the state that all calls of a client share. No IO; not thread-safe."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar
from urllib.parse import urlencode

import msgspec

from artemis.client.connection import responses, wire
from artemis.client.connection.call import Call, CallSpec, ClientSession
from artemis.client.connection.nodes import NodeSelector
from artemis.client.connection.policy import RetryBudget, RetryPolicy
from artemis.client.connection.responses import Parser
from artemis.client.connection.tokens import AccessToken
from artemis.client.results import CONSISTENCIES, Consistency, Reply
from artemis.errors import InvalidInput
from artemis.model import Member

T = TypeVar("T")


class CallFactory:
    """Builds calls with the nodes, policy and session of one client. Invalid arguments raise ``InvalidInput``."""

    def __init__(
        self,
        nodes: Sequence[str],
        *,
        policy: RetryPolicy,
        rng: random.Random,
        new_request_id: Callable[[], str],
        token: AccessToken | None = None,
    ) -> None:
        if not isinstance(policy, RetryPolicy):
            raise InvalidInput("policy", f"must be a RetryPolicy, not {policy!r}")
        self.policy = policy
        self.rng = rng
        self._new_request_id = new_request_id
        self.token = token or AccessToken(None, None)
        self.nodes = NodeSelector(nodes, rng)
        self.session = ClientSession()
        self._retries = RetryBudget()
        self.watch_retries = RetryBudget()
        """A separate retry budget for watches, which never stop trying and would exhaust the shared one."""

    def pause_s(self) -> float:
        """Return a jittered delay in seconds, for loops that retry a failed call indefinitely."""
        return self.rng.uniform(0.5, 1.0) * self.policy.backoff_max_s

    def reconnect_pause_s(self) -> float:
        """Return a jittered delay in seconds, so that the watchers of a lost node do not all return at once."""
        return self.policy.backoff_s(1, self.rng)

    def get(
        self,
        path: str,
        parameters: Mapping[str, str | int | Sequence[str] | None],
        parse: Parser[T],
        headers: Mapping[str, str] = {},
    ) -> Call[T]:
        """Build a GET request. Parameters that are None are omitted."""
        merged = {name: value for name, value in parameters.items() if value is not None}
        return self.new_call(
            f"request for {path}", f"{path}?{urlencode(merged, doseq=True)}", parse, headers=headers, interruptible=True
        )

    def post(
        self,
        path: str,
        body: Mapping[str, object],
        *,
        changes: bool,
        request_id: str | None,
        headers: Mapping[str, str] = {},
    ) -> Call[Reply]:
        """Build a POST request. A write without ``request_id`` gets a new one."""
        if request_id is not None:
            headers = {**headers, "x-artemis-request-id": request_id}
        content = msgspec.json.encode(body)
        parse = responses.reply_parser(path)
        return self.new_call(f"request to {path}", path, parse, content, changes=changes, headers=headers)

    def members(self, budget_s: float = math.inf, retries: RetryBudget | None = None) -> Call[tuple[Member, ...]]:
        """Build a request for the serving nodes of all regions and zones."""
        body = wire.encode_scope(None, None)
        return self.new_call(
            "list of members", wire.MEMBERS_PATH, responses.parse_members, body, budget_s=budget_s, retries=retries
        )

    def poll(self, what: str, path: str, parse: Parser[T], wait_ms: int, headers: Mapping[str, str] = {}) -> Call[T]:
        """Build the long poll of a watch. ``path`` has the placeholder ``call.WAIT`` for its duration."""
        # The deadline allows for two polls of full length. ``node_budget_ms`` is shorter, so that a node that lags
        # behind the requested revision gives up early.
        policy = replace(
            self.policy,
            budget_s=self.policy.budget_s + 2 * wait_ms / 1000,
            read_timeout_s=self.policy.read_timeout_s + wait_ms / 1000,
        )
        return self.new_call(
            what,
            path,
            parse,
            headers=headers,
            policy=policy,
            retries=self.watch_retries,
            node_budget_ms=max(1, int(self.policy.read_timeout_s * 900)),
            interruptible=True,
            wait_ms=wait_ms,
        )

    def consistency_headers(self, consistency: Consistency, max_stale_ms: int | None = None) -> dict[str, str]:
        """Return the headers that ask for a consistency level."""
        if consistency not in CONSISTENCIES:
            raise InvalidInput("consistency", f"must be one of {', '.join(CONSISTENCIES)}, not {consistency!r}")
        headers: dict[str, str] = {"x-artemis-consistency": consistency}
        if consistency == "session":
            headers["x-artemis-min-revision"] = str(self.session.revision)
        if max_stale_ms is not None:
            if consistency != "stale":
                raise InvalidInput("max_stale_ms", "is allowed only with consistency='stale'")
            check_count("max_stale_ms", max_stale_ms)
            headers["x-artemis-max-stale-ms"] = str(max_stale_ms)
        return headers

    def new_call(
        self,
        what: str,
        path: str,
        parse: Parser[T],
        body: bytes = b"",
        *,
        changes: bool = False,
        headers: Mapping[str, str] = {},
        idempotent: bool = False,
        budget_s: float = math.inf,
        policy: RetryPolicy | None = None,
        retries: RetryBudget | None = None,
        node_budget_ms: int | None = None,
        interruptible: bool = False,
        backoff_s_max: Callable[[float], float] | None = None,
        background: bool = False,
        wait_ms: int | None = None,
        is_ongoing: bool = False,
    ) -> Call[T]:
        """Build a call. An empty ``body`` makes it a GET request.

        ``changes`` marks a write, which gets a request ID unless it is ``idempotent``. Without ``policy``, the client's
        policy applies, shortened to ``budget_s``. ``is_ongoing`` selects the token; see ``AccessToken.headers``.
        """
        merged = {"accept": "application/json", **self.token.headers(is_ongoing=is_ongoing), **headers}
        if body:
            merged["content-type"] = "application/json"
        if changes and not idempotent and "x-artemis-request-id" not in merged:
            merged["x-artemis-request-id"] = self._new_request_id()
        policy = policy or self.policy.within(budget_s)
        if background:  # a background call's first attempt may take the whole budget
            connect_s = min(self.policy.connect_timeout_s, 0.3 * policy.budget_s)
            read_s = min(self.policy.read_timeout_s, 0.75 * policy.budget_s)
            policy = replace(policy, connect_timeout_s=connect_s, read_timeout_s=read_s)
        operation = CallSpec(
            what, path, body, merged, parse, changes, node_budget_ms, interruptible, backoff_s_max, background, wait_ms
        )
        return Call(
            operation,
            policy=policy,
            nodes=self.nodes,
            retries=retries or self._retries,
            session=self.session,
            rng=self.rng,
            token=self.token,
        )


def check_count(field: str, value: object) -> None:
    """Raise ``InvalidInput`` unless ``value`` is an integer that is not negative."""
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise InvalidInput(field, f"must be an integer, 0 or higher, not {value!r}")


def checked_ttl(field: str, ttl_ms: int) -> int:
    """Return ``ttl_ms``. Raises ``InvalidInput`` unless it is a positive integer; the node checks its range."""
    if isinstance(ttl_ms, bool) or not isinstance(ttl_ms, int) or ttl_ms <= 0:
        raise InvalidInput(field, f"must be a positive number of milliseconds, not {ttl_ms!r}")
    return ttl_ms
