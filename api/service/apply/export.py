"""Lists the objects of the cluster as definitions for ``artemis apply``, in pages."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.apply.definitions import GROUPS_MAX, Definition, PermanentInstance, Primary, Secret, label_of
from artemis.api.common.apply.references import bearer_reference, key_reference, url_reference
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.apply.access import describe_issuer, describe_token
from artemis.api.service.apply.describing import (
    as_written,
    describe_entry,
    describe_instance,
    describe_policy,
    describe_rule,
    describe_team,
    foreign_protocol,
    key_without_secret,
    without_secrets,
)
from artemis.api.service.apply.variables import secret_capable_fields, stored_secrets
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, INSTANCE_BYTES, Slicer, slices
from artemis.api.service.teams.visibility import TeamVisibility
from artemis.apply.ownership import ACCESS_KINDS, Kind, ObjectRef
from artemis.keys.model import RECEIPTS
from artemis.model import canonical
from artemis.registry import Registry
from artemis.teams.model import Team
from artemis.traffic.model import RouteRule
from artemis.traffic.routes import WEIGHTED, is_active
from artemis.traffic.routing import Routing, ScopedName

PAGE_ROWS_MAX = 1_000
PAGE_BYTES_MAX = 1024 * 1024
_RECEIPTS_SKIPPED = f"the bridge's receipts below {RECEIPTS}"

Row = tuple[ObjectRef, Definition | str]
"""An object with its definition, or with the reason why it can have none."""


class HiddenValue(msgspec.Struct):
    """A value that the caller may read, but that the definition hides because it came from an environment variable."""

    reference: str
    """The generated variable name that replaces the value in the definition."""
    variable: str | None
    """The variable that the value came from. None if the object has changed or the check has moved since."""
    field: str
    value: str


class ExportPage(NamedTuple):
    definitions: list[object]
    """Plain values, as they are written in files."""
    skipped: list[str]
    """What is left out, such as each object that no definition can express."""
    unverified: list[str]
    """The objects that may contain a secret, because the apply that wrote them did not record its variables."""
    hidden: list[HiddenValue]
    last: ObjectRef | None
    """Where the next page continues. None on the last page."""


class DefinitionReads:
    """Exports stored objects as definitions. The caller has waited for the consistency that it needs."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer, home_region: str) -> None:
        self._node = node
        self._authorizer = authorizer
        self._home_region = home_region

    async def page(
        self, principal: Principal | None, kind: Kind, prefix: str, after: ObjectRef, *, is_admin: bool
    ) -> ExportPage:
        """The objects of one kind after ``after``, whose service id or name starts with ``prefix``.

        A token gets only the services to which it is limited, and the keys that it may read. Only an admin gets
        tokens and issuers.
        """
        registry = self._node.registry
        page, size, slicer = ExportPage([], [], [], [], None), 0, Slicer(HEAVY_BATCH_SIZE)
        if kind == "key":
            readable = self._authorizer.visible_prefixes(principal, "read-keys")
            if not after.name and not prefix.startswith(readable):
                page.skipped.append("any keys that this token may not read")
            rows = self._keys(registry, prefix, readable, after)
        elif kind in ACCESS_KINDS:
            names = list(registry.issuers.by_name) if kind == "issuer" else [token.id for token in registry.tokens]
            if not is_admin:
                return page._replace(skipped=[f"the {kind}s, which require the admin permission"] if names else [])
            rows = _access(registry, kind, sorted(n for n in names if n > after.name and n.startswith(prefix)))
        elif kind == "team":
            # A token that is limited to some services exports only those, and no team belongs to a service.
            teams = list(registry.teams.by_name.values()) if self._authorizer.scope_of(principal) is None else []
            rows = _teams(teams, canonical(prefix), TeamVisibility(self._authorizer, principal), after)
        else:
            rows = self._of_services(registry, kind, canonical(prefix), self._authorizer.scope_of(principal), after)
        read_scope = None if kind in ("key", "team") else self._authorizer.read_scope(principal)
        async with aclosing(rows):
            async for ref, found in rows:
                if not may_read(read_scope, ref.service_id):
                    await slicer.spend()
                    continue
                hidden: list[HiddenValue] = []
                if kind == "key" and ref.name.startswith(RECEIPTS):
                    if _RECEIPTS_SKIPPED not in page.skipped:
                        page.skipped.append(_RECEIPTS_SKIPPED)
                elif isinstance(found, str):
                    page.skipped.append(f"{label_of(ref)}: {found}")
                else:
                    page.definitions.append(as_written(found))
                    hidden = list(self._hidden_values(registry, ref, found))
                    page.hidden.extend(hidden)
                    has_plain_value = any(isinstance(value, str) for _, value in secret_capable_fields(found))
                    if has_plain_value and stored_secrets(ref, registry).is_unknown:
                        page.unverified.append(label_of(ref))
                row_bytes = len(msgspec.json.encode((ref, found, hidden)))
                size += row_bytes
                if len(page.definitions) + len(page.skipped) >= PAGE_ROWS_MAX or size >= PAGE_BYTES_MAX:
                    return page._replace(last=ref)
                await slicer.spend(1 + row_bytes // INSTANCE_BYTES)
        return page

    def _hidden_values(self, registry: Registry, ref: ObjectRef, definition: Definition) -> Iterator[HiddenValue]:
        """The stored values of a definition's secrets, except those that no API reveals, such as headers."""
        if ref.kind in ACCESS_KINDS or not any(
            isinstance(value, Secret) for _, value in secret_capable_fields(definition)
        ):
            return
        secrets = stored_secrets(ref, registry)
        variables = secrets.variables if secrets.is_current else {}
        if not isinstance(definition, PermanentInstance):
            key = describe_entry(registry.keys.by_name[ref.name])
            field = "value" if key.value_base64 is None else "value_base64"
            yield HiddenValue(key_reference(ref.name).env, variables.get("value"), field, getattr(key, field))
            return
        record = registry.find(ref.instance_key)
        assert record is not None
        instance = registry.primaries.as_registered(record)
        stored = describe_instance(instance, registry.checks.definitions_of(record), self._home_region)
        for position, check in enumerate(definition.checks):
            url = stored.checks[position].url
            if isinstance(check.url, Secret) and isinstance(url, str) and "?" not in url:
                # ``apply`` derives the generated name from the check's position. So a check that has moved keeps its
                # generated name, and is not given the original variable.
                has_same_position = check.url == url_reference(definition, position + 1)
                variable = variables.get(f"checks[{position}].url") if has_same_position else None
                yield HiddenValue(check.url.env, variable, "url", url)

    async def _keys(
        self, registry: Registry, prefix: str, readable: tuple[str, ...], after: ObjectRef
    ) -> AsyncGenerator[Row, None]:
        name, slicer = after.name, Slicer()
        while readable and (names := registry.keys.names.with_prefix(prefix, name, PAGE_ROWS_MAX)):
            for name in names:
                entry = registry.keys.by_name.get(name)
                if entry is None or registry.keys.is_deleted_with_session(entry) or not name.startswith(readable):
                    continue
                ref = ObjectRef("key", name=name)
                if entry.session_id is None:
                    yield ref, key_without_secret(entry, stored_secrets(ref, registry))
                else:
                    yield ref, "a Consul session holds it, so only artemis kv export has it"
            await slicer.spend(len(names))

    async def _of_services(
        self, registry: Registry, kind: Kind, prefix: str, scope: ServiceScope | None, after: ObjectRef
    ) -> AsyncGenerator[Row, None]:
        routing = registry.traffic.routing
        service_ids = _service_ids(registry, kind)
        slicer = Slicer()
        for service_id in sorted(filter(after.service_id.__le__, service_ids)):
            await slicer.spend()
            if not service_id.startswith(prefix) or (scope is not None and not scope.covers(service_id)):
                continue
            ref = ObjectRef(kind, service_id)
            if kind == "instance":
                for each in await self._permanent_instances(registry, service_id, after, slicer):
                    if (found := self._instance(registry, each)) is not None:
                        yield each, found
            elif kind == "rule":
                for row in _rule_rows(routing, service_id, after):
                    yield row
            elif ref > after and (definition := _primary_or_policy(registry, ref)) is not None:
                yield ref, definition

    async def _permanent_instances(
        self, registry: Registry, service_id: str, after: ObjectRef, slicer: Slicer
    ) -> list[ObjectRef]:
        view, refs = registry.frozen_service(service_id), list[ObjectRef]()
        async for chunk in slices(() if view is None else view.all_records):
            permanent = [record for record in chunk if record.source == "own" and record.permanent]
            refs += [
                ObjectRef("instance", service_id, each.instance_id, each.service_key.region_id) for each in permanent
            ]
            await slicer.spend(len(chunk))
        return sorted(ref for ref in refs if ref > after)

    def _instance(self, registry: Registry, ref: ObjectRef) -> Definition | str | None:
        record = registry.find(ref.instance_key)
        if record is None or not record.permanent:  # it has changed while the page was being made
            return None
        if protocol := foreign_protocol(record):
            return f"it was registered through the API of {protocol}"
        instance, checks = registry.primaries.as_registered(record), registry.checks.definitions_of(record)
        return without_secrets(describe_instance(instance, checks, self._home_region), stored_secrets(ref, registry))


async def _teams(
    teams: Sequence[Team], prefix: str, visibility: TeamVisibility, after: ObjectRef
) -> AsyncGenerator[Row, None]:
    async for some in slices(teams, HEAVY_BATCH_SIZE):
        for team in some:
            visible = visibility.of(team) if team.name > after.name and team.name.startswith(prefix) else None
            if visible is not None:
                found = describe_team(team) if visible == team else "it has names that this token may not read"
                yield ObjectRef("team", name=team.name), found


async def _access(registry: Registry, kind: Kind, names: Sequence[str]) -> AsyncGenerator[Row, None]:
    """Issuers or tokens. A secret becomes a reference to the variable from which it was applied."""
    for name in names:
        ref = ObjectRef(kind, name=name)
        references = {field: Secret(env=env) for field, env in stored_secrets(ref, registry).variables.items()}
        if kind == "issuer" and (issuer := registry.issuers.by_name.get(name)) is not None:
            has_bearer = issuer.source is not None and issuer.source.bearer is not None
            bearer = references.get("bearer", bearer_reference(name)) if has_bearer else None
            yield ref, replace(describe_issuer(issuer), bearer=bearer)
        elif kind == "token" and (token := registry.tokens.get(name)) is not None:
            if token.right == "export":
                yield ref, "it belongs to artemis region export"
                continue
            definition = replace(
                describe_token(token.extended()), secret=references.get("secret") if token.digest else None
            )
            # An earlier version may have accepted limits that are refused today.
            error = next(definition.errors(), None)
            yield ref, definition if error is None else error.message


def _service_ids(registry: Registry, kind: Kind) -> Sequence[str]:
    """The ids of the services that may have objects of this kind."""
    if kind == "instance":
        return registry.service_ids()
    if kind == "rule":
        return list(registry.traffic.routing.rules.services)
    if kind == "primary":
        return list(registry.primaries.elections)
    return list(registry.failover.policies)


def _primary_or_policy(registry: Registry, ref: ObjectRef) -> Definition | None:
    """The definition of a service's primary election or failover policy, depending on ``ref.kind``."""
    if ref.kind == "primary":
        election = registry.primaries.elections.get(ref.service_id)
        return Primary(service_id=ref.service_id) if election and election.kind == "cluster" else None
    policy = registry.failover.policies.get(ref.service_id)
    return describe_policy(policy) if policy else None


def _rule_rows(routing: Routing, service_id: str, after: ObjectRef) -> Iterator[Row]:
    """The route rules of a service that sort after ``after``, in order."""
    for ref in sorted(
        ObjectRef("rule", service_id, canonical(rule.name)) for rule in routing.rules.of_service(service_id)
    ):
        # Read each rule only now: while the caller has yielded, the groups of an earlier version may be forgotten.
        rule = routing.rules.get(ScopedName(service_id, ref.name))
        if ref > after and rule is not None and not rule.deleted:
            yield ref, _rule(rule, routing)


def _rule(rule: RouteRule, routing: Routing) -> Definition | str:
    """The definition of a rule, or the reason why no definition can express it.

    For example, only the management API of the Java server can set static members or another strategy.
    """
    groups = [routing.groups[link.group] for link in rule.links]
    if not is_active(rule.status) or any(group.deleted or not is_active(group.status) for group in groups):
        return "it is inactive, or one of its groups is"
    if rule.strategy != WEIGHTED or any(group.members for group in groups):
        return "it has another strategy, or groups with static members"
    definition = describe_rule(rule, is_by_name=routing.is_by_name(rule))
    if not any(group.weight for group in definition.groups) or len(definition.groups) > GROUPS_MAX:
        return f"it has no weights, or more than {GROUPS_MAX} groups"
    return definition
