"""Finds out what the bridge's token may read in Consul.

Consul omits what a token may not read from its listings, without an error, and a change of ACLs moves no index. Since
version 1.11 a header says that something was omitted, but not what, and never to a request without a token.
"""

from __future__ import annotations

import re
import time
from typing import Literal

from msgspec import Raw, Struct, field

from artemis.api.programs.bridge.consul.catalog import escape_path
from artemis.api.programs.bridge.http import Http

Resource = Literal["service", "node", "session", "key"]

UNUSED_NAME = "0-artemis-bridge-probe"
"""A name that no ACL rule mentions, so probing it reveals the token's default permission."""
ACLS_OFF_CACHE_S = 60.0
"""How long "ACLs are disabled" is cached, because such a Consul logs every ACL request as an error."""

_ACLS_OFF = 401
_NO_SUCH_API = (403, 404, 405)
"""Statuses of an unavailable ACL endpoint, as in Consul before 1.7, or if a proxy passes only the documented API."""
_ANONYMOUS = "00000000-0000-0000-0000-000000000002"
_DENY_RULE = re.compile(r'policy"?\s*[=:]\s*"deny"', re.IGNORECASE)
"""Matches a deny rule in an ACL policy, written in HCL or JSON."""
_READS = {"service": "/v1/config/service-defaults/", "node": "/v1/coordinate/node/"}
"""Reads that the servers refuse with 403 unless the token may read the service or node with the name."""


class _Link(Struct):
    id: str = field(name="ID")


class _AclObject(Struct, rename="pascal"):
    """A token, a role or a policy."""

    accessor_id: str = field(default="", name="AccessorID")
    policies: list[_Link] | None = None
    roles: list[_Link] | None = None
    rules: str = ""


class _Decision(Struct, rename="pascal"):
    allow: bool


class _Transaction(Struct, rename="pascal"):
    results: list[Raw] | None = None


class Permissions:
    """Queries Consul for the permissions of the bridge's token. The methods raise ``SourceError``."""

    def __init__(self, http: Http) -> None:
        self._http = http
        self._acls_off_until = float("-inf")

    async def has_acls(self, *, cached: bool = False) -> bool:
        """Whether Consul enforces ACLs. With ``cached``, a recent "no" is reused."""
        if cached and time.monotonic() < self._acls_off_until:
            return False
        response = await self._http.request("GET", "/v1/acl/token/self", accept=(_ACLS_OFF, *_NO_SUCH_API))
        has_acls = response.status != _ACLS_OFF
        self._acls_off_until = float("-inf") if has_acls else time.monotonic() + ACLS_OFF_CACHE_S
        return has_acls

    async def agent_allows(self, resource: Resource, name: str) -> bool | None:
        """Whether the agent would let the token read something, or None if it cannot be asked.

        A client agent caches policies for 30 s, so the servers may already decide differently.
        """
        question = [{"Resource": resource, "Segment": name, "Access": "read"}]
        response = await self._http.request("POST", "/v1/internal/acl/authorize", json=question, accept=_NO_SUCH_API)
        if response.status in _NO_SUCH_API:
            return None
        return [each.allow for each in response.decode(list[_Decision])] == [True]

    async def may_read(self, resource: Literal["service", "node"], name: str) -> bool:
        """Whether the servers show a service or a node to the token now."""
        path = _READS[resource] + escape_path(name)
        response = await self._http.request("GET", path, accept=(301, 307, 308, 400, 401, 403, 404))
        if response.status == 403:
            return False
        if response.status in (200, 404) and "x-consul-index" in response.headers:
            return True
        # The read was inconclusive: Consul's network coordinates are disabled, or the name does not work in a URL.
        if resource == "node" and await self._is_hidden_node(name):
            return False
        return await self.agent_allows(resource, name) is not False

    async def _is_hidden_node(self, name: str) -> bool:
        """A transaction that reads a node fails if there is none, and has no result if the token may not see it."""
        read = [{"Node": {"Verb": "get", "Node": {"Node": name}}}]
        response = await self._http.request("PUT", "/v1/txn", json=read, accept=(403, 409))
        return response.status == 200 and not response.decode(_Transaction).results

    async def is_authenticated(self) -> bool:
        """Whether the requests carry a token, which may be the agent's default."""
        token = await self._get("token/self")
        return token is not None and token.accessor_id != _ANONYMOUS

    async def has_deny_rule(self) -> bool | None:
        """Whether a policy of the token denies anything, or None if it may not read its policies."""
        token = await self._get("token/self")
        if token is None:
            return None
        policies = list(token.policies or ())
        for link in token.roles or ():
            role = await self._get(f"role/{escape_path(link.id)}")
            if role is None:
                return None
            policies += role.policies or ()
        rules = token.rules  # only a legacy token has its own
        for link in policies:
            policy = await self._get(f"policy/{escape_path(link.id)}")
            if policy is None:
                return None
            rules += policy.rules
        return _DENY_RULE.search(rules) is not None

    async def _get(self, path: str) -> _AclObject | None:
        response = await self._http.request("GET", f"/v1/acl/{path}", accept=_NO_SUCH_API)
        return None if response.status in _NO_SUCH_API else response.decode(_AclObject)
