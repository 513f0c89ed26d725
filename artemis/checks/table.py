"""All health checks by id, with their timers and their digest."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice
from zlib import crc32

import msgspec

from artemis.checks.definitions import CheckDefinition
from artemis.leases.queues import LeaseQueue
from artemis.model import CheckStatus, InstanceKey, Verdict
from artemis.teams.accounts import Accounts

JOURNAL_MAX = 10_000
"""Number of changes that ``CheckTable.changed_since`` remembers."""

RATE_UNIT = 1_000_000
"""``probe_rate`` of one probe per second. Rates are integers, so that their sum does not depend on their order."""

NODES = "Consul nodes"
"""Placeholder service id for the checks of Consul nodes. It cannot collide, because canonical ids are in lower case."""

_encoder = msgspec.msgpack.Encoder()


def node_key(name: str) -> InstanceKey:
    """``Check.key`` of the checks of a node (canonical name)."""
    return InstanceKey("", NODES, name)


class Check(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One health check of a registered instance or a node. A new definition or target address gets a new id."""

    key: InstanceKey
    definition: CheckDefinition
    status: CheckStatus
    """The publicly visible status, which is also stored in the instance's record."""
    since_ms: int
    """Lease-clock time at which the check got its verdict or, if it is failing, was last registered."""
    step: int = 0
    """Change counter. A probe result carries the step that its prober saw, so that stale results can be ignored."""
    suspect: str | None = None
    """The member that has seen the check fail, until another one confirms or overrules that."""
    doubted: tuple[str, ...] = ()
    """Members whose failure reports another member overruled, the latest last. They are chosen last to probe this
    check."""
    reported: bool = False
    """Whether the instance has ever reported to this TTL check."""
    in_outage: bool = False
    """Whether the check has been ``held`` (kept listed by self-preservation) since its target stopped responding."""

    @property
    def id(self) -> int:
        return self.status.id

    @property
    def node_name(self) -> str | None:
        """The node that has this check. None for the check of an instance."""
        return self.key.instance_id if self.key.service_id == NODES else None

    @property
    def verdict(self) -> Verdict:
        return self.status.verdict


def probe_rate(definitions: Iterable[CheckDefinition]) -> int:
    """The probes that these checks need while they pass, in ``RATE_UNIT`` per second."""
    return sum(map(probe_rate_of, definitions))


def probe_rate_of(definition: CheckDefinition) -> int:
    """``probe_rate`` of one check."""
    if definition.type == "ttl":
        return 0
    interval_ms = definition.interval_ms
    return 1_000 * RATE_UNIT // (interval_ms if interval_ms > 0 else 1)


class CheckTable:
    """Checks by id, in order of their ids. Digests are sums of checksums, so they update incrementally."""

    def __init__(self) -> None:
        self.by_id: dict[int, Check] = {}
        """Callers must not modify this or any other attribute."""
        self.probed_count = 0
        """Number of checks that members probe, which are all but TTL checks."""
        self.probe_rate = 0
        self.outage_count = 0
        """Number of checks with ``in_outage``."""
        self.verdict_counts: dict[Verdict, int] = dict.fromkeys(
            ("starting", "passing", "warning", "held", "failing"), 0
        )
        self.digest = 0
        self.definitions_digest = 0
        self.version = 0
        """Number of changes of this object. Not replicated: a node that loads a snapshot has a new table."""
        self.accounts: Accounts | None = None
        """``State.accounts``. The part ``Teams`` sets both."""
        self._journal = deque[int](maxlen=JOURNAL_MAX)

    def changed_since(self, version: int) -> set[int] | None:
        """Ids of the checks that were added, changed or removed after ``version``. None if that is too long ago."""
        count = self.version - version
        return set(islice(reversed(self._journal), count)) if 0 <= count <= len(self._journal) else None

    def put(self, check: Check) -> None:
        """Add a check with an id above all others, or replace the one with its id."""
        # One entry can put and remove 20,000 checks, so these methods read fields instead of calling properties.
        check_id = check.status.id
        former = self.by_id.get(check_id)
        if former is None:
            self._count_definition(check, 1)
        else:
            self._count_state(former, -1)
        self.by_id[check_id] = check
        self._count_state(check, 1)
        self.version += 1
        self._journal.append(check_id)

    def remove(self, check_id: int) -> None:
        check = self.by_id.pop(check_id)
        self._count_definition(check, -1)
        self._count_state(check, -1)
        self.version += 1
        self._journal.append(check_id)

    def _count_definition(self, check: Check, sign: int) -> None:
        definition = check.definition
        rate = 0
        if definition.type != "ttl":
            rate = sign * probe_rate_of(definition)
            self.probed_count += sign
            self.probe_rate += rate
        if self.accounts is not None:
            used = self.accounts.of_service[check.key.service_id].used
            used["checks"] += sign
            used["probes"] += rate
        self.definitions_digest += sign * crc32(_encoder.encode((check.key, definition)))

    def _count_state(self, check: Check, sign: int) -> None:
        self.verdict_counts[check.status.verdict] += sign
        if check.in_outage:
            self.outage_count += sign
        self.digest += sign * crc32(_encoder.encode(check))


class Timers:
    """At most one deadline for each check id. Postponing a deadline, as every TTL report does, is cheap."""

    def __init__(self) -> None:
        self.due_ms: dict[int, int] = {}
        """Read only."""
        self._queue = LeaseQueue()
        self._queued_ms: dict[int, int] = {}
        """The time under which each id is queued, at most its deadline. Other items of the queue are stale."""

    def set(self, check_id: int, due_ms: int) -> None:
        self.due_ms[check_id] = due_ms
        queued_ms = self._queued_ms.get(check_id)
        if queued_ms is None or due_ms < queued_ms:
            self._push(check_id, due_ms)
            self._queue.compact(self._is_current, len(self.due_ms))

    def cancel(self, check_id: int) -> None:
        if self.due_ms.pop(check_id, None) is not None:
            del self._queued_ms[check_id]
            self._queue.compact(self._is_current, len(self.due_ms))

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether a deadline may be reached at ``clock_ms``. May return false positives, never false negatives."""
        return self._queue.first(clock_ms) is not None

    def take(self, clock_ms: int) -> int | None:
        """Remove and return the due id with the smallest (deadline, id), or None. All nodes get the same one."""
        while (first := self._queue.first(clock_ms)) is not None:
            self._queue.pop()
            queued_ms, check_id = first
            if not self._is_current(queued_ms, check_id):
                continue
            if self.due_ms[check_id] == queued_ms:
                self.cancel(check_id)
                return check_id
            self._push(check_id, self.due_ms[check_id])
        return None

    def _push(self, check_id: int, due_ms: int) -> None:
        self._queued_ms[check_id] = due_ms
        self._queue.push(due_ms, check_id)

    def _is_current(self, queued_ms: int, check_id: int) -> bool:
        return self._queued_ms.get(check_id) == queued_ms
