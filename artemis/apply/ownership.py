"""Which set of files has created which object, so that ``artemis apply --prune`` removes nothing else.

A *set* is a named group of files that are applied together. An ownership record holds the *version* of its object: a
hash that changes when anyone replaces or edits the object. The other parts therefore need not know about sets. An
object whose version differs has been changed since the last apply.

Since log format 8, the part also keeps *notes*: which other sets define an object, so that it is not pruned from under
them, and which of its fields came from environment variables, so that they are not printed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import chain, islice
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.access.issuers import Issuers
from artemis.access.tokens import Access
from artemis.catalog.part import Catalog
from artemis.checks.part import HealthChecks
from artemis.coordination.primaries import Primaries
from artemis.keys.part import Keys
from artemis.model import InstanceKey
from artemis.outcomes import Configured, RefusalReason
from artemis.part import Command, Ledger, Part, Plan, Precondition, Section, SectionReader, State
from artemis.regions.failover import Failover
from artemis.teams.part import Teams
from artemis.traffic.part import Traffic
from artemis.traffic.routing import ScopedName

# These bounds are part of the log format.
SET_OBJECTS_MAX = 10_000
OWNERSHIP_BYTES_MAX = 16 * 1024 * 1024
"""Limit on the total size of the ownership records of all sets."""
NOTES_BYTES_MAX = 32 * 1024 * 1024
"""Limit on the total size of the notes: ``Ownership.shares`` and ``Ownership.origins``."""
_ROW_BYTES = 100
"""Fixed overhead of an ownership record or a note, added to the size of its names."""

_RECENT_SETS_MAX = 1_000

Kind = Literal["instance", "rule", "primary", "failover", "key", "team", "issuer", "token"]
ACCESS_KINDS: tuple[Kind, ...] = ("issuer", "token")
ABSENT = b""
"""The version of an object that does not exist."""

_encoder = msgspec.msgpack.Encoder(order="deterministic")


class ObjectRef(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, order=True):
    """The identity of an object. Ids are canonical."""

    kind: Kind
    service_id: str = ""
    name: str = ""
    """The instance id, the name of the rule, team, issuer or token, or the key."""
    region_id: str = ""

    @property
    def instance_key(self) -> InstanceKey:
        return InstanceKey(self.region_id, self.service_id, self.name)


class SetOwner(Command, frozen=True, tag=145):
    """A transaction step: make a set the owner of ``owned``, at their current versions, and give up ``released``."""

    since_format = 7
    set_name: str
    owned: tuple[ObjectRef, ...]
    released: tuple[ObjectRef, ...] = ()

    def work(self) -> int:
        return len(self.owned) + len(self.released)


Role = Literal["own", "adopt", "share", "leave"]
"""How a set's relation to an object changes.

``own``: the set becomes the owner, and the former owner keeps sharing the object. ``adopt``: the set replaces the
former owner. ``share``: the set defines the object without owning it. ``leave``: the set no longer owns or shares the
object; if it was the owner and the object is unchanged, a sharing set becomes the owner.
"""


class SetEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What an apply records about one object. None leaves that part of the record as it is."""

    ref: ObjectRef
    role: Role | None = None
    variables: tuple[tuple[str, str], ...] | None = None
    """See ``Origin``."""


