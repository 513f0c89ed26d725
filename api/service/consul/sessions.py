"""Consul's sessions. They are native sessions with ``SessionTerms``, and last twice the TTL that the client names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.coordination import limits
from artemis.api.service.access.principal import Principal
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.consul.agents import Host
from artemis.api.service.consul.draft import Write
from artemis.api.service.consul.host_nodes import HostNodes
from artemis.api.service.consul.keys import EMPTY_INDEX
from artemis.api.service.consul.reading import instances_on
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.context import read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.api.service.writes.retries import earlier_result
from artemis.coordination.model import CheckTie, Session, SessionTerms
from artemis.coordination.ties import status_of
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import canonical

TTL_FACTOR = 2
"""Consul ends a session after twice its TTL. Patroni relies on that, and asks for half of what it needs."""
AGENT_CHECK = "serfHealth"
"""The check that fails in Consul when the agent dies. Here it never fails: there are no agents, and a client must not
lose its locks because a cluster member has died."""
CHECKS_MAX = 16


class SessionRefused(ArtemisError):
    """A session cannot be created as requested. The message is Consul's, because clients match it."""


class SessionRequest(NamedTuple):
    """The content of one ``session/create``."""

    name: str
    ttl_ms: int
    """The TTL that the client sent, before ``TTL_FACTOR`` is applied. 0: no TTL."""
    terms: SessionTerms
    """The session's options. ``create`` fills in ``ties`` (the resolved checks), and the caller's node if ``node`` is
    empty."""


class ConsulSessions:
    """The sessions as Consul's clients use them. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, services: SharedServices, hosts: HostNodes) -> None:
        self._node = node
        self._services = services
        self._hosts = hosts

    async def create(self, write: Write, host: Host, request: SessionRequest) -> str:
        """Open a session, and return its id."""
        call, own_node = write.call, self._hosts.current(host.address).name
        call.describe = lambda: {"session_name": request.name}
        terms = replace(request.terms, node=request.terms.node or own_node)
        check_ids = [*(terms.node_checks or ()), *(terms.service_checks or ()), *(terms.checks or ())]
        if len(check_ids) > CHECKS_MAX:
            raise InvalidInput("Checks", f"a session may depend on at most {CHECKS_MAX} checks")
        for field, text in [("Node", terms.node), *(("Checks", each) for each in check_ids)]:
            limits.check_text(field, text)
        if terms.node != own_node or set(check_ids) - {AGENT_CHECK}:
            # Another member may have registered the node or the check a moment ago.
            await read_barrier(self._node, call.deadline)
            if earlier_result(self._node, write.key) is None:
                scope = self._services.authorizer.read_scope(call.principal)
                terms = replace(terms, ties=await self._ties(terms.node, host, check_ids, scope))
        return await self._services.sessions.create(call, request.name, TTL_FACTOR * request.ttl_ms, write.key, terms)

    async def _ties(
        self, node: str, host: Host, check_ids: Sequence[str], scope: ServiceScope | None
    ) -> tuple[CheckTie, ...]:
        registry = self._node.registry
        entry, is_member = registry.consul_nodes.get(node), canonical(node) in map(canonical, registry.members)
        own_nodes = self._hosts.names(host.address)
        is_own = canonical(node) in own_nodes
        has_agent = (
            is_member
            or is_own
            or (entry is not None and entry.agent is not None)
            or any(registry.consul_nodes.index.find(("agent", node)))
        )
        if not has_agent and entry is None and not await instances_on(registry, node):
            raise SessionRefused("Missing node registration")
        ties: list[CheckTie] = []
        for check_id in dict.fromkeys(check_ids):
            if check_id == AGENT_CHECK and has_agent:
                continue
            # ``agent/self`` may have returned a member's name, and a service may not have moved to the declared node
            # yet. The caller then means a check on another of its nodes.
            names = [node, *own_nodes] if is_member or is_own else [node]
            tie = next(filter(None, (self._find_check(name, check_id, scope) for name in names)), None)
            if tie is None:
                raise SessionRefused(f"Missing check '{check_id}' registration")
            if status_of(tie, self._node.registry) == "critical":
                raise SessionRefused(f"Check '{check_id}' is in critical state")
            ties.append(tie)
        return tuple(ties)

    def _find_check(self, node: str, check_id: str, scope: ServiceScope | None) -> CheckTie | None:
        registry = self._node.registry
        owners = [None, *registry.consul_nodes.index.find(("check", check_id), ("node", node))]
        ties = (
            CheckTie(check_id, node, owner) for owner in owners if owner is None or may_read(scope, owner.service_id)
        )
        return next((each for each in ties if status_of(each, registry) is not None), None)

    # Reads. The caller has waited for the consistency that it needs.

    @property
    def consul_index(self) -> int:
        return max(self._node.registry.sessions.revision, EMPTY_INDEX)

    def get(self, session_id: str) -> Session | None:
        """A session, whichever token created it. Hiding it would make a lock's waiters think the holder is gone."""
        return self._node.registry.sessions.find(session_id)

    async def visible(self, principal: Principal | None, node: str | None) -> list[Session]:
        """The sessions that ``principal`` may use, by id. With ``node``, only those on that node."""
        sessions, owns = self._node.registry.sessions, self._services.authorizer.owns
        found: list[Session] = []
        async for some in slices(list(map(sessions.by_id.__getitem__, sessions.ids.with_prefix("")))):
            for each in some:
                is_named = node is None or (each.terms is not None and canonical(each.terms.node) == canonical(node))
                if is_named and not each.retired and owns(principal, each.creator):
                    found.append(each)
        return found
