"""Consul's transactions: verbs on keys, nodes, services and checks, which take effect together or not at all.

The verbs are first evaluated on this node's copy of the state. That is enough for a read-only transaction, and yields
all errors of a failing one. Any other transaction is committed as one command. The state machine evaluates the key
verbs again; what the catalog verbs have read becomes the command's preconditions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from artemis.api.common.errors import PermissionDenied, Rejected
from artemis.api.service.consul.catalog import CatalogService
from artemis.api.service.consul.catalog_verbs import CatalogEvaluation, CatalogResult, CatalogVerb, VerbFailed
from artemis.api.service.consul.draft import Draft, Write
from artemis.api.service.consul.keys import ConsulKeys, verb_audit_fields
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.consul.store import RegistrationStore
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.errors import ArtemisError
from artemis.keys.model import ApplyVerbs, KeyEntry, KeyHasRevision, KeyVerb, PrefixesUnchanged
from artemis.keys.verbs import Failure, version_of
from artemis.outcomes import KeyVersion, Transacted, VerbsApplied

TREE_KEYS_MAX = 10_000
"""Keys that the ``get-tree`` verbs of one transaction may return."""

Verb = KeyVerb | CatalogVerb

_GET_VERBS = ("get", "get-tree", "get-or-empty")


class KeyResult(NamedTuple):
    key: str
    value: bytes
    """The value of the key. Empty unless the verb is one of ``_GET_VERBS``."""
    version: KeyVersion


class TransactionResults(NamedTuple):
    results: list[KeyResult | CatalogResult]
    is_partial: bool = False
    """The request is a retry, and some of its verbs have results that the cached outcome does not contain."""


class KeyFailure(NamedTuple):
    verb: KeyVerb
    failure: Failure
    entry: KeyEntry | None
    """The key as the verb found it."""


class TransactionFailed(ArtemisError):
    """Verbs have failed, so nothing was written."""

    def __init__(self, failures: dict[int, KeyFailure | str]) -> None:
        """``failures``: by the position of the verb."""
        super().__init__("the transaction was rolled back")
        self.failures = failures


class _Findings:
    """What the last evaluation has read for each verb, by its position."""

    def __init__(self) -> None:
        self.entries: dict[int, list[KeyEntry]] = {}
        self.catalog: dict[int, CatalogResult] = {}


def writes(verbs: Sequence[Verb]) -> bool:
    return any(each.stores or each.deletes for each in verbs)


def _has_uncached_result(verb: Verb) -> bool:
    return not verb.deletes if isinstance(verb, CatalogVerb) else verb.verb in _GET_VERBS


class ConsulTransactions:
    """Executes Consul transactions. The methods raise ``TransactionFailed``, or another ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        services: SharedServices,
        store: RegistrationStore,
        keys: ConsulKeys,
        catalog: CatalogService,
    ) -> None:
        self._node = node
        self._services = services
        self._store = store
        self._keys = keys
        self._catalog = catalog

    async def run(self, write: Write, verbs: Sequence[Verb]) -> TransactionResults:
        """Execute a transaction. For one that only reads, the caller has waited for the consistency that it needs."""
        call = write.call
        key_verbs = [each for each in verbs if isinstance(each, KeyVerb)]
        call.describe = lambda: verb_audit_fields(key_verbs)
        await self._keys.authorize(call, key_verbs)
        if len(key_verbs) < len(verbs):
            if denial := self._services.authorizer.permission_denial(call.principal, "read", "use the catalog", None):
                raise PermissionDenied(denial)
            self._services.authorizer.require_all_reads(call.principal, "use the catalog in a transaction")
        findings = _Findings()
        if not writes(verbs):
            self._evaluate(self._store.draft(write), verbs, findings)
            return TransactionResults(self._results(verbs, findings, None))

        async def plan(draft: Draft) -> None:
            call.describe = lambda: {**draft.audit_details(), **verb_audit_fields(key_verbs)}
            evaluation = self._evaluate(draft, verbs, findings)
            if key_verbs:
                draft.steps.append(ApplyVerbs(tuple(key_verbs)))
            await evaluation.plan(Slicer(HEAVY_BATCH_SIZE))

        outcome = (await self._store.update(write, plan)).outcome
        if outcome is not None or write.key is None:
            return TransactionResults(self._results(verbs, findings, outcome))
        # A retry is not evaluated. Its cached outcome describes the keys, but has no values.
        cached = self._node.registry.outcome_of(write.key)
        results = self._results(verbs, _Findings(), cached if isinstance(cached, Transacted) else None)
        return TransactionResults(results, is_partial=any(map(_has_uncached_result, verbs)))

    def _evaluate(self, draft: Draft, verbs: Sequence[Verb], findings: _Findings) -> CatalogEvaluation:
        """Evaluate all verbs on one state, and make what they return a condition of ``draft``."""
        registry = self._node.registry
        keys, catalog = registry.keys.evaluation(registry), CatalogEvaluation(draft, self._catalog)
        failures: dict[int, KeyFailure | str] = {}
        room = TREE_KEYS_MAX
        for position, verb in enumerate(verbs):
            if isinstance(verb, CatalogVerb):
                try:
                    if (result := catalog.apply(verb)) is not None:
                        findings.catalog[position] = result
                except VerbFailed as exc:
                    failures[position] = exc.message
            elif failure := keys.apply(verb):
                failures[position] = KeyFailure(verb, failure, keys.get(verb.key))
            elif verb.verb == "get-tree":
                names = registry.keys.names.with_prefix(verb.key, most=room + 1)
                if (room := room - len(names)) < 0:
                    raise Rejected(f"get-tree: a transaction may return {TREE_KEYS_MAX} keys; use kv/PREFIX?recurse")
                findings.entries[position] = keys.tree(verb.key, names)
            else:
                findings.entries[position] = list(filter(None, [keys.get(verb.key)]))
                if verb.verb in ("get", "get-or-empty"):
                    stored = registry.keys.by_name.get(verb.key)
                    draft.conditions[KeyHasRevision(verb.key, 0 if stored is None else stored.revision)] = None
        if failures:
            raise TransactionFailed(failures)
        if prefixes := [each.key for each in verbs if isinstance(each, KeyVerb) and each.verb == "get-tree"]:
            draft.conditions[PrefixesUnchanged(tuple(prefixes), registry.revision)] = None
        return catalog

    def _results(
        self, verbs: Sequence[Verb], findings: _Findings, outcome: Transacted | None
    ) -> list[KeyResult | CatalogResult]:
        applied = next((each for each in outcome.outcomes if isinstance(each, VerbsApplied)), None) if outcome else None
        versions, revision = iter(applied.versions if applied else ()), applied.revision if applied else 0
        results: list[KeyResult | CatalogResult] = []
        for position, verb in enumerate(verbs):
            if isinstance(verb, CatalogVerb):
                if (result := findings.catalog.get(position)) is not None:
                    results.append(result.committed(self._node.registry, 0 if outcome is None else outcome.revision))
                continue
            version, entries = next(versions, None), findings.entries.get(position)
            if verb.verb in _GET_VERBS:
                results += [KeyResult(each.key, each.value, version_of(each, revision)) for each in entries or ()]
                if verb.verb == "get-or-empty" and entries == []:
                    results.append(KeyResult(verb.key, b"", KeyVersion(0, None, 0, 0, 0)))
            elif version is not None and not verb.deletes:
                results.append(KeyResult(verb.key, b"", version))
            elif applied is None:
                results += [KeyResult(each.key, b"", version_of(each, revision)) for each in entries or ()]
        return results