class UpdateSet(Command, frozen=True, tag=146):
    """A transaction step: record a set's objects at their current versions. Replaces ``SetOwner`` since format 8."""

    since_format = 8
    set_name: str
    entries: tuple[SetEntry, ...]

    def required_format(self) -> int:
        has_access = any(entry.ref.kind in ACCESS_KINDS for entry in self.entries)
        return formats.ACCESS_IN_SETS if has_access else self.since_format

    def work(self) -> int:
        return len(self.entries)

    def as_set_owner(self) -> SetOwner:
        """The changes of ownership in this step."""
        owned = tuple(entry.ref for entry in self.entries if entry.role in ("own", "adopt"))
        released = tuple(entry.ref for entry in self.entries if entry.role == "leave")
        return SetOwner(self.set_name, owned, released)


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The fields of an object that came from environment variables, each with the name of its variable.

    For a token, a further entry has the hash of the secret that the variable had.
    """

    version: bytes
    variables: tuple[tuple[str, str], ...]


class ObjectIs(Precondition, frozen=True, tag=145):
    """The object has this version."""

    ref: ObjectRef
    version: bytes


class GenerationIs(Precondition, frozen=True, tag=146):
    """No set was written since ``Ownership.generation`` had this value. It serializes applies."""

    generation: int


def version_of(ref: ObjectRef, state: State) -> bytes:
    """A hash of what defines an object now, or ``ABSENT``. Verdicts, drains and elections do not change it."""
    content: object = None
    match ref.kind:
        case "instance":
            if (record := state.part(Catalog).find_own(ref.instance_key)) is not None:
                # Every registration gets a new lease id. Only the checks and ``foreign`` are edited in place.
                content = record.lease_id, state.part(HealthChecks).definitions_of(record), record.foreign
        case "rule":
            rule = state.part(Traffic).routing.rules.get(ScopedName(ref.service_id, ref.name))
            content = None if rule is None or rule.deleted else rule
        case "primary":
            election = state.part(Primaries).elections.get(ref.service_id)
            content = True if election is not None and election.kind == "cluster" else None
        case "failover":
            content = state.part(Failover).policies.get(ref.service_id)
        case "key":
            entry = state.part(Keys).by_name.get(ref.name)
            content = None if entry is None else entry.revision
        case "team":
            content = state.part(Teams).by_name.get(ref.name)
        case "issuer":
            if (issuer := state.part(Issuers).by_name.get(ref.name)) is not None:
                content = replace(issuer, keys=() if issuer.source else issuer.keys, keys_at_ms=0, version=0)
        case "token":
            # Neither use nor a rotation counts as a change, which would keep a prune from revoking the token.
            if (token := state.part(Access).tokens.get(ref.name)) is not None:
                content = replace(token.extended(), used_at_ms=0, digest=b"", former_secrets=(), rotated_by=None)
    return ABSENT if content is None else blake2b(_encoder.encode(content), digest_size=8).digest()


class Ownership(Part):
    """The part that records the objects of each set. Its public attributes are read only."""

    name = "ownership"
    since_format = 7
    steps = (SetOwner, UpdateSet)
    conditions = (ObjectIs, GenerationIs)

    def __init__(self, state: State) -> None:
        self.sets: dict[str, dict[ObjectRef, bytes]] = {}
        """For each set, the version of each object after the set's last apply. A set without objects is dropped."""
        self.owners: dict[ObjectRef, str] = {}
        self.generation = 0
        self.size_bytes = 0
        self.shares: dict[str, set[ObjectRef]] = {}
        """For each set, the objects that it defines without owning them."""
        self.sharers: dict[ObjectRef, frozenset[str]] = {}
        self.origins: dict[ObjectRef, Origin] = {}
        self.notes_bytes = 0
        self._checksum = 0
        self._recent_sets = deque[str](maxlen=_RECENT_SETS_MAX)
        """The name of the set written in each recent generation. Not in snapshots, so no command may depend on it."""

    def applied_version(self, ref: ObjectRef) -> bytes | None:
        """The version that an object had after its owner's last apply. None if it has no owner."""
        owner = self.owners.get(ref)
        return None if owner is None else self.sets[owner][ref]

    def may_have_changed(self, set_name: str, generation: int) -> bool:
        """Whether a set may have been applied after ``generation``.

        Members may disagree, so never call it while applying the log.
        """
        count = self.generation - generation
        return count > len(self._recent_sets) or set_name in islice(reversed(self._recent_sets), count)

    def holds(self, condition: ObjectIs | GenerationIs, state: State) -> bool:
        if isinstance(condition, GenerationIs):
            return condition.generation == self.generation
        return version_of(condition.ref, state) == condition.version

    def plan(self, step: SetOwner | UpdateSet, plan: Plan, state: State) -> RefusalReason | None:
        ledger = plan.ledger(_OwnerLedger)
        if isinstance(step, UpdateSet):
            ledger.notes_bytes += sum(self._added_notes_bytes(step.set_name, entry) for entry in step.entries)
            step = step.as_set_owner()
        owners = ledger.owners
        for ref in step.released:
            if owners.get(ref, self.owners.get(ref)) == step.set_name:
                owners[ref] = None
        owners |= dict.fromkeys(step.owned, step.set_name)
        return None

    def _added_notes_bytes(self, set_name: str, entry: SetEntry) -> int:
        """An upper bound of the room that an entry needs for notes."""
        ref = entry.ref
        owner = self.owners.get(ref, set_name)
        added = 0
        if entry.role == "share" and set_name not in self.sharers.get(ref, ()):
            added += record_size(set_name, ref)
        if entry.role == "own" and owner != set_name:
            added += record_size(owner, ref)
        if entry.variables is not None:
            added += _origin_size(ref, entry.variables)
            if ref in self.origins:
                added -= _origin_size(ref, self.origins[ref].variables)
        return added

    def perform(self, step: SetOwner | UpdateSet, state: State) -> Configured:
        self.generation += 1
        self._recent_sets.append(step.set_name)
        if isinstance(step, UpdateSet):
            entries = step.entries
        else:
            released = (SetEntry(ref, "leave") for ref in step.released)
            entries = (*released, *(SetEntry(ref, "adopt") for ref in step.owned))
        for entry in entries:
            self._record(step.set_name, entry, version_of(entry.ref, state))
        return Configured(state.revision)

    def _record(self, set_name: str, entry: SetEntry, version: bytes) -> None:
        ref = entry.ref
        owner = self.owners.get(ref)
        if entry.role in ("own", "adopt"):
            if owner is not None:
                self._drop(ref)
                if entry.role == "own" and owner != set_name:
                    self._share(owner, ref)
            if version != ABSENT:
                self._add(set_name, ref, version)
        elif entry.role == "share" and owner != set_name:
            self._share(set_name, ref)
        elif entry.role == "leave":
            self._unshare(set_name, ref)
            if owner == set_name:
                is_unchanged = self.applied_version(ref) == version
                self._drop(ref)
                if is_unchanged and ref in self.sharers:
                    self._add(min(self.sharers[ref]), ref, version)

        if entry.variables is not None:
            self._set_origin(ref, Origin(version, entry.variables))
        elif self.has_obsolete_origin(ref, version):
            self._set_origin(ref, None)

    def has_obsolete_origin(self, ref: ObjectRef, version: bytes) -> bool:
        """Whether an object's ``Origin`` can be dropped, because no set owns or shares the object.

        An origin that lists variables is kept as long as the object exists, because those fields may be secrets.
        """
        origin = self.origins.get(ref)
        if origin is None or ref in self.owners or ref in self.sharers:
            return False
        return version == ABSENT or not origin.variables

    def _share(self, set_name: str, ref: ObjectRef) -> None:
        sharers = self.sharers.get(ref, frozenset())
        if set_name not in sharers:
            self.sharers[ref] = sharers | {set_name}
            self.shares.setdefault(set_name, set()).add(ref)
            self.notes_bytes += record_size(set_name, ref)
            self._checksum += crc32(_encoder.encode((set_name, ref)))

    def _unshare(self, set_name: str, ref: ObjectRef) -> None:
        if set_name not in self.sharers.get(ref, ()):
            return
        self.sharers[ref] -= {set_name}
        if not self.sharers[ref]:
            del self.sharers[ref]
        self.shares[set_name].remove(ref)
        if not self.shares[set_name]:
            del self.shares[set_name]
        self.notes_bytes -= record_size(set_name, ref)
        self._checksum -= crc32(_encoder.encode((set_name, ref)))

    def _set_origin(self, ref: ObjectRef, origin: Origin | None) -> None:
        if (former := self.origins.pop(ref, None)) is not None:
            self.notes_bytes -= _origin_size(ref, former.variables)
            self._checksum -= crc32(_encoder.encode((ref, former)))
        if origin is not None:
            self.origins[ref] = origin
            self.notes_bytes += _origin_size(ref, origin.variables)
            self._checksum += crc32(_encoder.encode((ref, origin)))

    def _add(self, set_name: str, ref: ObjectRef, version: bytes) -> None:
        self._unshare(set_name, ref)
        self.sets.setdefault(set_name, {})[ref] = version
        self.owners[ref] = set_name
        self.size_bytes += record_size(set_name, ref)
        self._checksum += crc32(_encoder.encode((set_name, ref, version)))

    def _drop(self, ref: ObjectRef) -> None:
        set_name = self.owners.pop(ref)
        version = self.sets[set_name].pop(ref)
        if not self.sets[set_name]:
            del self.sets[set_name]
        self.size_bytes -= record_size(set_name, ref)
        self._checksum -= crc32(_encoder.encode((set_name, ref, version)))

    def digest(self, state: State) -> Mapping[str, object]:
        return {"ownership": (self.generation, self._checksum)}

    def freeze(self, state: State) -> Section:
        sets = {name: objects.copy() for name, objects in self.sets.items()}
        rows = ((name, ref, version) for name, objects in sets.items() for ref, version in objects.items())
        notes: Iterable[object] = ()
        if state.log_format >= UpdateSet.since_format:
            shares = ((ref, sorted(names)) for ref, names in self.sharers.copy().items())
            notes = chain([(len(self.sharers), len(self.origins))], shares, self.origins.copy().items())
        return Section(chain([(self.generation, len(self.owners))], rows, notes))

    def restore(self, reader: SectionReader, state: State) -> None:
        self.generation, count = reader.row(tuple[int, int])
        for _ in range(count):
            self._add(*reader.row(tuple[str, ObjectRef, bytes]))
        if state.log_format < UpdateSet.since_format:
            return
        shared_count, origin_count = reader.row(tuple[int, int])
        for _ in range(shared_count):
            ref, names = reader.row(tuple[ObjectRef, list[str]])
            for name in names:
                self._share(name, ref)
        for _ in range(origin_count):
            self._set_origin(*reader.row(tuple[ObjectRef, Origin]))


