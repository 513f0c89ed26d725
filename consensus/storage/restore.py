"""Data directories without a running member: the first one of a member that begins with a backup, and what is left in
that of a survivor. A restored member is not admitted yet (``admission``)."""

from __future__ import annotations

from typing import Final

from artemis import snapshot
from artemis.backup import Beginning
from artemis.commands import decode_entry
from artemis.consensus.storage.formats import REGULAR
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.snapshot_store import SnapshotHeader, SnapshotStore, check_formats
from artemis.consensus.world import Disk, Random
from artemis.errors import DataDamaged, InvalidInput
from artemis.registry import Registry

OURS: Final = ("journal-", "snapshot-", "acknowledged.")


def restore(disk: Disk, beginning: Beginning, *, node_id: str, cluster: str, rng: Random, wall_ms: int) -> Registry:
    """Write the state, read it again, and return what was read. Blocks. Consumes ``beginning``.

    Raises ``InvalidInput`` if the directory has data, else ``DataDamaged`` or ``OSError``. Then empty the directory. A
    member that is started nevertheless founds no cluster with the others: its term is not theirs.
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
    return snapshot.decode(SnapshotStore.open(disk, cluster).load()[1])


def read_survivor(disk: Disk, *, node_id: str, cluster: str, rng: Random, wall_ms: int) -> Registry:
    """The state after the last entry in the log, whether it was committed or not: all that was acknowledged is in it.

    Blocks. Raises ``InvalidInput`` if there is no data or the member runs, else ``DataDamaged`` or ``OSError``.
    """
    if not any(name.startswith(OURS) for name in disk.names()):
        raise InvalidInput("data_dir", "has no data of a member")
    journal = Journal.open(disk, node_id=node_id, cluster=cluster, rng=rng, wall_ms=wall_ms, precheck=check_formats)
    try:
        store, registry, index = SnapshotStore.open(disk, cluster), Registry(), 0
        if store.latest is not None:
            header, state = store.load()
            registry, index = snapshot.decode(state), header.index
        if journal.first_index > index + 1:
            raise DataDamaged(f"entries {index + 1} to {journal.first_index - 1} are missing")
        # A log that does not meet the snapshot is older: the process ended before it deleted that.
        is_contiguous = not index or journal.term_at(index) == header.term
        for command, at, _term in journal[:] if is_contiguous else ():
            if at > index and command[:1] == REGULAR and command[1:]:
                registry.apply(at, decode_entry(command[1:]))
        return registry
    finally:
        journal.close()
