"""The verbs of Consul's transactions on nodes, services and checks.

Each verb must see the effects of the earlier ones, so the verbs work on in-memory copies of the nodes that they name.
Only the net result is committed, through the same code as ``catalog/register`` and ``catalog/deregister``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from artemis.api.service.consul.agents import merged
from artemis.api.service.consul.catalog import NODE_ITSELF, CatalogService, CatalogWrite
from artemis.api.service.consul.draft import Draft
from artemis.api.service.consul.reading import Entry
from artemis.api.service.slicing import Slicer, weight
from artemis.consul.model import Name, NodeIs
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.errors import ArtemisError
from artemis.keys.verbs import PENDING
from artemis.model import canonical
from artemis.registry import Registry

VERBS = ("get", "set", "cas", "delete", "delete-cas")
UNLISTED_REVISION = 1
"""The revision that reads report for a node without a stored entry."""


class VerbFailed(ArtemisError):
    """A verb has failed. The message has Consul's wording."""


class CatalogVerb(Struct, frozen=True):
    """One verb. For a read or a deletion, only the name or id of its subject counts."""

    verb: str
    node: str
    subject: CatalogNode | Service | Check
    index: int = 0
    """The revision that the subject must have. 0: it must not exist."""
    service_id: str = NODE_ITSELF
    """The service of a check."""

    @property
    def stores(self) -> bool:
        return self.verb in ("set", "cas")

    @property
    def deletes(self) -> bool:
        return self.verb in ("delete", "delete-cas")

    @property
    def kind(self) -> Literal["node", "service", "check"]:
        if isinstance(self.subject, CatalogNode):
            return "node"
        if isinstance(self.subject, Service):
            return "service"
        return "check"


class CatalogResult(NamedTuple):
    """A node, service or check as a verb has found or left it."""

    node: str
    subject: CatalogNode | Service | Check
    revision: int
    service: Service | None = None
    """The service of a check."""

    def committed(self, registry: Registry, revision: int) -> CatalogResult:
        """This result with its stored revision, if the transaction that ended at ``revision`` has written it.

        If a later write has already changed the subject, ``revision`` is used instead, so that a ``cas`` based on this
        result correctly fails.
        """
        if self.revision != PENDING:
            return self
        service = self.subject if isinstance(self.subject, Service) else self.service
        if service is None:
            stored = [each.revision for each in [registry.consul_nodes.get(self.node)] if each is not None]
        else:
            keys = registry.consul_nodes.index.find(("service", service.id), ("node", self.node))
            stored = [record.revision for record in filter(None, map(registry.find, keys))]
        return self._replace(revision=min([*stored, revision or registry.revision]))


class _ServiceCopy(Struct):
    former: Entry | None
    service: Service | None
    """None if the service does not exist or was deleted."""
    checks: tuple[Check, ...] = ()


class _NodeCopy:
    """One node as the verbs so far have left it. Its services are copied when a verb needs them."""

    def __init__(self, draft: Draft, name: str, node: CatalogNode | None) -> None:
        entry = draft.node(name)
        draft.conditions[NodeIs(name, entry.revision)] = None
        self._draft = draft
        self.name = name
        self.node = node
        self.revision = entry.revision or UNLISTED_REVISION
        self.is_deleted = False
        self.services: dict[str, _ServiceCopy] = {}
        self.checks = {canonical(each.check.id): replace(each.check, status=each.current) for each in entry.checks}
        self.written: set[Name] = set()
        """What verbs have stored or deleted."""

    def service(self, service_id: str) -> _ServiceCopy:
        name = canonical(service_id)
        if name not in self.services:
            former = next(iter(self._stored(("service", service_id))), None)
            registration = Registration(CatalogNode("", "")) if former is None else former.registration
            self.services[name] = _ServiceCopy(former, registration.service, registration.checks)
        return self.services[name]

    def owner_of(self, check_id: str) -> _ServiceCopy | None:
        """The service that has a check."""
        for entry in self._stored(("check", check_id)):
            assert entry.registration.service is not None
            self.service(entry.registration.service.id)
        name = canonical(check_id)
        return next((each for each in self.services.values() if name in [canonical(c.id) for c in each.checks]), None)

    def _stored(self, name: Name) -> list[Entry]:
        return [] if self.is_deleted else self._draft.find([name], ("node", self.name))

    def find(self, subject: CatalogNode | Service | Check) -> CatalogResult | None:
        if self.node is None:
            return None
        if isinstance(subject, CatalogNode):
            # A token that is limited to some services cannot override the node of a cluster member, even within this
            # transaction.
            member = self._draft.member(self.name) if self._draft.scope else None
            return CatalogResult(self.node.name, member or self.node, self._revision(("node", ""), self.revision))
        name = canonical(subject.id)
        copy = self.service(name) if isinstance(subject, Service) else self.owner_of(name)
        if copy is None:
            revision = self._revision(("check", name), self.revision)
            return CatalogResult(self.node.name, self.checks[name], revision) if name in self.checks else None
        if copy.service is None:
            return None
        stored = PENDING if copy.former is None else copy.former.record.revision
        if isinstance(subject, Service):
            return CatalogResult(self.node.name, copy.service, self._revision(("service", name), stored))
        check = next(each for each in copy.checks if canonical(each.id) == name)
        # A check that the cluster runs has its status outside the registration.
        if check.status is None and copy.former is not None:
            check = replace(check, status=copy.former.statuses.get(name), type=copy.former.definitions[name].type)
        return CatalogResult(self.node.name, check, self._revision(("check", name), stored), copy.service)

    def _revision(self, name: Name, stored: int) -> int:
        return PENDING if name in self.written else stored

    def store(self, verb: CatalogVerb) -> None:
        subject = verb.subject
        if self.is_deleted:
            raise VerbFailed("the node was deleted earlier in this transaction; write it in another one")
        if isinstance(subject, CatalogNode):
            self.node = self._draft.as_declared(subject)
        elif self.node is None:
            raise VerbFailed("Missing node registration")
        elif isinstance(subject, Service):
            self.service(subject.id).service = subject
        else:
            owner = self.service(verb.service_id) if verb.service_id else None
            if owner is not None and owner.service is None:
                raise VerbFailed("Missing service registration")
            self._drop_check(subject.id, keep_in=owner)
            if owner is None:
                self.checks[canonical(subject.id)] = subject
            else:
                owner.checks = merged(owner.checks, [subject])
        self.written.add(_name_of(verb))

    def delete(self, verb: CatalogVerb) -> None:
        subject = verb.subject
        if isinstance(subject, CatalogNode):
            self.node, self.is_deleted, self.services, self.checks = None, True, {}, {}
        elif isinstance(subject, Service):
            copy = self.service(subject.id)
            copy.service, copy.checks = None, ()
        else:
            self._drop_check(subject.id)
        self.written.add(_name_of(verb))

    def _drop_check(self, check_id: str, keep_in: _ServiceCopy | None = None) -> None:
        self.checks.pop(canonical(check_id), None)
        if (owner := self.owner_of(check_id)) is not None and owner is not keep_in:
            owner.checks = tuple([each for each in owner.checks if canonical(each.id) != canonical(check_id)])

    def changed_services(self) -> Iterator[_ServiceCopy]:
        for copy in self.services.values():
            former = None if copy.former is None else copy.former.registration
            if (copy.service, copy.checks) != ((None, ()) if former is None else (former.service, former.checks)):
                yield copy


