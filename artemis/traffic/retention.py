"""Forgets groups and route rules, so that new names do not fill the management plane. Since ``formats.FORGETTING``.

The Java server keeps a deleted group or rule, and its clients expect to get it back with its id and content when they
create it again. The commands of Artemis create such rows only as a means. So there are three cases:

- A group that Artemis created itself is forgotten as soon as nothing refers to it.
- A rule that Artemis created and deleted is *expendable*. The latest ones stay, within ``EXPENDABLE_BYTES_MAX``.
- Any other deleted row stays until a write needs its room. The lowest ids go first.

An id is never used again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis.model import canonical
from artemis.part import SectionReader
from artemis.traffic.forgotten import ForgottenRow, ForgottenRows, Kind
from artemis.traffic.model import Group, GroupKey, RouteRule
from artemis.traffic.operation_log import OperationLog
from artemis.traffic.operations import OperationTable
from artemis.traffic.routes import ACTIVE, WEIGHTED
from artemis.traffic.routing import Routing, ScopedName

# These bounds are part of the log format.
EXPENDABLE_BYTES_MAX = 512 * 1024
SERVICE_BYTES = 1_024
"""What an expendable rule is charged for its service, which stays in the catalog even without instances."""
REVIEWED_ROWS_MAX = 500
"""About how many rows from earlier formats one log entry reviews."""

_encoder = msgspec.msgpack.Encoder()


class Retention:
    """Decides which rows to forget, and removes them."""

    def __init__(self, routing: Routing, operations: OperationTable, log: OperationLog) -> None:
        self._routing = routing
        self._operations = operations
        self._log = log
        self.is_active = False
        self.forgotten = ForgottenRows()
        """Read only."""
        self._expendable = OrderedDict[ScopedName, int]()
        """The bytes that each expendable rule is charged, in order of deletion."""
        self._expendable_bytes = 0
        self._expendable_digest = 0
        self._to_review: list[str] = []
        """The services whose rows date from earlier formats and have not been reviewed, in reverse order."""
        self._affected: dict[str, None] = {}

    @property
    def has_work(self) -> bool:
        return bool(self._to_review)

    @property
    def deleted_bytes(self) -> int:
        """The size of the rows that ``make_room`` can forget. 0 in earlier formats."""
        return self._routing.groups.deleted_bytes + self._routing.rules.deleted_bytes if self.is_active else 0

    def activate(self, service_ids: Iterable[str]) -> None:
        """Begin to forget rows, and queue the services that may have some from earlier formats."""
        self.is_active = True
        self._to_review = list(dict.fromkeys(service_ids))[::-1]

    def take_affected(self) -> dict[str, None]:
        """The services that have lost a row or were reviewed since the last call. Call it before a command ends."""
        self.forgotten.trim(self._log.dropped_count)
        affected, self._affected = self._affected, {}
        return affected

    def review(self, rules: Iterable[ScopedName], groups: Iterable[GroupKey], *, is_java: bool) -> None:
        """Forget what a change of these rules and groups has made unnecessary. ``is_java``: that API has made it."""
        for key in rules:
            self._set_expendable(key, None if is_java else self._charge(key))
        self._forget_unused(groups)
        while self._expendable_bytes > EXPENDABLE_BYTES_MAX:
            self._forget_oldest_expendable()

    def review_earlier_rows(self) -> int:
        """Review the next queued services. Returns the number of their rows."""
        count = 0
        while self._to_review and count < REVIEWED_ROWS_MAX:
            service_id = self._to_review.pop()
            deleted = [rule for rule in self._routing.rules.of_service(service_id) if rule.deleted]
            groups = [group.key.canonical for group in self._routing.groups.of_service(service_id)]
            self.review([ScopedName(service_id, canonical(rule.name)) for rule in deleted], groups, is_java=False)
            self._affected[service_id] = None
            count += 1 + len(deleted) + len(groups)
        return count

    def make_room(self, bytes_max: int) -> None:
        """Forget deleted rows until all rows together have at most this size, or none is left."""
        rules, groups = self._routing.rules, self._routing.groups
        while self._operations.size_bytes + self._routing.size_bytes > bytes_max:
            rule, group = rules.first_deleted(), groups.first_deleted()
            if self._expendable:
                self._forget_oldest_expendable()
            elif rule is not None and (group is None or rules[rule].id <= groups[group].id):
                self._forget_rule(rule)
            elif group is not None:
                self._unlink(group)
                self._forget_group(group)
            else:
                return

    # Rules

    def _charge(self, key: ScopedName) -> int | None:
        """The bytes that a rule is charged if it is deleted, and has nothing that only Java's API can write."""
        rule = self._routing.rules.get(key)
        if rule is None or not rule.deleted or not rule.links:
            return None
        groups = [self._routing.groups[link.group] for link in rule.links]
        if (rule.description, rule.status, rule.strategy) != (None, ACTIVE, WEIGHTED) or not all(
            map(_is_plain, groups)
        ):
            return None
        return SERVICE_BYTES + len(_encoder.encode((rule, groups)))

    def _set_expendable(self, key: ScopedName, charge: int | None) -> None:
        if (former := self._expendable.pop(key, None)) is not None:
            self._expendable_bytes -= former
            self._expendable_digest -= crc32(_encoder.encode((key, former)))
        if charge is not None:
            self._expendable[key] = charge
            self._expendable_bytes += charge
            self._expendable_digest += crc32(_encoder.encode((key, charge)))

    def _forget_oldest_expendable(self) -> None:
        key = next(iter(self._expendable))
        self._set_expendable(key, None)
        if self._charge(key) is not None:  # Java's API may have edited one of its groups since
            self._forget_rule(key)

    def _forget_rule(self, key: ScopedName) -> None:
        rule = self._routing.rules[key]
        self._routing.rules.drop(key)
        self._note("rule", rule.id, rule.service_id, rule.name)
        self._forget_unused(link.group for link in rule.links)

    # Groups

    def _forget_unused(self, keys: Iterable[GroupKey]) -> None:
        linked: dict[str, set[GroupKey]] = {}
        for key in keys:
            group = self._routing.groups.get(key)
            if group is None or not _is_plain(group) or key.target in self._operations:
                continue
            if key.service_id not in linked:
                linked[key.service_id] = _linked_groups(self._routing.rules.of_service(key.service_id))
            if key not in linked[key.service_id]:
                self._forget_group(key)

    def _unlink(self, key: GroupKey) -> None:
        """Remove the links and operations of a deleted group. They have no effect while it is deleted."""
        self._operations.drop(key.target)
        for rule in self._routing.rules.of_service(key.service_id):
            links = tuple([link for link in rule.links if link.group != key])
            if len(links) < len(rule.links):
                self._routing.rules.put(ScopedName(key.service_id, canonical(rule.name)), replace(rule, links=links))

    def _forget_group(self, key: GroupKey) -> None:
        group = self._routing.groups[key]
        self._routing.groups.drop(key)
        self._note("group", group.id, key.service_id, group.key.name)

    def _note(self, kind: Kind, row_id: int, service_id: str, name: str) -> None:
        self.forgotten.add(ForgottenRow(kind, row_id, service_id, name, self._log.written_count))
        self._affected[canonical(service_id)] = None

    # Digests and snapshots

    def digest(self) -> tuple[int, int, int]:
        return self._expendable_digest, self.forgotten.digest, len(self._to_review)

    def rows(self) -> Iterator[object]:
        """The rows of the snapshot: their three counts, the expendable rules, the names, and the queued services."""
        counts = len(self._expendable), len(self.forgotten), len(self._to_review)
        return iter([counts, *self._expendable.items(), *self.forgotten, *self._to_review])

    def restore(self, reader: SectionReader) -> None:
        self.is_active = True
        expendable_count, forgotten_count, review_count = reader.row(tuple[int, int, int])
        for _ in range(expendable_count):
            self._set_expendable(*reader.row(tuple[ScopedName, int]))
        for _ in range(forgotten_count):
            self.forgotten.add(reader.row(ForgottenRow))
        self._to_review = [reader.row(str) for _ in range(review_count)]


def _is_plain(group: Group) -> bool:
    """Whether Artemis has created a group, and nobody has added to it. Java's API requires an ``app_id``."""
    return not group.app_id and not group.tags and not group.members


def _linked_groups(rules: Iterable[RouteRule]) -> set[GroupKey]:
    return {link.group for rule in rules for link in rule.links}
