"""The validated settings of the bridge, and what it reports about itself.

With ``--service``, the copies of other services are left alone: they expire, or need ``--clean``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Literal, get_args

from artemis.api.programs.bridge.adapter import Key
from artemis.api.programs.mirror.status import BaseStatus, Problem

Direction = Literal["in", "out"]
Reason = Literal["source", "registry", "hidden", "keys", "settling", "skipped", "rejected", "pulled-out"]
NAMED_MAX = 20
"""How many instances of one kind of problem are named one by one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """What to copy."""

    name: str
    """Marks the copies of this bridge. Replicas share it."""
    directions: tuple[Direction, ...] = ("in", "out")
    services: tuple[str, ...] = ()
    """Patterns in lower case. An empty tuple selects every service."""
    key_prefixes: tuple[str, ...] = ()
    """The keys to copy from Consul."""
    left_key_prefixes: tuple[str, ...] = ()
    """The keys that may stay behind in Consul."""
    region: str | None = None
    interval_s: float = 1.0
    ttl_s: int = 120
    settle_s: float | None = None
    """How long copies of missing instances stay after a registry may have lost data. None: that registry's default."""

    @property
    def lock_name(self) -> str:
        return f"artemis-bridge/{self.name}"

    def selects(self, service_id: str) -> bool:
        """Whether a service id in lower case is copied."""
        return not self.services or any(fnmatchcase(service_id, pattern) for pattern in self.services)


class Status(BaseStatus):
    """The status of ``artemis bridge``."""

    def __init__(self, settings: Settings) -> None:
        super().__init__("bridge", settings.directions, get_args(Reason), ("source", "registry", "hidden"))
        self.originals = self.gauge("originals", "Instances that register by themselves, on each side.", "side")

    def report_instances(self, direction: Direction, source: str, reason: Reason, why: Mapping[Key, str]) -> None:
        """Report a problem for each of the first ``NAMED_MAX`` instances, and one summary for the rest."""
        keys = sorted(why)
        # With repr, because ids and reasons come from other systems and may contain line breaks.
        problems = [Problem(reason, f"{str(key)[:300]!r}: {why[key][:300]!r}", 1) for key in keys[:NAMED_MAX]]
        if (more := len(keys) - NAMED_MAX) > 0:
            problems.append(Problem(reason, f"{more} more instances are {reason}; --check lists them", more))
        self.report(direction, source, problems)
