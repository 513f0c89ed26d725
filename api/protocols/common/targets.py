"""Instances as other programs see them: with a host, a port, a weight and tags.

Programs refuse a whole answer for one wrong value in it, and silently go on with what they had. So everything is
checked here, and an instance that a view cannot show is left out of that view.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Set
from sys import getsizeof
from typing import Literal

import msgspec

from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.endpoints import Scheme, address_of, endpoint_of
from artemis.api.service.text import is_blank, shown, whole_number
from artemis.api.service.validation import EUREKA_FIELDS
from artemis.model import Instance, InstanceKey, Record, canonical, is_available, key_of

logger = logging.getLogger(__name__)

WEIGHT_MAX = 10_000
REGION = "dc1"
"""What DNS and Consul call the region of a node that has none."""
CONSUL_FIELDS = "consul.agent"
"""Metadata entry of the instances that clients of Consul registered."""
HIDDEN = frozenset((EUREKA_FIELDS, CONSUL_FIELDS))
"""No program is shown these as metadata."""

UP, PULLED_OUT = "up", "pulled-out"
"""Status of an instance that takes requests, and of one that an operator took out of traffic."""

Reason = Literal["no-host", "no-port", "host-name"]
"""Why a view leaves an instance out: it has no usable host or port, or its host is a name where an IP address is
needed."""
NO_PORT: frozenset[Reason] = frozenset(("no-port",))


class Target(msgspec.Struct, frozen=True, gc=False):
    """An instance and the place where it can be reached."""

    record: Record
    instance: Instance
    """The instance of ``record``."""
    host: str
    """An IP address in its shortest spelling, IPv6 without brackets, or a host name."""
    is_name: bool
    port: int
    """0 if the instance has none."""
    scheme: Scheme
    is_out: bool = False
    """An operator took it out of traffic."""

    @property
    def status(self) -> str:
        """In lower case: ``PULLED_OUT``, else as registered, or ``up`` if it was left open."""
        return PULLED_OUT if self.is_out else canonical(self.instance.status) or UP

    @property
    def is_healthy(self) -> bool:
        """Whether it takes requests. Its lease is alive, or it would not be in the registry."""
        return is_available(self.instance, pulled_out=self.is_out)

    @property
    def address(self) -> str:
        """``host:port``, with IPv6 in brackets."""
        return address_of(self.host, self.port)

    @property
    def metadata(self) -> dict[str, str]:
        """The metadata as registered, without empty entries and ``HIDDEN`` ones."""
        return metadata_of(self.instance)

    @property
    def weight(self) -> int:
        """``weight`` in the metadata if that is an integer from 0 to 10,000, else 1."""
        weight = whole_number(self.metadata.get("weight", ""))
        return 1 if weight is None or weight > WEIGHT_MAX else weight

    @property
    def tags(self) -> list[str]:
        """``tags`` in the metadata, split at commas, then every other entry as ``key=value``."""
        return tags_of(self.instance)


SEPARATOR = b",\n"
JSON_LINE = b"%b" + SEPARATOR
"""One element of a JSON list. A fragment of an answer has such a line for each instance."""


def metadata_of(instance: Instance) -> dict[str, str]:
    """As ``Target.metadata``."""
    entries = (instance.metadata or {}).items()
    return {key: value for key, value in entries if value is not None and key not in HIDDEN}


def tags_of(instance: Instance) -> list[str]:
    """As ``Target.tags``."""
    metadata = metadata_of(instance)
    tags = [tag.strip() for tag in metadata.pop("tags", "").split(",") if not is_blank(tag)]
    return tags + [f"{key}={value}" for key, value in metadata.items()]


def target_of(record: Record, *, is_out: bool = False) -> Target | None:
    """The target for an instance; None if it has no usable host."""
    instance = record.instance
    endpoint = endpoint_of(instance)
    return None if endpoint is None else Target(record, instance, *endpoint, is_out)


class LeftOut:
    """Instances that a view cannot show. Each is counted once for a reason, and the log names them."""

    KEPT_BYTES_MAX = 4 * 1024 * 1024
    """For what was counted already: some 10,000 instances. Beyond them, the oldest are counted again."""
    NAMED_MAX = 5

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, Reason]] = Counter()
        """By view and reason."""
        self._known: BoundedCache[tuple[str, Reason, InstanceKey], None] = BoundedCache(
            self.KEPT_BYTES_MAX, lambda key, _: 300 + sum(map(getsizeof, msgspec.structs.astuple(key[2])))
        )

    def targets(
        self, view: str, records: Iterable[Record], out: Set[int] = frozenset(), *, unfit: Set[Reason] = NO_PORT
    ) -> list[Target]:
        """The targets that have a host. Others, and those that are ``unfit``, are noted as left out of ``view``.
        ``out``: leases of those that are out of traffic."""
        found: list[Target] = []
        lacking: dict[Reason, list[Instance]] = {"no-host": [], "no-port": [], "host-name": []}
        for record in records:
            target = target_of(record, is_out=record.lease_id in out)
            if target is None:
                lacking["no-host"].append(record.instance)
            elif not target.port and "no-port" in unfit:
                lacking["no-port"].append(record.instance)
            elif target.is_name and "host-name" in unfit:
                lacking["host-name"].append(record.instance)
            else:
                found.append(target)
        for reason, instances in lacking.items():
            self.add(view, reason, instances)
        return found

    def add(self, view: str, reason: Reason, instances: Iterable[Instance]) -> None:
        """Note that ``view`` leaves out ``instances``. One line in the log names the first of those that are new."""
        new: list[Instance] = []
        for instance in instances:
            key = (view, reason, key_of(instance))
            if key not in self._known:
                self._known.put(key, None)
                new.append(instance)
        if new:
            self.counts[view, reason] += len(new)
            names = [f"{shown(each.service_id)} {shown(each.instance_id)}" for each in new[: self.NAMED_MAX]]
            more = f" and {len(new) - len(names)} more" if len(new) > len(names) else ""
            logger.warning("%s does not show %s%s: %s", view, ", ".join(names), more, reason)
