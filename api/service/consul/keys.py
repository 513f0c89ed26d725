"""Consul's reads and writes of keys. They are the keys of the native API, and ``artemis.keys.verbs`` has the rules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from artemis.api.common.coordination.limits import NAME_BYTES_MAX
from artemis.api.common.errors import PermissionDenied, SessionNotFound
from artemis.api.service.access.principal import Principal
from artemis.api.service.consul.draft import Write
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.context import CallContext
from artemis.api.service.coordination.wakeups import Topic
from artemis.api.service.keys.service import audit_fields
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import LIGHT_BATCH_SIZE
from artemis.api.service.writes.commit import commit
from artemis.keys.model import ApplyVerbs, DeleteKey, DeletePrefix, KeyEntry, KeyOperation, KeyVerb, PutKey
from artemis.outcomes import Aborted, Transacted
from artemis.transactions import Transaction

EMPTY_INDEX = 1
"""The ``X-Consul-Index`` of a store that was never written. It cannot be 0, which clients treat as no index, so
revision 1 is reserved for it and no key has that revision."""
ANY_KEY = Topic("prefix", "")


class KeyView(NamedTuple):
    """What a reader sees of a key or a prefix."""

    entries: Sequence[KeyEntry]
    consul_index: int
    topic: Topic | None
    """The changes that may alter the view. None if the reader may see no key at all."""
    denial: str | None = None
    """Why keys may be missing from ``entries``."""
    prefixes: tuple[str, ...] = ()
    """For a listing, the prefixes that ``entries`` come from. Together with the index, they identify the entries."""


class _Listing(NamedTuple):
    prefix: str
    as_of: int
    entries: list[KeyEntry]
    last_change: int


class ConsulKeys:
    """The keys as Consul's clients use them. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, services: SharedServices) -> None:
        self._node = node
        self._services = services
        self._shared: _Listing | None = None
        """Cache of the largest listing since the last write of a key (see ``_listing``)."""

    # Reads. The caller has waited for the consistency that it needs.

    def view(self, principal: Principal | None, topic: Topic) -> KeyView:
        """The entries for a key or prefix. A listing omits the keys that ``principal`` may not read.

        For a single such key, it raises ``PermissionDenied``: an application would take its absence for a reason to
        start with its default settings.
        """
        authorizer, keys = self._services.authorizer, self._node.registry.keys
        denial = authorizer.prefix_denial(principal, "read-keys", topic.name)
        if denial and topic.kind == "key":
            raise PermissionDenied(f"Permission denied: {denial}")
        if not authorizer.visible_prefixes(principal, "read-keys"):
            return KeyView((), EMPTY_INDEX, None, denial)
        latest = max(keys.changes.newest, EMPTY_INDEX)
        if topic.kind == "key":
            entry = keys.by_name.get(topic.name)
            return KeyView((), latest, topic) if entry is None else KeyView((entry,), entry.revision, topic)
        if len(topic.name) > NAME_BYTES_MAX:  # no key matches, and the search for deletions is quadratic in the length
            return KeyView((), latest, ANY_KEY, denial)
        entries: list[KeyEntry] = []
        index = 0
        prefixes = tuple(authorizer.visible_below(principal, "read-keys", topic.name)) if denial else (topic.name,)
        for prefix in prefixes:
            listing = self._listing(prefix)
            entries += listing.entries
            index = max(index, listing.last_change)
        # Spring polls its prefixes one after the other. A query on an empty prefix therefore wakes on any key, so that
        # it does not delay a change under the next prefix.
        return KeyView(entries, index, topic, denial, prefixes) if entries else KeyView((), latest, ANY_KEY, denial)

    def _listing(self, prefix: str) -> _Listing:
        """List a prefix.

        Listing cannot yield to the event loop, so a large result is cached for the other watchers that the same write
        wakes.
        """
        keys, shared = self._node.registry.keys, self._shared
        if shared is not None and shared.as_of != keys.changes.newest:
            shared = self._shared = None
        if shared is not None and shared.prefix == prefix:
            return shared
        entries = keys.entries(prefix)
        listing = _Listing(prefix, keys.changes.newest, entries, keys.last_change(prefix, entries))
        if len(entries) > (LIGHT_BATCH_SIZE if shared is None else len(shared.entries)):
            self._shared = listing
        return listing

    def is_blank(self, principal: Principal | None) -> bool:
        """Whether no key was ever written, as far as this node knows, or ``principal`` may not read any key."""
        is_unused = not self._node.registry.keys.changes.newest
        return is_unused or not self._services.authorizer.visible_prefixes(principal, "read-keys")

    def predates_restore(self, index: int) -> bool:
        """Whether an index comes from the cluster whose backup this one was restored from."""
        return index < self._node.registry.keys.restored_revision

    # Writes

    async def authorize(self, call: CallContext, verbs: Sequence[KeyVerb]) -> None:
        """Check the limits of verbs, and the caller's permission for their keys and sessions."""
        for verb in verbs:
            if (operation := _operation_of(verb)) is None:
                self._services.keys.authorize(call.principal, "read-keys", verb.key)
            # An empty key name is reported later, when the verb is evaluated.
            elif verb.key or verb.verb == "delete-tree":
                self._services.keys.check_operation(call.principal, operation)
        for session_id in dict.fromkeys(each.session_id for each in verbs if each.verb in ("lock", "unlock")):
            await self._services.sessions.find(call, session_id)

    async def write(self, write: Write, verb: KeyVerb) -> tuple[bool, int]:
        """Apply one verb. Returns whether it succeeded, and the revision. A lock can raise ``SessionNotFound``."""
        call = write.call
        call.describe = lambda: verb_audit_fields([verb])
        await self.authorize(call, [verb])
        transaction = Transaction((), (ApplyVerbs((verb,)),))
        outcome: Transacted | Aborted = await commit(self._node, call, transaction, (Transacted, Aborted), write.key)
        if isinstance(outcome, Transacted):
            return True, outcome.revision
        call.describe = lambda: {**verb_audit_fields([verb]), "applied": "not-applied"}
        registry = self._node.registry
        if registry.keys.evaluation(registry).apply(verb) == "no-session":
            raise SessionNotFound
        return False, outcome.revision


def verb_audit_fields(verbs: Sequence[KeyVerb]) -> dict[str, object]:
    """What verbs write, for the audit log. Never a value."""
    fields = audit_fields(list(filter(None, map(_operation_of, verbs))))
    for name, verb in ("locked_by", "lock"), ("unlocked_by", "unlock"):
        if sessions := [each.session_id[:64] for each in verbs if each.verb == verb]:
            fields[name] = sessions
    return fields


def _operation_of(verb: KeyVerb) -> KeyOperation | None:
    """The native write that has the same limits and permission as a verb. None if the verb only reads."""
    if verb.stores:
        return PutKey(verb.key, verb.value, verb.flags)
    if verb.deletes:
        return DeletePrefix(verb.key) if verb.verb == "delete-tree" else DeleteKey(verb.key)
    return None
