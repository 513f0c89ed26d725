"""Offline access to a data directory: creating one from a backup, and reading that of a surviving member.

A restored member does not rejoin its old cluster: it bootstraps a new cluster with the other restored members.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from artemis import snapshot
from artemis.cluster.backup import InitialState
from artemis.commands import LOG_FORMAT, decode_entry
from artemis.consensus.environment import Disk, Random
from artemis.consensus.storage.formats import REGULAR
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.snapshot_store import SnapshotHeader, SnapshotStore, check_formats
from artemis.errors import DataDamaged, InvalidInput
from artemis.registry import Registry

OURS: Final = ("journal-", "snapshot-", "acknowledged.")
"""Name prefixes of the files that hold a member's Raft state."""


class EntryFailed(Exception):
    """The state machine raised on a log entry. The state may be half changed, and must not be used."""

    def __init__(self, index: int, cause: Exception, unapplied: Sequence[tuple[int, bytes]] = ()) -> None:
        """``unapplied``: the index and the payload of this entry and of all later ones, if the whole log was read."""
        super().__init__(
            f"log entry {index} cannot be applied ({type(cause).__name__}: {cause}); "
            'see "An entry that cannot be applied" in docs/recovery.md'
        )
        self.index = index
        self.unapplied = unapplied


def restore(disk: Disk, beginning: InitialState, *, node_id: str, cluster: str, rng: Random, wall_ms: int) -> Registry:
    """Write a state into an empty directory, and return it as read back. Blocks. Consumes ``beginning``.

    Raises ``InvalidInput`` if the directory has data, else ``DataDamaged`` or ``OSError``. After a failure, empty the
    directory. The term is written last, so a half-restored member cannot bootstrap with the others.
    """
    if found := [name for name in disk.names() if name.startswith(OURS)]:
        raise InvalidInput("data_dir", f"must be empty, and has {found[0]}")
    state, term = beginning
    journal = Journal.open(disk, node_id=node_id, cluster=cluster, rng=rng, wall_ms=wall_ms)
    try:
        # Nobody applies these entries: the snapshot covers them.
        entries = [(b"", index, term) for index in (state.applied_index - 1, state.applied_index)]
        header = SnapshotHeader(cluster, state.applied_index, term, entries[0], entries[1])
        SnapshotStore.create(disk, header, snapshot.encode(state))
        journal.reset(entries)
        journal.setCurrentTerm(term, None)
    finally:
        journal.close()
    return snapshot.decode(SnapshotStore.open(disk, cluster).stream()[1])


def read_survivor(
    disk: Disk,
    *,
    node_id: str,
    cluster: str,
    rng: Random,
    wall_ms: int,
    before: int | None = None,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> Registry:
    """Return the registry after the last entry in the log, committed or not. Blocks.

    The commit index is not stored, and any entry may have been acknowledged, so all of them are applied.
    ``before``: leave out the entry with this index, which must be later than the snapshot, and all that follow it.
    ``on_progress`` gets the number of applied entries, and of all that follow the snapshot.

    Raises ``InvalidInput`` if there is no data or the member runs, else ``EntryFailed``, ``DataDamaged`` or
    ``OSError``.
    """
    if not any(name.startswith(OURS) for name in disk.names()):
        raise InvalidInput("data_dir", "has no data of a member")
    journal = Journal.open(disk, node_id=node_id, cluster=cluster, rng=rng, wall_ms=wall_ms, precheck=check_formats)
    try:
        store, registry, index = SnapshotStore.open(disk, cluster), Registry(), 0
        if store.latest is not None:
            header, state = store.stream()
            registry, index = snapshot.decode(state), header.index
        if journal.first_index > index + 1:
            raise DataDamaged(f"entries {index + 1} to {journal.first_index - 1} are missing")
        # A log that does not match the snapshot is stale: the process died after installing the snapshot.
        is_contiguous = not index or journal.term_at(index) == header.term
        # The explicit end matters: the journal truncates an open-ended slice to SLICE_ENTRIES_MAX entries.
        log = journal[: len(journal)] if is_contiguous else []
        entries = ((at, data[1:]) for data, at, _term in log if at > index and data[:1] == REGULAR and len(data) > 1)
        for at, payload in entries:
            if at == before:
                break
            try:
                registry.apply(at, decode_entry(payload))
            except Exception as exc:
                # ``EntryFailed`` would suggest discarding the entry, but a newer version or a machine with more memory
                # can apply it.
                if payload[0] > LOG_FORMAT or isinstance(exc, MemoryError):
                    raise
                raise EntryFailed(at, exc, [(at, payload), *entries]) from exc
            on_progress(at - index, log[-1][1] - index)
        return registry
    finally:
        journal.close()
