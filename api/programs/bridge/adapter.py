"""The interface between the bridge and one kind of old registry.

An adapter translates and transports. The bridge decides what to copy, and when a missing instance counts as gone.

At the old registry, an *original* is an application's own registration, and a *copy* is what a bridge has written.

A registry is *settling* for a while after it may have lost data. During that time, a missing original keeps its copy
unless it is known to have been unregistered, so that its application has time to register again.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from artemis.api.common.foreign.metadata import BRIDGE_METADATA
from artemis.client import AsyncArtemisClient
from artemis.model import ForeignRegistration, Instance, canonical

MARKER = BRIDGE_METADATA
DIGEST = "artemis_bridge_digest"
"""Metadata key of a copy, with the digest of its original. It tells a restarted bridge if the copy is current."""


class SourceError(Exception):
    """The old registry is unreachable, or its response is unusable. The bridge backs off and removes nothing."""

    def __init__(self, message: str, *, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class Key(NamedTuple):
    """The identity of an instance on both sides: the ids that it has, or would get, in Artemis, in lower case."""

    service_id: str
    instance_id: str

    @classmethod
    def of(cls, service_id: str, instance_id: str) -> Key:
        return cls(canonical(service_id), canonical(instance_id))

    def __str__(self) -> str:
        return f"{self.service_id}/{self.instance_id}"


class Entry(NamedTuple):
    """An original of either side, in the form in which Artemis stores it.

    ``instance.status`` is ``up`` only if the instance should get traffic. An entry must not contain values that change
    by themselves, such as renewal times or the output of checks, because every change rewrites its copy.
    """

    instance: Instance
    foreign: ForeignRegistration | None = None


def digest_of(entry: Entry) -> str:
    return blake2b(msgspec.msgpack.encode(entry, order="sorted"), digest_size=8).hexdigest()


def valid_digest(text: str | None) -> str:
    """The digest in the metadata of a copy. Empty if the registry has dropped or rewritten it."""
    return text if text and re.fullmatch("[0-9a-f]{16}", text) else ""


class Copy(NamedTuple):
    """A copy at the old registry."""

    digest: str
    """The digest that was passed to ``Adapter.put``. Empty if the registry has dropped it."""
    handle: object = None
    """Whatever the adapter needs to renew or remove the copy. The bridge only passes it back."""


@dataclass(slots=True)
class Listing:
    """What the old registry has. A key may be both an original and a copy, if the registry can store both."""

    originals: dict[Key, Entry] = field(default_factory=dict)
    copies: dict[Key, Copy] = field(default_factory=dict)
    """The copies of this bridge. They must be recognized even without their metadata."""
    foreign: set[Key] = field(default_factory=set)
    """The copies of other bridges. They are neither copied nor overwritten."""
    skipped: dict[Key, str] = field(default_factory=dict)
    """Originals that cannot be copied, with the reason. They are not overwritten either."""
    departed: set[Key] = field(default_factory=set)
    """Originals that are known to have left, so that their copies can go even while the registry is settling."""
    is_complete: bool = True
    """False if instances may be missing, as after a restart. The registry is then settling for ``settle_s``."""
    hidden: list[str] = field(default_factory=list)
    """Why the registry does not show everything. The bridge is then unready, and ``--check`` fails."""
    absent: set[Key] | None = None
    """The missing originals that are confirmed not to be hidden by an ACL. Only their copies may be removed.

    None if the registry cannot hide instances.
    """


class Adapter(ABC):
    """A client of the old registry. Methods raise ``SourceError``, and may be called concurrently."""

    cache_s: float = 0.0
    """How long ``fetch`` may miss a write. 0 if it shows every write that completed before the call."""
    refresh_s: float = 0.0
    """How long ``fetch`` usually misses a write. ``--check``, ``--clean`` and ``--dry-run`` wait out this time."""
    settle_s: float = 60.0
    """How long applications need to register again after the registry has lost its data."""
    renew_s: float | None = None
    """Interval between the renewals of a copy. None if copies have no lease."""
    honors_status: bool = True
    """False if the registry's clients ignore the status of instances. An instance that is not up then gets no copy."""
    batch_size: int = 1
    """The most keys in one call of ``read``, ``put``, ``renew`` or ``remove``."""
    concurrency: int = 8
    """The maximum number of concurrent calls of ``read``, ``put``, ``renew`` and ``remove``."""

    find_in_artemis: Callable[[Key], Instance | None] = staticmethod(lambda _: None)
    """Looks up an original or a copy in Artemis. The bridge sets it, and reads Artemis before the first ``fetch``."""
    copies_in_artemis: Callable[[], Iterable[tuple[Key, Instance]]] = staticmethod(lambda: ())
    """Lists the copies that this bridge has in Artemis. The bridge sets it too."""

    @abstractmethod
    async def fetch(self) -> Listing:
        """List everything. Called once per ``--interval``. The bridge does not modify the result."""

    async def probe(self) -> None:
        """Verify that the old registry can be read. A standby calls it, before it has read Artemis."""
        await self.fetch()

    async def watch(self) -> None:  # noqa: B027
        """Watch for events that polling would miss, such as a restore, until cancelled. Only the leader runs this."""

    async def read(self, keys: Sequence[Key]) -> Listing:
        """List these keys, bypassing caches. Only called if ``cache_s`` is not 0."""
        raise NotImplementedError

    @abstractmethod
    def why_unsupported(self, key: Key, entry: Entry) -> str | None:
        """Why ``put`` would reject an instance, or None. Does not contact the registry."""

    @abstractmethod
    async def put(self, entries: Mapping[Key, tuple[Entry, str]]) -> Mapping[Key, Copy | str]:
        """Create or replace the copies of Artemis's instances, each with its digest.

        Return for each key the copy, or the reason why it was rejected.
        """

    async def renew(self, copies: Mapping[Key, Copy]) -> Collection[Key]:
        """Renew leases. Return the copies that no longer exist. Only called if ``renew_s`` is set."""
        raise NotImplementedError

    @abstractmethod
    async def remove(self, copies: Mapping[Key, Copy]) -> None:
        """Remove copies. One that no longer exists is not an error."""

    async def blockers(self) -> list[str]:
        """Reasons to keep the registry even if the last ``fetch`` found no original."""
        return []

    async def unselected_data(self) -> list[str]:
        """Describe what is lost with the registry, because the settings neither copy it nor give it up."""
        return []

    async def other_users(self) -> list[str]:
        """Describe what uses the registry without registering, as far as it can tell."""
        return []

    async def leftovers(self, client: AsyncArtemisClient) -> list[str]:
        """Describe what would stop working when the applications move. Called after a ``fetch``."""
        return []
