"""What ``artemis kv import`` replaces, and whether the cluster can retain enough versions to undo it."""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from artemis.api.cli.api_client import PatientReader, connect, need_leader, read, timeout_s
from artemis.api.cli.commands.kv_versions import hint_restore
from artemis.api.cli.options import options
from artemis.api.cli.output import hint, warn
from artemis.api.cli.permissions import is_denied, write_prefixes
from artemis.api.service.coordination import limits
from artemis.api.service.text import counted, size_text
from artemis.errors import ArtemisError
from artemis.sorted_names import common_prefix

if TYPE_CHECKING:
    from artemis.client import Put

FROM_BACKUP = "artemis kv export --from-backup reads earlier values from a backup."

MANY_KEYS = 100
"""From this many keys on, a request for each could outnumber the pages of the default quota of keys."""
SHORT_PAGE_ROWS = 50

Row = Mapping[str, Any]


@dataclass
class Impact:
    """What is known of an import before its first write. The reads are best-effort."""

    valueless: set[str]
    """The keys whose value in the file is null or missing."""
    with_content: set[str] | None = None
    """The subset of ``valueless`` with a non-empty value in the cluster, or None if it was not read."""
    room_bytes: int | None = None
    """The size of the versions that the cluster can retain for this caller. None if that is unknown."""
    needed_bytes: int = 0
    """The most memory that the versions take while the import is made and then undone, oldest revision first."""
    overwritten: int = 0

    @property
    def exceeds_room(self) -> bool:
        return self.room_bytes is not None and self.needed_bytes > self.room_bytes

    def warn_if_irreversible(self) -> None:
        if self.exceeds_room and self.overwritten and self.room_bytes:  # 0: the operator has turned versions off
            needed, room = size_text(self.needed_bytes), size_text(self.room_bytes)
            warn(
                f"This import overwrites {counted(self.overwritten, 'key')}, and cannot be undone completely: that "
                f"takes {needed} of versions, but your share of key_versions_bytes is {room}. {FROM_BACKUP}"
            )

    def warn_of_emptied(self, written: Sequence[Put]) -> None:
        """Warn of the written keys that had content, but no value in the file."""
        suspects, verb = (self.valueless, "may have lost") if self.with_content is None else (self.with_content, "lost")
        if emptied := [step.key for step in written if step.key in suspects]:
            warn(
                f"{counted(len(emptied), 'key')} {verb} {'its' if len(emptied) == 1 else 'their'} content, because the "
                f"value in the file is null or missing, as for {emptied[0]!r}. See artemis kv history."
            )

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


def assess(batches: Sequence[Sequence[Put]], valueless: set[str]) -> Impact:
    """Compare the transactions of an import with the cluster's keys. Prints nothing."""
    impact = Impact(valueless)
    steps = [step for batch in batches for step in batch]
    if not steps or options().quiet:
        return impact
    need_leader()
    try:
        if is_denied("write-keys", steps[0].key):
            return impact
        room_bytes = read("keys/preview-delete", key=steps[0].key)["room_bytes"]
        surely_fits = len(steps) * 2 * limits.KEY_VALUE_BYTES_MAX <= room_bytes
        wanted = valueless if surely_fits else {step.key for step in steps}
        current = _read_entries(wanted, with_values=False)
        impact.with_content = {key for key in valueless if key in current and current[key]["size"]}
        if not surely_fits:
            needed_bytes, overwritten = _version_bytes(batches, current)
            if room_bytes and needed_bytes > room_bytes and overwritten:
                # Identical puts need no versions. Only the values tell which those are.
                needed_bytes, overwritten = _version_bytes(batches, _read_entries(wanted, with_values=True))
            impact.room_bytes, impact.needed_bytes, impact.overwritten = room_bytes, needed_bytes, overwritten
    except ArtemisError:
        pass  # the write reports the cause
    return impact


def _read_entries(keys: set[str], *, with_values: bool) -> dict[str, Row]:
    """Read those of ``keys`` that exist, with one listing for each prefix of the token."""
    found: dict[str, Row] = {}
    unread = sorted(keys)
    # Short pages bound the other keys that are read along with each wanted one. Many keys get full pages instead,
    # because a request for each of them would take longer than listing what lies between them.
    limit = limits.PAGE_ROWS_MAX if len(keys) >= MANY_KEYS else min(len(keys), SHORT_PAGE_ROWS)
    for permitted in sorted(write_prefixes()):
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
    with PatientReader("/api/keys", timeout_s()) as reader:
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
    """Return ``Impact.needed_bytes``, and the number of existing keys that change."""
    from artemis.key_versions import estimate_write_bytes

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
