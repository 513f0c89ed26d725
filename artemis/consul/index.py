"""Finds Consul services by id, check id, node or host.

The index is needed because agent API requests carry only a service or check id, not the service's name.

A *name* is an index key: a (kind, value) pair. A *departure* records that a host no longer has a service or check id.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from zlib import crc32

import msgspec

from artemis.consul.model import Name
from artemis.consul.registrations import CHECK_PREFIX, Registration, consul_id
from artemis.model import Instance, InstanceKey, canonical

OF_AGENTS: Name = ("api", "agent")
"""Index key shared by all services that were registered through the agent API."""
OF_UNKNOWN_HOSTS: Name = ("api", "lease")
"""Index key shared by the services from version 0.2.0, which did not store the registering host."""

DEPARTURES_MAX = 20_000
DEPARTURE_BYTES_MAX = 2 * 1024 * 1024
"""Bounds of the remembered departures. Part of the log format."""

Departure = tuple[str, Name]
"""The address of a host, and a service id or check id that it had."""


def names_of(instance: Instance, registration: Registration | None) -> tuple[Name, ...]:
    """The index keys of a Consul service. ``registration`` is None for a legacy service whose TTL check is a lease."""
    address = canonical(instance.ip)
    names: list[Name]
    if registration is None or registration.service is None:
        service_id = canonical(consul_id(instance))
        names = [("service", service_id), ("check", CHECK_PREFIX + service_id), ("agent", address), *_of_agent(address)]
        return tuple(names if instance.machine_name else [*names, OF_UNKNOWN_HOSTS])
    names = [("service", canonical(registration.service.id)), ("node", canonical(registration.node.name))]
    names += [("check", canonical(check.id)) for check in registration.checks]
    if registration.agent is not None:
        names += [("agent", canonical(registration.agent)), *_of_agent(address)]
    return tuple(dict.fromkeys(names))


def _of_agent(address: str) -> tuple[Name, Name]:
    return ("address", address), OF_AGENTS


class NameIndex:
    """Maps names to instance keys, and remembers the departures.

    An agent API call may refer to a service whose host is unknown, if no other has its id. That fallback is denied to
    a host that once had the id itself: its late or repeated deregistration would remove the remaining replica.
    Departures are bounded. If one is evicted while its id is in use, the id becomes *contested*: every host counts as
    departed until the last service with that id is gone.
    """

    def __init__(self) -> None:
        self._keys: dict[Name, dict[InstanceKey, None]] = {}
        self._names: dict[InstanceKey, tuple[Name, ...]] = {}
        self.forget_departures()

    def forget_departures(self) -> None:
        self.departures = OrderedDict[Departure, None]()
        """The oldest first. Read only, like ``contested``."""
        self.contested: dict[Name, None] = {}
        self.departures_digest = 0
        self._departure_bytes = 0

    def count(self, name: Name) -> int:
        """The number of services under an index key, which must be canonical."""
        return len(self._keys.get(name, ()))

    def find(self, *names: Name) -> Iterator[InstanceKey]:
        """The services that have all ``names``, in an order that differs between members. Valid until the next entry.

        The smallest set is searched: thousands of hosts may share an id, and one host may have thousands of ids.
        """
        fewest, *others = sorted((self._keys.get((kind, canonical(name)), {}) for kind, name in names), key=len)
        keys = iter(fewest)
        for other in others:
            keys = filter(other.__contains__, keys)
        return keys

    def has_departed(self, host: str, name: Name) -> bool:
        """Whether a host may have had a service or check with this id."""
        name = name[0], canonical(name[1])
        return (canonical(host), name) in self.departures or name in self.contested

    def put(self, key: InstanceKey, names: tuple[Name, ...]) -> None:
        """Give a service these names, or remove it if there are none."""
        former = self._names.get(key, ())
        if names == former:
            return
        kept = set(names)
        for name in former:
            if name not in kept:
                del self._keys[name][key]
                if not self._keys[name]:
                    del self._keys[name]
                    self.contested.pop(name, None)
        for name in names:
            self._keys.setdefault(name, {})[key] = None
        if names:
            self._names[key] = names
        else:
            del self._names[key]
        self.depart(former, kept)

    def depart(self, names: tuple[Name, ...], kept: set[Name]) -> None:
        """Record that the hosts in ``names`` have lost the service and check ids in ``names``, except ``kept``."""
        # Include the instance's own address: calls from there also resolved to this service, and may arrive late too.
        hosts = dict.fromkeys(value for kind, value in names if kind in ("agent", "address"))
        if not hosts:
            return
        for name in names:
            if name[0] in ("service", "check") and name not in kept:
                for host in hosts:
                    self.add_departure((host, name))

    def add_departure(self, departure: Departure) -> None:
        if departure in self.departures:
            self.departures.move_to_end(departure)
            return
        self.departures[departure] = None
        self._count_departure(departure, 1)
        while len(self.departures) > DEPARTURES_MAX or self._departure_bytes > DEPARTURE_BYTES_MAX:
            oldest, _ = self.departures.popitem(last=False)
            self._count_departure(oldest, -1)
            if oldest[1] in self._keys:
                self.contested[oldest[1]] = None

    def _count_departure(self, departure: Departure, sign: int) -> None:
        encoded = msgspec.msgpack.encode(departure)
        self._departure_bytes += sign * len(encoded)
        self.departures_digest += sign * crc32(encoded)
