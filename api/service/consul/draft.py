"""Turns changes of Consul's services and nodes into the steps of one transaction.

A *pull-out* is a named drain that hides an instance from lookups. A token that is limited to some services has a
*scope*. A node check is *unowned* if it dates from log format 6, which did not store its writer's scope.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import asdict, replace

from artemis.api.common.errors import PermissionDenied, PreconditionFailed, StateConflict
from artemis.api.common.foreign.consul import CheckRequest, instance_of
from artemis.api.common.text import shown
from artemis.api.config.settings import HttpSettings
from artemis.api.service.access.auth import RESOURCE_CHARACTERS_MAX
from artemis.api.service.consul.nodes import member_entry, member_node
from artemis.api.service.consul.reading import Entry, Reading, instances_on
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.consul.unowned import is_unowned, split_edit
from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.validation import Extras, InstanceRef, InstanceSpec, ItemFailure, WritePolicy
from artemis.catalog.alarms import END_OF_ID, Scope, covers
from artemis.catalog.commands import Unregister
from artemis.catalog.machines import canonical_address
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, SetChecks, TtlResult
from artemis.checks.definitions import CheckDefinition, address_fields
from artemis.consul.migration import NODE_MAINTENANCE, NODES_SERVICE
from artemis.consul.model import EditNode, HostIs, NodeEntry, NodeIs, RenewService
from artemis.consul.registrations import CatalogNode, Registration, Status, decode
from artemis.consul.sweep import SERVICE_MAINTENANCE, instance_target
from artemis.deduplication import RequestId
from artemis.model import Instance, InstanceKey, Record, canonical
from artemis.outages.losses import ServiceLoss
from artemis.part import Command
from artemis.traffic.edits import Begin, End, Manage
from artemis.transactions import Transaction

POLICY = WritePolicy(placement="zone-if-given", clamp_ttl=True, unchecked_permanent="register")
"""Consul clients send no region. They routinely register services without a check, so that needs only ``register``."""

EDITS_PER_STEP = 250
"""Most pull-outs that one step of a transaction begins or ends."""

AUDITED_INSTANCES_MAX = 100
"""The audit line of one request names this many instances of the nodes that it removes. It counts all of them."""


class Write(NamedTuple):
    """One request that writes."""

    call: CallContext
    key: RequestId | None = None
    expected_revision: int | None = None
    """``If-Match``: the ``ModifyIndex`` of the service that the request names, or else of its node. 0: it is new."""


class PlannedCheck(NamedTuple):
    """A check of a service that members run, as it is going to be stored."""

    definition: CheckDefinition
    status: Status
    is_new: bool
    """Whether the check starts from its initial status, rather than keeping the verdict of an existing check."""


class Draft(Reading):
    """One attempt at a write: what it has read, and its steps. The methods raise ``ArtemisError``."""

    def __init__(
        self, node: ReplicatedRegistry, services: SharedServices, settings: HttpSettings, write: Write
    ) -> None:
        super().__init__(node, services.authorizer.read_scope(write.call.principal))
        self._services = services
        self._settings = settings
        self._expected_revision = write.expected_revision
        # Copy the call, because its ``describe`` will refer to this draft. The reference cycle would keep the request's
        # data in memory.
        self.call = replace(write.call, describe=dict)
        self.steps: list[Command] = []
        self.is_renewal = False
        self._new_keys: set[InstanceKey] = set()
        self._instances: dict[str, None] = {}
        self._node_name: str | None = None
        self._removed_nodes: dict[str, int] = {}

    def transaction(self) -> Transaction:
        return Transaction(
            tuple(self.conditions), tuple(self.steps), optimistic=True, enforce_quota=not self.is_renewal
        )

    def audit_details(self) -> dict[str, object]:
        return {
            "instances": list(self._instances),
            "consul_node": self._node_name,
            "removed_nodes": self._removed_nodes or None,
        }

    def audit_node_removal(self, name: str, records: Sequence[Record]) -> None:
        """Add a removed node and its instances to the audit line."""
        room = max(AUDITED_INSTANCES_MAX - sum(self._removed_nodes.values()), 0)
        for record in records[:room]:
            self._note(record.key)
        self._node_name = name[:RESOURCE_CHARACTERS_MAX]
        self._removed_nodes[self._node_name] = len(records)

    # The subject of the request

    def about(self, record: Record | None) -> None:
        """Record the request's target instance for the audit log, and test ``If-Match`` against its revision."""
        if record is not None:
            self._note(record.key)
        self._expect("service", 0 if record is None else record.revision)

    def about_node(self, name: str) -> None:
        """Name the node that the request is about, and test ``If-Match`` against it."""
        self._node_name = name
        revision = self.node(name).revision
        self._expect("node", revision)
        if self._expected_revision is not None:
            self.conditions[NodeIs(name, revision)] = None

    def _expect(self, subject: str, revision: int) -> None:
        if self._expected_revision not in (None, revision):
            found = f"has revision {revision}" if revision else "does not exist"
            raise PreconditionFailed(f"condition failed: the {subject} {found}")

    def _note(self, key: InstanceKey) -> None:
        self._instances[f"{key.region_id}/{key.service_id}/{key.instance_id}"] = None

    # Permissions

    @property
    def scope(self) -> Scope:
        """The services that the caller's writes to a node apply to."""
        limit = self._services.authorizer.scope_of(self.call.principal)
        if limit is None:
            return ()
        return (*limit.prefixes, *(service_id + END_OF_ID for service_id in limit.exact))

    def member(self, name: str) -> CatalogNode | None:
        """The node of the member with this name. The catalog lists it even without a registration."""
        for member in self._node.registry.members.values():
            if canonical(member.node_id) == canonical(name):
                return member_entry(self.node(name), member_node(member)).listed
        return None

    async def covers_node(self, name: str) -> bool:
        """Whether the caller's scope covers every instance on a node. No scoped token covers a member."""
        scope = self.scope
        if not scope:
            return True
        if self.member(name) is not None:
            return False
        records = await instances_on(self._node.registry, name)
        return all(covers(scope, service_id) for service_id in {record.service_id for record in records})

    def authorize(self, service_id: str) -> None:
        """Raise ``PermissionDenied`` unless the caller may write this service."""
        if denial := self._services.authorizer.service_denial(self.call.principal, service_id):
            raise PermissionDenied(denial)

    def authorize_maintenance(self, service_id: str | None) -> None:
        """Raise ``PermissionDenied`` unless the caller may switch maintenance mode of a service, or else of a node."""
        authorizer = self._services.authorizer
        if service_id is None:
            authorizer.require_all_services(self.call.principal, "change the maintenance mode of a node")
        else:
            authorizer.require_service(self.call.principal, service_id)

    # Services

    def put(self, former: Entry | None, registration: Registration, requests: Sequence[CheckRequest] = ()) -> None:
        """Store a service in place of ``former``. A check that exists keeps its status, whatever else changes.

        ``requests`` define the checks that members run and that are new or changed.
        """
        assert registration.service is not None
        name = registration.service.name
        self.authorize(name)
        # The name is part of the key. Under another name, the service is a new instance, and the former one goes.
        is_renamed = former is not None and former.record.service_id != canonical(name)
        if former is not None and not is_renamed:
            key = former.record.key
            stored = former.record.instance
            instance = instance_of(registration, stored.instance_id, stored.region_id)
            same_target = not former.is_leased and address_fields(stored) == address_fields(instance)
        else:
            key, instance = self._choose_key(registration, registration.service.id, name)
            self._new_keys.add(key)
            same_target = False
            self._services.validator.require_writable(key.service_id, key.instance_id)
            # If a failing check removed an earlier instance with this key, its pull-outs remain. Reset them.
            self.set_pull_out(key, SERVICE_MAINTENANCE, registration.maintenance)
            self.set_pull_out(key, NODE_MAINTENANCE, None)
        self._note(key)

        checks = self._plan_checks(former, registration, requests, same_target=same_target)
        item = self._validated(instance, registration, [each.definition for each in checks])
        if self._register(item, None if former is None else former.record):
            self._begin_warnings(key, checks)
        if former is not None and is_renamed:
            self.remove(former.record)

    def edit(self, entry: Entry, registration: Registration, request: CheckRequest | None = None) -> None:
        """Change the checks or the maintenance mode of a service in place. Its lease epoch and other checks stay."""
        record = entry.record
        registry = self._node.registry
        self.authorize(record.service_id)
        self._services.validator.require_writable(record.service_id, record.instance_id)
        stored = registry.checks.definitions_of(record)
        removed = {canonical(each.id) for each in entry.registration.checks}
        removed -= {canonical(each.id) for each in registration.checks}
        definitions = tuple([each for each in stored if canonical(each.name) not in removed])
        planned: list[PlannedCheck] = []
        if request is not None:
            former = entry.definitions.get(canonical(request.check.id))
            named = replace(request.definition, name=(former or request.definition).name)
            planned = [_plan_check(entry, named, request.status, same_target=True)]
            new = planned[0].definition
            edited = [*definitions, new]
            if former is not None:
                edited = [new if each is former else each for each in stored]
            definitions = self._services.validator.checks.validated(edited, record.instance, clamp_ttl=True)
        foreign = registration.encode()
        if request is not None and definitions == stored and record.failing:
            # An identical check is added to a failing service. Register the service again, because ``SetChecks`` would
            # not restart the check's ``remove_after_ms`` timer.
            instance = registry.primaries.as_registered(record)
            item = CheckedRegistration(instance, record.ttl_ms, definitions, foreign, keep_listed=False)
            self._register(item, record)
        else:
            self.steps.append(SetChecks(record.key, record.revision, definitions, foreign, keep_listed=False))
        self._begin_warnings(record.key, planned)

    def remove(self, record: Record) -> None:
        """Unregister an instance that has been read. Its maintenance mode ends with it; other pull-outs do not."""
        key = record.key
        self._note(key)
        if failure := self._removal_failure(key):
            raise failure.error()
        self.steps.append(Unregister((key,)))
        for operation in (SERVICE_MAINTENANCE, NODE_MAINTENANCE):
            self.set_pull_out(key, operation, None)

    def _removal_failure(self, key: InstanceKey) -> ItemFailure | None:
        return self._services.validator.check(InstanceRef(**asdict(key)), POLICY, self.call.principal)

    def losses(self, service_id: str, host: str | None) -> list[ServiceLoss]:
        """The lost instances with this Consul id that the caller may unregister. ``host`` None: on any host.

        A lost instance was the last one of its service, and was removed without being deregistered.
        """
        return [
            loss
            for loss in self._node.registry.losses.with_consul_id(service_id)
            if (host is None or canonical_address(host) in map(canonical_address, loss.hosts))
            and self._removal_failure(loss.key) is None
        ]

    def dismiss_losses(self, service_id: str, node: str) -> None:
        """Unregister lost instances (see ``losses``), so that their services are no longer reported as lost."""
        for loss in self.losses(service_id, node):
            if self.record(loss.key) is None:
                self._note(loss.key)
                self.steps.append(Unregister((loss.key,)))

    def _register(self, item: CheckedRegistration, stored: Record | None) -> bool:
        """Add the step that stores ``item``. Returns False if that only renews ``stored``, which it would not change.

        Many clients repeat their registration periodically, and each new revision would wake every watcher.
        """
        if stored is not None and self._is_repeat(item, stored):
            self.steps.append(RenewService(stored.key))
            return False
        self.steps.append(RegisterChecked((item,)))
        return True

    def _is_repeat(self, item: CheckedRegistration, stored: Record) -> bool:
        registry = self._node.registry
        # The pending removal of a node would take the instance with it, unless that gets a new lease id.
        if registry.consul_nodes.sweep.will_remove(stored):
            return False
        # Decoded, because the order of the entries in ``Meta`` has no meaning.
        if not stored.permanent or decode(item.foreign) != decode(stored.foreign):
            return False
        # ``initial`` only carries the present status over.
        checks = [replace(each, initial="passing") for each in item.checks]
        stored_checks = [replace(each, initial="passing") for each in registry.checks.definitions_of(stored)]
        return checks == stored_checks and item.instance == registry.primaries.as_registered(stored)

    def _choose_key(self, registration: Registration, plain: str, name: str) -> tuple[InstanceKey, Instance]:
        """Choose the key of a new service, and return it with the instance.

        The instance id is the Consul id. If another node uses that for the same service, it is ``ID@NODE``.
        """
        if (copy := self._copy_of(registration)) is not None:
            return copy.key, instance_of(registration, copy.instance.instance_id, copy.instance.region_id)

        locate = self._services.registration.locate
        scoped = f"{plain}@{registration.node.name}"
        # If ``ID@NODE`` is pulled out, keep that id even if the plain id is free, so that the pull-out still applies.
        # The same holds for the other names that declarations have given to the node of this host.
        declared = self._node.registry.consul_nodes.hosts.ever_declared(registration.agent or "")
        former_ids = [f"{plain}@{node}" for node in (*declared, registration.agent)] if declared else []
        if self.has_pull_out(locate(name, scoped)[0]):
            candidates = [scoped]
        else:
            candidates = [*(each for each in former_ids if self.has_pull_out(locate(name, each)[0])), plain, scoped]
        for instance_id in candidates:
            key, holder = locate(name, instance_id)
            instance = instance_of(registration, instance_id, self._settings.region_id)
            # Skip a key that this transaction has already given to a service on another node.
            if key in self._new_keys:
                continue
            if holder is None:
                self.record(key)
                return key, instance
            if decode(holder.foreign) is None and holder.instance.ip == instance.ip:
                # Same id and IP address: the application has switched to the Consul API, so replace its instance.
                self.record(key)
                return key, instance.replace(region_id=holder.instance.region_id)
        raise StateConflict(f"ID: {shown(scoped)} is taken by another instance of {shown(name)}; choose another ID")

    def _copy_of(self, registration: Registration) -> Record | None:
        """The instance that a bridge has mirrored from Consul for this service, if any.

        When the application moves to this cluster, its registration replaces that instance and takes its id.
        """
        node = registration.node
        service = registration.service
        assert service is not None
        address = service.address or node.address
        for instance_id in (service.id, *(f"{service.id}@{host}" for host in (address, node.address, node.name))):
            key, holder = self._services.registration.locate(service.name, instance_id)
            entry = None if holder is None or holder.permanent or key in self._new_keys else self.entry(holder)
            if entry is None or not entry.is_copy:
                continue
            if entry.record.instance.ip == address or entry.registration.node.name == node.name:
                return self.record(key)
        return None

    def _validated(
        self, instance: Instance, registration: Registration, definitions: Sequence[CheckDefinition]
    ) -> CheckedRegistration:
        validator = self._services.validator
        principal = self.call.principal
        spec = InstanceSpec(**asdict(instance), permanent=True)
        if failure := validator.check(spec, POLICY, principal):
            raise failure.error()
        extras = Extras(checks=definitions, foreign=registration.encode(), keep_listed=False)
        item = validator.checked_registration(spec, POLICY, principal, extras)
        if isinstance(item, ItemFailure):
            raise item.error()
        return item

    def _plan_checks(
        self, former: Entry | None, registration: Registration, requests: Sequence[CheckRequest], *, same_target: bool
    ) -> list[PlannedCheck]:
        """The checks of ``registration`` that members run, as ``requests`` define them, or else as ``former`` does."""
        wanted: dict[str, tuple[CheckDefinition, Status]] = {}
        if former is not None:
            for name, stored in former.definitions.items():
                definition = stored
                # An expired lease removes its instance, so the TTL check that replaces it must too.
                if former.is_leased:
                    definition = replace(stored, remove_after_ms=self._settings.consul_remove_after_ms)
                wanted[name] = (definition, former.statuses[name])
        for request in requests:
            wanted[canonical(request.check.id)] = (request.definition, request.status)
        # A check with a stored status is not run by members: the client sets its status through the catalog API.
        names = [canonical(check.id) for check in registration.checks if check.status is None]
        return [_plan_check(former, *wanted[name], same_target=same_target) for name in names if name in wanted]

    def _begin_warnings(self, key: InstanceKey, checks: Sequence[PlannedCheck]) -> None:
        """Report ``warning`` to the new TTL checks that should start with it, which ``initial`` cannot express."""
        names = [each.definition.name for each in checks if each.is_new and each.status == "warning"]
        ttl_names = {each.definition.name for each in checks if not each.definition.is_probed}
        if results := [TtlResult(key, name, "warning") for name in names if name in ttl_names]:
            self.steps.append(ReportTtl(tuple(results)))

    # Maintenance mode of a service. It is a pull-out, so that every protocol hides the instance.

    def has_pull_out(self, key: InstanceKey, operation: str | None = None) -> bool:
        """Whether the instance has the pull-out named ``operation``, or any pull-out if that is None."""
        found = self._node.registry.traffic.operations.get(instance_target(key))
        return found is not None and any(operation in (None, each.name) for each in found.operations)

    def set_pull_out(self, key: InstanceKey, operation: str, reason: str | None) -> bool:
        """Begin the pull-out ``operation`` for a reason, or end it if that is None. False if nothing is to do."""
        if self.has_pull_out(key, operation) == (reason is not None):
            return False
        target = instance_target(key)
        edit = End(target, operation) if reason is None else Begin(target, operation)
        last = self.steps[-1] if self.steps else None
        if isinstance(last, Manage) and last.by.reason == reason and len(last.edits) < EDITS_PER_STEP:
            self.steps[-1] = Manage((*last.edits, edit), last.by)
        else:
            self.steps.append(Manage((edit,), self._services.traffic.author(self.call, reason=reason)))
        return True

    # Nodes

    def edit_node(self, step: EditNode) -> None:
        """Change a node within the caller's scope. ``step`` may drop only ``removable_checks``."""
        self.authorize(NODES_SERVICE)
        self._node_name = step.name
        self.steps += self.node_steps(step)

    def as_declared(self, node: CatalogNode) -> CatalogNode:
        """``node`` as a catalog write may store it: the metadata of a declared host changes only by declaration."""
        hosts, entry = self._node.registry.consul_nodes.hosts, self.node(node.name)
        if entry.name not in hosts.address_by_name or entry.unlimited_description is None:
            # Fail if the node is declared before the commit. The state machine refuses that for any other address.
            address = canonical_address(node.address)
            self.conditions[HostIs(address, hosts.name_by_address.get(address))] = None
            return node
        self.conditions[NodeIs(node.name, entry.revision)] = None
        declared = entry.unlimited_description.node
        return replace(node, id=node.id or declared.id, meta=declared.meta)

    def node_steps(self, step: EditNode) -> list[EditNode]:
        """The steps that ``edit_node`` adds for ``step``."""
        step = replace(step, scope=self.scope)
        if not step.scope:
            return [step]
        entry = self.node(step.name)
        steps = split_edit(entry, step)
        # The split depends on which checks are unowned, so fail if the node changes before the commit.
        if steps != [step]:
            self.conditions[NodeIs(step.name, entry.revision)] = None
        return steps

    async def removable_checks(self, name: str, check_ids: Sequence[str]) -> set[str]:
        """The canonical ids among ``check_ids`` of the node's checks that the caller may remove."""
        found = self.node_checks(name, check_ids)
        writable = {canonical(each.check.id) for each in found if each.is_writable(self.scope)}
        unowned = {canonical(each.check.id) for each in found if is_unowned(each)}
        if unowned and await self.covers_node(name):
            return writable | unowned
        return writable - unowned

    async def authorize_check_removal(self, name: str, check_ids: Sequence[str]) -> bool:
        """Raise ``PermissionDenied`` unless the caller may remove these checks of a node. False if it has none."""
        found = self.node_checks(name, check_ids)
        removable = await self.removable_checks(name, check_ids)
        for each in found:
            if canonical(each.check.id) not in removable:
                reason = "applies to services that the token does not cover"
                raise PermissionDenied(f"check {shown(each.check.id)}: {reason}")
        return bool(found)

    def validated_node_check(self, node: NodeEntry, address: str, request: CheckRequest) -> CheckDefinition:
        """The definition to store for a check of a node, which is validated together with the node's other checks."""
        check_id = canonical(request.check.id)
        others = {canonical(each.check.id): each.definition for each in node.checks if each.definition is not None}
        others.pop(check_id, None)
        host = Instance(service_id="", instance_id="", ip=address)
        definitions = [*others.values(), request.definition]
        return self._services.validator.checks.validated(definitions, host, clamp_ttl=True)[-1]


def _plan_check(
    former: Entry | None, definition: CheckDefinition, status: Status, *, same_target: bool
) -> PlannedCheck:
    """Plan a check so that it keeps the status of an existing check with the same name.

    The registry resets the verdict when a definition changes, so the status is then passed on through ``initial``.
    """
    name = canonical(definition.name)
    if former is not None and name in former.definitions:
        stored = former.definitions[name]
        status = former.statuses[name]
        if same_target and replace(definition, initial=stored.initial) == stored:
            return PlannedCheck(stored, status, is_new=False)
    initial = "starting" if status == "critical" else "passing"
    return PlannedCheck(replace(definition, initial=initial), status, is_new=True)
