"""The registry caches of many simulated Eureka clients, which share the work of decoding and applying responses."""

from __future__ import annotations

import msgspec

from benchmarks.systems import content_of
from jepsen_lite.http1 import Answer

Cache = frozenset[str]
"""The ids of the instances that a client knows, with ``DOWN`` appended to those that are not ``UP``."""
DOWN = " (down)"


class Instance(msgspec.Struct, rename="camel"):
    instance_id: str
    action_type: str = "ADDED"
    status: str = "UP"

    @property
    def entry(self) -> str:
        """The instance as an element of a ``Cache``."""
        return self.instance_id if self.status == "UP" else self.instance_id + DOWN


class Application(msgspec.Struct):
    instance: list[Instance]


class Applications(msgspec.Struct):
    """A full list or a delta."""

    hash_code: str = msgspec.field(name="apps__hashcode")
    application: list[Application] = []

    @property
    def instances(self) -> list[Instance]:
        return [instance for application in self.application for instance in application.instance]


class _Document(msgspec.Struct):
    applications: Applications


def decode(response: Answer) -> Applications:
    return msgspec.json.decode(content_of(response), type=_Document).applications


def hash_code(cache: Cache) -> str:
    """Eureka's hash code, which counts the instances by status."""
    down = len([each for each in cache if each.endswith(DOWN)])
    return "".join([f"{status}_{count}_" for status, count in (("DOWN", down), ("UP", len(cache) - down)) if count])


class Reconciler:
    """Does what the Java client does with a response, once for all clients that have the same cache and response."""

    def __init__(self) -> None:
        self._interned: dict[Cache, Cache] = {}
        self._full_lists: dict[bytes, Cache] = {}
        self._deltas: dict[tuple[Cache, bytes], Cache | None] = {}

    def load(self, full_list: Answer) -> Cache:
        """The cache of a client that has fetched ``full_list``."""
        if full_list.body not in self._full_lists:
            self._full_lists[full_list.body] = self._intern({each.entry for each in decode(full_list).instances})
        return self._full_lists[full_list.body]

    def apply(self, cache: Cache, delta: Answer) -> Cache | None:
        """The cache after ``delta``. None if its hash code then differs, so that the client fetches the full list."""
        key = cache, delta.body
        if key not in self._deltas:
            changes, ids = decode(delta), set(cache)
            for instance in changes.instances:
                ids -= {instance.instance_id, instance.instance_id + DOWN}
                if instance.action_type != "DELETED":
                    ids.add(instance.entry)
            updated = self._intern(ids)
            self._deltas[key] = updated if hash_code(updated) == changes.hash_code else None
        return self._deltas[key]

    def _intern(self, ids: set[str]) -> Cache:
        """Equal caches are one object, so that comparing them takes constant time."""
        cache = frozenset(ids)
        return self._interned.setdefault(cache, cache)
