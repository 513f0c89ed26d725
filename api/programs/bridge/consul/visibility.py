"""Tells what Consul hides from the bridge's token, so that a hidden instance is not taken for one that has left."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Literal

from artemis.api.programs.bridge.adapter import Key
from artemis.api.programs.bridge.consul.catalog import Catalog, for_each, is_filtered
from artemis.api.programs.bridge.consul.permissions import UNUSED_NAME, Permissions
from artemis.api.programs.bridge.http import Response
from artemis.api.programs.bridge.settings import Settings
from artemis.model import Instance

PROBES_PER_POLL = 100
"""For how many missing instances one poll asks for the token's permissions."""
REPORTS_FILTERING_SINCE = (1, 11)

_Subject = tuple[Literal["service", "node"], str]


class Visibility:
    """Tracks what ACLs hide from the token. Refresh the catalog first. The methods raise ``SourceError``."""

    def __init__(self, permissions: Permissions, catalog: Catalog, settings: Settings) -> None:
        self._permissions = permissions
        self._catalog = catalog
        self._settings = settings
        self._missing: dict[Key, Instance] = {}
        """The copies in Artemis whose originals are not listed, in the order in which they are probed."""
        self.denied: dict[Key, _Subject] = {}
        """The missing instances that the token may not read, each with the service or node that it is denied."""

    @property
    def has_lost_servers(self) -> bool:
        """Whether Consul has stopped listing its servers. This shows lost permissions even while agents cache ACLs."""
        return bool(self._catalog.known_servers) and not self._catalog.servers

    async def missing_permissions(self) -> list[str]:
        """Describe the read permissions that the token lacks for the selected services, nodes and Consul's servers."""
        if not await self._permissions.has_acls(cached=True):
            return []
        found = []
        for pattern in self._settings.services or ["*"]:
            start, *wildcards = re.split(r"[*?[]", pattern)
            name = start + UNUSED_NAME if wildcards else start
            if await self._permissions.agent_allows("service", name) is False:
                found.append(f"the token may not read all services {pattern!r} in Consul; it needs service_prefix")
        if await self._permissions.agent_allows("node", UNUSED_NAME) is False:
            found.append('the token may not read all nodes in Consul; it needs node_prefix ""')
        if self.has_lost_servers:
            found.append("the token may no longer read Consul's own servers")
        return found

    def hidden_results(self) -> list[str]:
        """Describe what is known to be hidden, with one example of each kind."""
        catalog = self._catalog
        found = []
        if catalog.is_filtered and not self._settings.services:
            found.append("Consul hides services that the token may not read")
        partial = [name for name, each in catalog.services.items() if each.is_filtered and self._settings.selects(name)]
        if partial:
            found.append(f"Consul hides instances of {min(partial)[:200]!r} on nodes that the token may not read")
        if self.denied:
            resource, name = min(self.denied.values())
            found.append(f"the token may not read the {resource} {name[:200]!r} in Consul, so its copies stay")
        return found

    def next_to_probe(self, missing: Mapping[Key, Instance]) -> list[Key]:
        """Take note of all missing instances, and choose the new ones and those that have waited longest."""
        new = [key for key in missing if key not in self._missing]
        queue = new + [key for key in self._missing if key in missing]
        chosen = queue[:PROBES_PER_POLL]
        self._missing = {key: missing[key] for key in queue[PROBES_PER_POLL:] + chosen}
        self.denied = {key: each for key, each in self.denied.items() if key in missing}
        return chosen

    async def readable(self, keys: list[Key]) -> list[Key]:
        """Return the missing instances whose service and node the token may read now."""
        subjects: dict[Key, list[_Subject]] = {}
        for key in keys:
            copy = self._missing[key]
            subjects[key] = [("service", copy.service_id), ("node", copy.machine_name or UNUSED_NAME)]
        refused: set[_Subject] = set()

        async def probe(subject: _Subject) -> None:
            if not await self._permissions.may_read(*subject):
                refused.add(subject)

        await for_each({subject for each in subjects.values() for subject in each}, probe)
        for key in keys:
            self.denied.pop(key, None)
            if denied := refused.intersection(subjects[key]):
                self.denied[key] = max(denied)
        return [key for key in keys if key not in self.denied]

    async def doubts(self, sessions: Response) -> list[str]:
        """Why ``--check`` cannot rule out that Consul has more services, keys or sessions than it lists."""
        permissions = self._permissions
        catalog = self._catalog
        if not catalog.servers:
            return ["Consul hides its own servers, so it may hide other services too; check --old-token-file"]
        if not await permissions.has_acls():
            return []
        found = []
        if self._settings.services and (catalog.is_filtered or any(s.is_filtered for s in catalog.services.values())):
            found.append("Consul hides services or nodes that the token may not read")
        may_hide_sessions = sessions.status == 403 or is_filtered(sessions)
        if not await self._reports_filtering():
            may_hide_sessions |= await permissions.agent_allows("session", UNUSED_NAME) is False
            found += await self._doubts_about_rules()
        if may_hide_sessions:
            found.append('the token may not read all sessions, which may hold locks; it needs session_prefix ""')
        return found

    async def _reports_filtering(self) -> bool:
        for server in self._catalog.servers:
            if tuple(map(int, re.findall(r"[0-9]{1,9}", server.version)[:2])) < REPORTS_FILTERING_SINCE:
                return False
        return await self._permissions.is_authenticated()

    async def _doubts_about_rules(self) -> list[str]:
        """Return the ``doubts`` from the token's ACL rules. Probes cannot find a rule that denies an unknown name."""
        has_deny_rule = await self._permissions.has_deny_rule()
        cause = "Consul reports hidden results only since 1.11, and only to a token"
        if has_deny_rule is None:
            return [f'{cause}; check with a token that has acl = "read", so that its rules can be inspected']
        if has_deny_rule:
            return [f"{cause}; check with a token that has no deny rule"]
        if not await self._permissions.may_read("service", UNUSED_NAME):
            return [f'{cause}; check with a token that has service_prefix ""']
        return []
