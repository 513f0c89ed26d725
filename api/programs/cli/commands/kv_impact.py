"""Checks ``artemis kv import`` before its first write: what it replaces, and whether it fits and can be undone.

An import that would exceed a quota or a team's share changes nothing. A large one takes several transactions, though,
so an outage can still stop it midway.
"""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from artemis.api.common.coordination import limits
from artemis.api.common.text import counted, size_text
from artemis.api.programs.cli.api_client import ReportReader, connect, need_leader, read, timeout_s
from artemis.api.programs.cli.commands.kv_quotas import Quotas
from artemis.api.programs.cli.commands.kv_versions import hint_restore
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, hint
from artemis.api.programs.cli.permissions import write_prefixes
from artemis.api.programs.cli.quoting import command_line
from artemis.common.sorted_names import common_prefix
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.client import Put

FROM_BACKUP = "artemis kv export --from-backup reads earlier values from a backup."

MANY_KEYS = 100
"""From this many keys on, a request for each could outnumber the pages of the default quota of keys."""
SHORT_PAGE_ROWS = 50
STEP_OVERHEAD_BYTES = 64
"""Upper bound on the bytes that encoding adds to the key and value of one transaction step."""

Row = Mapping[str, Any]


@dataclass
class ImportPlan:
    """The transactions of an import, and what is known before the first."""

    batches: list[list[Put]]
    expected_revisions: dict[str, int] = field(default_factory=dict)
    """The revisions at which the keys without a value in the file were found empty, or with 0 missing."""
    room_bytes: int | None = None
    """The size of the versions that the cluster can retain for this caller. None if it is certainly enough."""
    needed_bytes: int = 0
    """The most memory that the versions take while the import is made and then undone, oldest revision first."""
    overwritten: int = 0

    @property
    def exceeds_room(self) -> bool:
        return self.room_bytes is not None and self.needed_bytes > self.room_bytes

    def conditions_of(self, batch: Sequence[Put]) -> dict[str, int]:
        """The conditions that keep a null from emptying a key that somebody has written since the check."""
        return {step.key: self.expected_revisions[step.key] for step in batch if step.key in self.expected_revisions}

    def undo_advice(self, revisions: Sequence[int]) -> str:
        """The end of the message about a failed import. Sends no request, because the cluster may be down."""
        if not revisions:
            return ""
        if self.exceeds_room and self.overwritten:
            return f". The versions do not suffice to undo that; {FROM_BACKUP}"
        advice = f". To undo that, run {command_line('kv undo', [str(revisions[0])])}"
        if len(revisions) > 1:
            advice += f" and then the same for each of these revisions: {' '.join(map(str, revisions[1:]))}"
        return advice

    def hint_reversal(self, steps: Sequence[Put], revisions: Sequence[int]) -> None:
        """Say how to revert an import that took several revisions. Each way is tried in a dry run first."""
        if len(revisions) < 2 or options().quiet:
            return
        can_restore = hint_restore([step.key for step in steps], revisions[0] - 1)
        if not self.exceeds_room and _can_undo(revisions):
            hint(
                f"The import took several revisions, which kv undo reverts one by one: {' '.join(map(str, revisions))}"
            )
        elif not can_restore:
            has_only_new_keys = self.room_bytes is not None and not self.overwritten
            advice = "It overwrote no key." if has_only_new_keys else FROM_BACKUP
            hint(f"The import took {len(revisions)} revisions, and kv undo may not revert them all. {advice}")


def plan_import(steps: list[Put], valueless: set[str], *, force: bool) -> ImportPlan:
    """Compare an import with the cluster's keys. Raises ``CommandError`` if it would lose data or exceed a quota."""
    if not steps:
        return ImportPlan([])
    need_leader()
    allowed = tuple(write_prefixes())
    # This read requires the permission to write. Ask about a key that the token does not cover, if there is one, so
    # that the node denies it before anything is written.
    probe = next((step.key for step in steps if not step.key.startswith(allowed)), steps[0].key)
    room_bytes = read("keys/preview-delete", key=probe)["room_bytes"]
    guarded = set() if force else valueless
    plan = ImportPlan(list(_batches(steps, guarded)))

    # Reading the current keys is slow, so skip it if the import fits whatever they are.
    quotas = Quotas(read("keys/quota")) if len(plan.batches) > 1 else None  # one transaction is refused as a whole
    fits_quotas = quotas is None or quotas.excess(steps, {}) is None
    fits_versions = len(steps) * 2 * limits.KEY_VALUE_BYTES_MAX <= room_bytes
    wanted = guarded if fits_quotas and fits_versions else {step.key for step in steps}
    current = _read_entries(wanted, with_values=False)

    if emptied := sorted(key for key in guarded if key in current and current[key]["size"]):
        raise CommandError(
            f"{counted(len(emptied), 'key')} with content would be emptied, because the value in the file is null or "
            f'missing, as for {emptied[0]!r}; nothing was changed. If that is intended, write "" or use --force',
            EXIT_USAGE,
        )
    plan.expected_revisions = {key: current[key]["revision"] if key in current else 0 for key in guarded}

    if quotas is not None and not fits_quotas:
        sizes = {key: row["size"] for key, row in current.items()}
        if excess := quotas.excess(steps, sizes):
            raise CommandError(f"{excess}; nothing was changed", code="quota")
        # Each transaction must fit too, so the values that shrink go first.
        steps = sorted(steps, key=lambda step: len(step.value) >= sizes.get(step.key, 0))
        plan.batches = list(_batches(steps, guarded))

    if not fits_versions:
        plan.room_bytes = room_bytes
        plan.needed_bytes, plan.overwritten = _version_bytes(plan.batches, current)
        if room_bytes and plan.exceeds_room and plan.overwritten:
            # Identical puts need no versions. Only the values tell which those are.
            plan.needed_bytes, plan.overwritten = _version_bytes(plan.batches, _read_entries(wanted, with_values=True))
    if room_bytes and plan.exceeds_room and plan.overwritten and not force:  # 0: the operator has turned versions off
        raise CommandError(
            f"this import overwrites {counted(plan.overwritten, 'key')}, and cannot be undone completely: that takes "
            f"{size_text(plan.needed_bytes)} of versions, but your share of key_versions_bytes is "
            f"{size_text(room_bytes)}; nothing was changed. Save the keys with artemis kv export, and use --force",
            code="irreversible",
        )
    return plan


