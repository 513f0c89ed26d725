"""Compares each definition with the applied state, and computes the step that makes the object match."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from msgspec.structs import asdict, replace

from artemis.access.issuers import DeleteIssuer
from artemis.access.tokens import DeleteToken
from artemis.api.common.apply.definitions import (
    Definition,
    FailoverPolicy,
    Issuer,
    Key,
    PermanentInstance,
    Primary,
    Rule,
    Secret,
    Team,
    Token,
)
from artemis.api.common.apply.messages import FieldChange
from artemis.api.common.apply.references import HIDDEN
from artemis.api.common.errors import PermissionDenied, Rejected
from artemis.api.common.text import shown
from artemis.api.service.access.admin.issuers import IssuerService
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.apply.access import AccessPlanner
from artemis.api.service.apply.describing import (
    Comparison,
    describe_entry,
    describe_instance,
    describe_key,
    describe_policy,
    describe_rule,
    describe_team,
    difference,
    foreign_protocol,
)
from artemis.api.service.apply.masking import masked, masked_stored, not_compared
from artemis.api.service.apply.rule_weights import new_split, wanted_weights, without_rolled_back
from artemis.api.service.apply.variables import (
    FilledChecks,
    kept_secret,
    missing_secret,
    stored_secrets,
    unset_variables,
)
from artemis.api.service.clock import WallClock
from artemis.api.service.keys.service import KeyService
from artemis.api.service.regions.failover import FailoverService
from artemis.api.service.registration.input_warnings import value_warnings
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.reports.hiding_nodes import HidingNodes
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.teams.service import TeamService
from artemis.api.service.traffic.edit_limits import bounded_edits, check_cost
from artemis.api.service.traffic.rule_memory import memory_edits
from artemis.api.service.traffic.rule_plans import Planner, planner_for
from artemis.api.service.traffic.rule_weights import Split, nonzero
from artemis.api.service.traffic.rules import RuleService, refuse_unknown_group
from artemis.api.service.validation import Extras, InstanceSpec, ItemFailure, WritePolicy, WriteValidator
from artemis.apply.ownership import ACCESS_KINDS, ObjectRef
from artemis.catalog.alarms import node_name_of
from artemis.catalog.commands import Unregister
from artemis.checks.commands import RegisterChecked
from artemis.checks.definitions import address_fields
from artemis.common.overrides import with_advice
from artemis.coordination.commands import SetElection
from artemis.coordination.model import primary_lock
from artemis.errors import InvalidInput
from artemis.keys.model import DeleteKey, PutKey, WriteKeys
from artemis.model import Instance, InstanceKey, canonical
from artemis.part import Command
from artemis.regions.commands import ALL_SERVICES, SetFailover
from artemis.registry import Registry
from artemis.teams.part import EditTeams
from artemis.traffic.edits import DeleteRule, Manage
from artemis.traffic.model import Author, GroupKey, RouteRule
from artemis.traffic.routing import ScopedName
from artemis.traffic.weights import group_name

_POLICY = WritePolicy()


class Services(NamedTuple):
    """The services whose rules an apply follows, so that it accepts exactly what their own routes accept."""

    authorizer: Authorizer
    validator: WriteValidator
    registration: RegistrationService
    rules: RuleService
    failover: FailoverService
    keys: KeyService
    hiding_nodes: HidingNodes
    teams: TeamService
    issuers: IssuerService
    clock: WallClock


class ObjectPlanner:
    """Plans the objects of one apply. The methods raise ``ArtemisError`` for an object that cannot be applied."""

    def __init__(
        self,
        services: Services,
        registry: Registry,
        principal: Principal | None,
        by: Author,
        access: AccessPlanner | None,
        *,
        force: bool,
    ) -> None:
        """``access`` is None unless the caller is an admin. ``force`` accepts unknown groups in rules."""
        self._force = force
        self.access = access
        self.was_denied_admin = False
        """Whether the caller was refused something that requires the admin permission."""
        self._silent_authorizer = services.authorizer.without_log()
        self._is_admin = access is not None
        self._teams = services.teams.visibility(principal)
        self._services = services
        self._registry = registry
        self._principal = principal
        self._by = by
        self._home_region = services.registration.region_id
        self._planned: dict[str, dict[InstanceKey, Instance]] = {}
        """The instances that this apply defines, by canonical service id."""
        self._group_sizes: dict[str, Counter[GroupKey]] = {}

    def locate(self, definition: Definition) -> ObjectRef:
        """The identity of a definition.

        An instance without a region refers to the existing instance with its ids, or else gets this cluster's region.
        """
        ref = definition.ref()
        if isinstance(definition, PermanentInstance) and definition.region_id is None:
            key, record = self._services.registration.locate(ref.service_id, ref.name)
            if record is not None or self._registry.find(ref.instance_key) is None:
                return replace(ref, region_id=key.region_id)
        return ref

    def denial(self, ref: ObjectRef, *, is_logged: bool = True) -> PermissionDenied | None:
        """Why the caller may not change this object, or None if it may."""
        authorizer = self._services.authorizer if is_logged else self._silent_authorizer
        principal, text = self._principal, None
        try:
            if ref.kind == "key":
                text = authorizer.prefix_denial(principal, "write-keys", ref.name)
            elif ref.kind in ("team", *ACCESS_KINDS):
                if not self._is_admin:
                    self.was_denied_admin |= is_logged
                    text = f"changing the {ref.kind} {shown(ref.name)} requires the admin permission"
            elif denial := authorizer.permission_denial(principal, "operate", "apply anything but keys", None):
                text = denial
            elif ref.kind == "failover" and ref.service_id == ALL_SERVICES:
                authorizer.require_all_services(principal, "set the failover policy *")
            else:
                authorizer.require_service(principal, ref.service_id)
        except PermissionDenied as exc:
            return exc
        return None if text is None else PermissionDenied(text)

    def may_read(self, ref: ObjectRef) -> bool:
        """Whether the caller may learn the definition of this object, or that there is none."""
        if ref.kind != "team":
            return self.is_visible(ref)
        team = self._registry.teams.by_name.get(ref.name)
        if team is None:
            return self._reads_all_services()
        return self.is_visible(ref) and self._teams.of(team) == team

    def read_denial(self, ref: ObjectRef) -> PermissionDenied | None:
        """Why the caller may not read a key or an object of a service, or None. The denial is logged."""
        authorizer, principal = self._services.authorizer, self._principal
        if ref.kind == "key":
            text = authorizer.prefix_denial(principal, "read-keys", ref.name)
            return None if text is None else PermissionDenied(text)
        if text := authorizer.permission_denial(principal, "read", "plan anything but keys", None):
            return PermissionDenied(text)
        try:
            authorizer.require_read(principal, ref.service_id)
        except PermissionDenied as exc:
            return exc
        return None

    def may_read_all_teams(self) -> bool:
        keys = self._services.authorizer.visible_prefixes(self._principal, "read-keys")
        return self._reads_all_services() and "" in keys

    def _reads_all_services(self) -> bool:
        authorizer = self._services.authorizer
        return authorizer.may_read_services(self._principal) and authorizer.read_scope(self._principal) is None

    def is_visible(self, ref: ObjectRef) -> bool:
        """Whether the caller may learn that this object exists."""
        authorizer = self._services.authorizer
        if ref.kind == "key":
            return ref.name.startswith(authorizer.visible_prefixes(self._principal, "read-keys"))
        if ref.kind in ACCESS_KINDS:
            return self._is_admin
        if not authorizer.may_read_services(self._principal):
            return False
        if ref.kind == "team":
            team = self._registry.teams.by_name.get(ref.name)
            return team is not None and self._teams.of(team) is not None
        return may_read(authorizer.read_scope(self._principal), ref.service_id)

    def is_only_verified(self, definition: Definition, ref: ObjectRef) -> bool:
        """Whether this is an unchanged team that the caller may read completely, but not change.

        A pipeline without the admin permission can then apply files that also define teams.
        """
        if not isinstance(definition, Team) or self._is_admin or not self.is_visible(ref):
            return False
        stored = self._registry.teams.by_name[ref.name]
        return definition.to_team() == stored == self._teams.of(stored)

    async def compare(self, definition: Definition, ref: ObjectRef) -> Comparison:
        """Compare an object with its definition. Instances must come before rules, which depend on their zones.

        If the caller may only read the object, the result reveals no more than that, and must not be committed.
        """
        match definition:
            case PermanentInstance():
                return self._instance(definition, ref)
            case Rule():
                return await self._rule(definition, ref)
            case Primary():
                return self._primary(ref)
            case FailoverPolicy():
                return self._failover(definition, ref)
            case Key():
                return self._key(definition, ref)
            case Team():
                return self._team(definition)
            case Issuer():
                assert self.access is not None
                return await self.access.issuer(definition)
            case Token():
                assert self.access is not None
                return self.access.token(definition)

    async def removal(self, ref: ObjectRef) -> Command:
        """The step that deletes an object."""
        match ref.kind:
            case "instance":
                return Unregister((ref.instance_key,))
            case "rule":
                planner = await self._rule_planner(ref, None)
                edits = planner.keeping_out([DeleteRule(ref.service_id, ref.name)], Split({}, by_name=False))
                return Manage(tuple(edits), self._by)
            case "primary":
                return SetElection(ref.service_id, enabled=False)
            case "failover":
                return SetFailover(ref.service_id, (), None, self._by)
            case "key":
                return WriteKeys((DeleteKey(ref.name),))
            case "team":
                return EditTeams(deletions=(ref.name,))
            case "issuer":
                return DeleteIssuer(ref.name)
            case "token":
                return DeleteToken(ref.name)

    def _is_only_reader(self, ref: ObjectRef) -> bool:
        return self.denial(ref, is_logged=False) is not None

    def _instance(self, definition: PermanentInstance, ref: ObjectRef) -> Comparison:
        registry, validator = self._registry, self._services.validator
        record = registry.find(ref.instance_key)
        stored = None if record is None else registry.primaries.as_registered(record)
        stored_checks = registry.checks.definitions_of(record)
        instance = definition.to_instance()
        if definition.region_id is None:
            instance = instance.replace(region_id=self._home_region if stored is None else stored.region_id)
        validator.require_size(sum(len(name) + len(value) for name, value in definition.metadata.items()))

        # Reuse stored secrets only if the address is unchanged. Otherwise an apply could redirect them to any host.
        same_address = stored is not None and _address_of(stored) == _address_of(instance)
        secrets = stored_secrets(ref, registry)
        wanted_checks, is_reader = definition.checks, self._is_only_reader(ref)
        if is_reader:
            wanted_checks, stored_checks = list(map(masked, wanted_checks)), tuple(map(masked_stored, stored_checks))
        filled = FilledChecks(wanted_checks, stored_checks if same_address else (), secrets, allow_missing=is_reader)
        checks = [check.to_spec() for check in filled.checks]
        warnings = filled.warnings
        if is_reader and stored_checks:
            warnings += not_compared(filled.checks)

        principal = None if is_reader else self._principal
        spec = InstanceSpec(**asdict(instance), permanent=True, checks=checks)
        checked = validator.check(spec, _POLICY, principal) or validator.checked_registration(
            spec, _POLICY, principal, Extras()
        )
        if isinstance(checked, ItemFailure):
            raise _error_of(checked)
        self._planned.setdefault(ref.service_id, {})[ref.instance_key] = instance
        warnings += [warning.text for warning in value_warnings(instance)]
        if not is_reader or self._reads_all_services():  # the node may have only services that the caller cannot read
            hidden = self._services.hiding_nodes.warnings([(node_name_of(instance), instance.service_id)])
            warnings += [warning.text for warning in hidden]

        old = None if stored is None else describe_instance(stored, stored_checks, self._home_region)
        new = describe_instance(instance, checked.checks, self._home_region)
        for position, check in filled.unfilled.items():
            new.checks.insert(position, check)
        fields = difference(old, new, secrets.covers, lambda field: field in unset_variables(definition))
        if record is not None and not record.permanent:
            fields.append(FieldChange("permanent", "false", "true"))
            warnings.append("it has a lease now; if its application registers again, that replaces the definition")
        if record is not None and not fields:
            return Comparison(warnings=warnings, credentials=filled.credentials)
        if record is not None and (protocol := foreign_protocol(record)):
            raise InvalidInput(
                "instance_id", f"it was registered through the API of {protocol}; deregister it there first"
            )
        return Comparison(RegisterChecked((checked,)), fields, warnings, filled.credentials)

    async def _rule(self, rule: Rule, ref: ObjectRef) -> Comparison:
        traffic = self._registry.traffic
        stored = traffic.routing.rules.get(ScopedName(ref.service_id, ref.name))
        stored = None if stored is None or stored.deleted else stored
        planner = await self._rule_planner(ref, stored)
        sizes = planner.registered
        rule, rolled_back = without_rolled_back(rule, planner.rollbacks.names)
        warnings = [
            f"group {shown(name)} was rolled back; it stays out with weight 0 until bring-back and another apply"
            for name in rolled_back
        ]
        if rolled_back and not any(group.weight for group in rule.groups):
            if stored is None:
                raise InvalidInput("groups", "every group with a weight was rolled back; bring one back first")
            return Comparison(warnings=warnings)
        split = new_split(rule, stored, planner)
        if split is None:
            return Comparison(warnings=warnings)
        if not self._force:
            try:
                await refuse_unknown_group(planner, wanted_weights(rule), split)
            except Rejected as exc:
                # Only ``artemis apply`` sends this request, and it prints each problem as it is.
                raise Rejected(with_advice(exc.message, exc.reason_code, "command")) from None
        if discarded := planner.discarded(split):
            warnings.append(f"this {discarded}")

        names = {key.name for key in sizes}
        for group in rule.groups:
            if group.weight and canonical(group.group_id) not in names:
                warnings.append(f"no instance is in group {shown(group.group_id)}")
        if not sizes and not split.by_name and any(group.zone_id is None for group in rule.groups):
            warnings.append("its zones are unknown until it has instances; apply it again then, or give zone_id")
        # An automated apply must not undo an operator's rollback, so it ends no pull-out.
        for key in nonzero(split.weights):
            if key in planner.rollbacks.zones_out:
                warnings.append(f"group {shown(key.name)} was rolled back; it stays out until bring-back")
        edits = await self._services.rules.weight_edits(rule.service_id, rule.name, split.weights, planned=sizes)
        step = Manage(bounded_edits(planner.keeping_out(edits, split)), self._by)
        check_cost(step, traffic)
        memories = await memory_edits(self._registry, step.edits, self._by, by_name=split.by_name)
        step = Manage((*step.edits, *memories), self._by)
        warnings = list(dict.fromkeys(warnings))  # a rolled-back group has added the same warning for each zone

        if stored is None:
            return Comparison(step, difference(None, rule), warnings)
        fields = difference(describe_rule(stored, is_by_name=planner.current.by_name), rule)
        if not fields:  # the shares are right, but the rule is inactive or lacks a zone
            fields = [FieldChange("applies to", "some zones", "all zones")]
        return Comparison(step, fields, warnings)

    async def _rule_planner(self, ref: ObjectRef, stored: RouteRule | None) -> Planner:
        planner = await planner_for(self._registry, ref.service_id, self._home_region, ref.name, stored)
        planner.registered = await self._count_groups(ref.service_id)
        return planner

    async def _count_groups(self, service_id: str) -> Counter[GroupKey]:
        """The number of instances in each group of a service, with those that this apply defines."""
        if service_id not in self._group_sizes:
            planned = self._planned.get(service_id, {})
            sizes = Counter(map(_group_of, planned.values()))
            view = self._registry.frozen_service(service_id)
            async for chunk in slices(() if view is None else view.all_records, MEDIUM_BATCH_SIZE):
                others = [each for each in chunk if each.source != "failover" and each.key not in planned]
                sizes.update(_group_of(record.instance) for record in others)
            self._group_sizes[service_id] = sizes
        return self._group_sizes[service_id]

    def _primary(self, ref: ObjectRef) -> Comparison:
        election = self._registry.primaries.elections.get(ref.service_id)
        if election is not None and election.kind == "cluster":
            return Comparison()
        self._services.validator.require_writable(ref.service_id)
        if primary_lock(ref.service_id) in self._registry.locks.by_name:
            raise InvalidInput(
                "service_id", f"the instances of {shown(ref.service_id)} elect their primary with a lock"
            )
        return Comparison(SetElection(ref.service_id, enabled=True))

    def _failover(self, definition: FailoverPolicy, ref: ObjectRef) -> Comparison:
        wanted = replace(definition, service_id=ref.service_id, regions=list(map(canonical, definition.regions)))
        self._services.failover.check_policy(ref.service_id, wanted.regions)
        stored = self._registry.failover.policies.get(ref.service_id)
        old = None if stored is None else describe_policy(stored)
        if old == wanted:
            return Comparison()
        min_up = None if wanted.always else wanted.min_up
        step = SetFailover(ref.service_id, tuple(wanted.regions), min_up, self._by)
        return Comparison(step, difference(old, wanted))

    def _team(self, definition: Team) -> Comparison:
        team = definition.to_team()
        stored = self._registry.teams.by_name.get(team.name)
        if stored == team:
            return Comparison()
        old = None if stored is None else describe_team(stored)
        return Comparison(EditTeams((team,)), difference(old, describe_team(team)))

    def _key(self, definition: Key, ref: ObjectRef) -> Comparison:
        entry, value, warnings = self._registry.keys.by_name.get(definition.key), definition.data(), list[str]()
        if entry is not None and entry.session_id is not None:
            raise InvalidInput("key", "belongs to a session, which would delete or release it")
        if value is None:
            assert isinstance(definition.value, Secret)
            if entry is not None:
                value = entry.value
                warnings.append(kept_secret(definition.value))
            elif self._is_only_reader(ref):  # a pull request that adds a secret is planned without it
                value = HIDDEN.encode()
            else:
                raise missing_secret("value", definition.value)
        # Rewrite a key that the bridge has mirrored from Consul even if its value matches. Otherwise the bridge would
        # delete it when the original is deleted.
        is_own = entry is not None and not self._registry.keys.is_copy(entry)
        if entry is not None and is_own and (entry.value, entry.flags) == (value, definition.flags):
            return Comparison(warnings=warnings)
        old = None if entry is None else describe_entry(entry)
        new = describe_key(definition.key, value, definition.flags)
        fields = difference(old, new, stored_secrets(ref, self._registry).covers)
        if entry is not None and not is_own:
            warnings.append("it is a copy that the bridge has made; from now on it no longer follows Consul")
        return Comparison(WriteKeys((PutKey(definition.key, value, definition.flags),)), fields, warnings)


def _error_of(failure: ItemFailure) -> InvalidInput | PermissionDenied | Rejected:
    if failure.invalid_field is not None:
        return InvalidInput(*failure.invalid_field)
    if failure.reason == "forbidden":
        return PermissionDenied(failure.message)
    return Rejected(failure.message)


def _group_of(instance: Instance) -> GroupKey:
    key = instance.key
    return GroupKey(key.service_id, key.region_id, canonical(instance.zone_id), group_name(instance))


def _address_of(instance: Instance) -> list[object]:
    return [value or None for value in address_fields(instance)]