def _name_of(verb: CatalogVerb) -> Name:
    return verb.kind, "" if isinstance(verb.subject, CatalogNode) else canonical(verb.subject.id)


class CatalogEvaluation:
    """The effect of verbs on the catalog. What they read becomes the conditions of ``draft``."""

    def __init__(self, draft: Draft, catalog: CatalogService) -> None:
        self._draft = draft
        self._catalog = catalog
        self._nodes: dict[str, _NodeCopy] = {}

    def apply(self, verb: CatalogVerb) -> CatalogResult | None:
        """Evaluate the next verb, and return its result if it has one. Raises ``VerbFailed``."""
        if verb.verb not in VERBS:
            raise VerbFailed(f'unknown {verb.kind.capitalize()} verb "{verb.verb[:64]}"')
        if canonical(verb.node) not in self._nodes:
            existing = self._draft.member(verb.node) or self._catalog.existing(self._draft, verb.node)
            self._nodes[canonical(verb.node)] = _NodeCopy(self._draft, verb.node, existing)
        node = self._nodes[canonical(verb.node)]
        found = node.find(verb.subject)
        subject = f'node "{verb.node}"'
        if not isinstance(verb.subject, CatalogNode):
            subject = f'{verb.kind} "{verb.subject.id}" on {subject}'
        if verb.verb == "get" and found is None:
            raise VerbFailed(f"{subject} doesn't exist")
        is_current = verb.index == (0 if found is None else found.revision) and (verb.stores or found is not None)
        if verb.verb.endswith("cas") and not is_current:
            raise VerbFailed(f"failed to {'set' if verb.stores else 'delete'} {subject}, index is stale")
        if verb.stores:
            node.store(verb)
        elif verb.deletes:
            if verb.kind == "node" and (obstacle := self._catalog.removal_obstacle(self._draft, verb.node)):
                raise VerbFailed(obstacle)
            node.delete(verb)
        return node.find(verb.subject)

    async def plan(self, slicer: Slicer) -> None:
        """Add the steps that store the net result. Raises ``ArtemisError``."""
        for node in self._nodes.values():
            if node.is_deleted:
                await self._catalog.plan_node_removal(self._draft, node.name)
            elif node.node is not None and node.written:
                await self._plan_node(node, node.node, slicer)

    async def _plan_node(self, copy: _NodeCopy, node: CatalogNode, slicer: Slicer) -> None:
        draft, catalog, services = self._draft, self._catalog, list(copy.changed_services())
        content = CatalogWrite(node, ("node", "") not in copy.written, None, ())
        check_ids = sorted(name for kind, name in copy.written if kind == "check")
        dropped = [name for name in check_ids if name not in copy.checks]
        await draft.authorize_check_removal(node.name, dropped)
        checks = [copy.checks[name] for name in check_ids if name in copy.checks]
        described = await catalog.plan_node(draft, content, checks, dropped)
        for each in services:
            if each.service is not None:
                registration = Registration(node) if each.former is None else each.former.registration
                located = catalog.node_for(draft, content, described, each.service, each.former)
                draft.put(each.former, replace(registration, node=located, service=each.service, checks=each.checks))
            elif each.former is not None:
                draft.remove(each.former.record)
            await slicer.spend(2 if each.former is None else 2 * weight(each.former.record))