def _batches(steps: list[Put], guarded: set[str]) -> Iterator[list[Put]]:
    """Split steps into transactions within the limits. The keys in ``guarded`` also get a condition."""
    batch: list[Put] = []
    batch_bytes = 0
    for step in steps:
        step_bytes = len(step.key.encode()) + len(step.value) + STEP_OVERHEAD_BYTES
        if step.key in guarded:
            step_bytes *= 2
        if len(batch) == limits.OPERATIONS_MAX or batch_bytes + step_bytes > limits.TRANSACTION_BYTES_MAX:
            yield batch
            batch, batch_bytes = [], 0
        batch.append(step)
        batch_bytes += step_bytes
    if batch:
        yield batch


def _read_entries(keys: set[str], *, with_values: bool) -> dict[str, Row]:
    """Read those of ``keys`` that exist, with one listing for each prefix of the token."""
    found: dict[str, Row] = {}
    unread = sorted(keys)
    # Short pages bound the other keys that are read along with each wanted one. Many keys get full pages instead,
    # because a request for each of them would take longer than listing what lies between them.
    limit = limits.PAGE_ROWS_MAX if len(keys) >= MANY_KEYS else min(len(keys), SHORT_PAGE_ROWS)
    # Keys are left for "" only if the cluster does not enforce access.
    for permitted in (*sorted(write_prefixes()), ""):
        if covered := [key for key in unread if key.startswith(permitted)]:
            rows = _list_from_each(covered, limit, with_values=with_values)
            found |= {each["key"]: each for each in rows if each["key"] in keys}
            unread = [key for key in unread if not key.startswith(permitted)]
    return found


def _list_from_each(keys: Sequence[str], limit: int, *, with_values: bool) -> Iterator[Row]:
    """Yield pages of the cluster's keys that include those of the sorted ``keys``.

    Each page begins at the first of ``keys`` that no earlier page has reached, and so skips the keys before that.
    """
    query: dict[str, str | int] = {"limit": limit, "values": str(with_values).lower(), "partial": "true"}
    query |= {"prefix": common_prefix(keys[0], keys[-1]), "consistency": "linearizable"}
    position, cursor = 0, ""
    with ReportReader("/api/keys", timeout_s()) as reader:
        while position < len(keys):
            query["after"] = max(cursor, _just_before(keys[position]))
            page = reader.get(query).content
            yield from page["entries"]
            cursor = page.get("next") or ""
            position = bisect_right(keys, cursor) if cursor else len(keys)


def _just_before(key: str) -> str:
    """A cursor that sorts before ``key``, and after any realistic name before it. Keys have no control characters."""
    previous = "\ud7ff" if key[-1] == "\ue000" else chr(ord(key[-1]) - 1)  # UTF-8 has no surrogates
    return f"{key[:-1]}{previous}\U0010ffff"


def _version_bytes(batches: Sequence[Sequence[Put]], current: Mapping[str, Row]) -> tuple[int, int]:
    """Return ``ImportPlan.needed_bytes``, and the number of existing keys that change."""
    from artemis.keys.versions import estimate_write_bytes

    needed_bytes = overwritten = 0
    for batch in batches:
        changed = old_bytes = new_bytes = 0
        for step in batch:
            entry = current.get(step.key)
            has_value = entry is not None and entry.get("value") is not None
            if entry and has_value and (b64decode(entry["value"]), entry["flags"]) == (step.value, step.flags):
                continue
            changed += 1
            overwritten += 0 if entry is None else 1
            old_bytes += len(step.key.encode()) + (0 if entry is None else entry["size"])
            new_bytes += len(step.key.encode()) + len(step.value)
        # The import retains the old values. Its undo replaces those versions with the new values.
        if changed:
            needed_bytes += estimate_write_bytes(len(batch), changed, max(old_bytes, new_bytes))
    return needed_bytes, overwritten


def _can_undo(revisions: Sequence[int]) -> bool:
    try:
        with connect() as client:
            for revision in revisions:
                client.request("/api/keys/preview-undo", {"revision": revision})
    except ArtemisError:
        return False
    return True