class _OwnerLedger(Ledger):
    def __init__(self) -> None:
        self.owners: dict[ObjectRef, str | None] = {}
        self.notes_bytes = 0

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        part = state.part(Ownership)
        if self.notes_bytes > 0 and part.notes_bytes + self.notes_bytes > NOTES_BYTES_MAX:
            return "ownership-quota"
        added_bytes = 0
        added_counts: dict[str, int] = {}
        for ref, new_owner in self.owners.items():
            for owner, sign in (part.owners.get(ref), -1), (new_owner, 1):
                if owner is not None:
                    added_bytes += sign * record_size(owner, ref)
                    added_counts[owner] = added_counts.get(owner, 0) + sign
        if added_bytes > 0 and part.size_bytes + added_bytes > OWNERSHIP_BYTES_MAX:
            return "ownership-quota"
        for name, added in added_counts.items():
            if added > 0 and len(part.sets.get(name, ())) + added > SET_OBJECTS_MAX:
                return "ownership-quota"
        return None


def record_size(set_name: str, ref: ObjectRef) -> int:
    """The bytes that it takes to record that a set owns or shares an object."""
    return _ROW_BYTES + len(set_name) + len(_encoder.encode(ref))


def _origin_size(ref: ObjectRef, variables: tuple[tuple[str, str], ...]) -> int:
    return _ROW_BYTES + len(_encoder.encode((ref, variables)))
