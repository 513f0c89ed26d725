"""Planted bugs in the journal, snapshots, bootstrap, and the handling of disk failures."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from artemis import snapshot
from artemis.api.jobs.backups import BackupSchedule
from artemis.consensus import rollback_detection
from artemis.consensus.bootstrap import Bootstrap
from artemis.consensus.durability import Durability, Outbox
from artemis.consensus.environment import Disk, DiskQueue
from artemis.consensus.members import initial_configuration
from artemis.consensus.messages import Message, SnapshotChunk, SnapshotReply, StateDigest
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.elections import Elections
from artemis.consensus.settings import Limits
from artemis.consensus.snapshotting import SnapshotManager
from artemis.consensus.storage import journal, records, recovery, segments
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.records import DecodeFailure, Record, Start, Vote
from artemis.consensus.storage.segments import SegmentWriter
from artemis.consensus.storage.snapshot_store import SnapshotStore
from artemis.registry import FrozenState
from tests.simulation.harness.disk import SimFile
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant

DAMAGE = "property/test_journal_damage.py::test_"
SNAPSHOTTING = "simulation/test_snapshotting.py::test_"
ADMISSION = "simulation/test_bootstrap.py::test_"
RESTORED = "simulation/test_restored.py::test_"
OFTEN = Limits(snapshot_log_entries=30, snapshot_trailing_entries=1, snapshot_chunk_bytes=512)

LOST = "refuses to start|had told others|lacks it|without the|on the disks of|stops itself"

# the journal


@mutant("D1", "segments.SegmentWriter.append", Seeds(faults("power-cut", "power-cut-all"), LOST))
def never_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SimFile, "sync", lambda self: None)


@mutant(
    "D4", "journal.Journal.setCurrentTerm", Seeds(faults("kill"), "had told others of term|after voting for", known=16)
)
def do_not_write_votes(patch: pytest.MonkeyPatch) -> None:
    guarded = Journal._enqueue

    def forgetful(self: Journal, record: Record, low: int) -> None:
        if not isinstance(record, Vote):
            guarded(self, record, low)

    patch.setattr(Journal, "_enqueue", forgetful)


@mutant("D3", "recovery.recover", Named(DAMAGE + "what_is_written_after_a_cut_is_all_that_is_read_later"))
def leave_a_torn_end_where_it_is(patch: pytest.MonkeyPatch) -> None:
    guarded = recovery._Replay.segment

    def keeping(self: Any, number: int, cluster: str, node_id: str) -> None:
        guarded(self, number, cluster, node_id)
        self.newest_bytes = self._disk.read(segments.segment_name(number))

    patch.setattr(recovery._Replay, "segment", keeping)


@mutant(
    "D3",
    "recovery._Replay._cut_or_refuse",
    Named(DAMAGE + "every_flipped_bit_is_refused_or_cuts_only_what_no_mark_covers"),
)
def cut_a_damaged_middle(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(records, "find_mark", lambda data, seed, offset: None)


@mutant(
    "D3",
    "records.decode",
    Named("unit/consensus/storage/test_records.py::test_no_flipped_bit_and_no_shorter_prefix_decodes"),
)
def believe_any_checksum(patch: pytest.MonkeyPatch) -> None:
    def trusting(data: bytes, seed: int, offset: int) -> tuple[int, bytes, int] | DecodeFailure:
        if offset + 9 > len(data):
            return DecodeFailure("the file ends inside a record")
        size, kind, _ = records._FRAME.unpack_from(data, offset)
        end = offset + 9 + size
        return (
            (kind, data[offset + 9 : end], end) if end <= len(data) else DecodeFailure("the file ends inside a record")
        )

    patch.setattr(records, "_unframe", trusting)


@mutant(
    "D3",
    "recovery.recover",
    Named(
        "unit/consensus/storage/test_journal.py::test_what_a_failed_sync_left_in_memory_is_written_again_before_it_is_vouched_for",
        sees="DataDamaged",
    ),
)
def trust_what_reads_back_after_a_failed_sync(patch: pytest.MonkeyPatch) -> None:
    guarded = segments.write_atomically

    def cutting(disk: Disk, name: str, data: bytes) -> None:
        if name in disk.names():
            disk.truncate(name, len(data))
        else:
            guarded(disk, name, data)

    patch.setattr(recovery, "write_atomically", cutting)


@mutant(
    "D8",
    "durability.Durability.sync",
    Named("simulation/test_disk_faults.py::test_what_was_promised_before_the_fault_survives_a_power_cut_after_it"),
)
def sync_again_in_place(patch: pytest.MonkeyPatch) -> None:
    def retry(self: Any, queue: DiskQueue, done: Any) -> None:
        if self.syncing:
            return
        writer = self._writer
        self.syncing, self.failure, writer._failure = True, None, None
        batch, self._pending = self._pending, []
        queue.submit(partial(writer.append, batch), partial(self._synced, self.lsn, done))

    patch.setattr(Journal, "repair", retry)


@mutant(
    "D8",
    "engine.Engine._participate",
    Named("simulation/test_disk_faults.py::test_a_leader_with_a_failing_disk_makes_way_and_comes_back"),
)
def lead_with_a_disk_that_fails(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Durability, "healthy", property(lambda self: True))


@mutant(
    "D6",
    "segments.SegmentWriter.append",
    Named("unit/consensus/storage/test_journal.py::test_nothing_is_deleted_before_the_base_is_on_disk"),
)
def delete_segments_before_the_base_is_on_disk(patch: pytest.MonkeyPatch) -> None:
    guarded = SegmentWriter.append

    def eager(self: Any, batch: list[Record]) -> Any:
        self.state.apply([record for record in batch if type(record) is not tuple])
        self.drop_obsolete_segments()
        return guarded(self, batch)

    patch.setattr(SegmentWriter, "append", eager)


@mutant(
    "D7, H", "journal.Journal.getRaftCommitIndex", Seeds(faults("kill", "isolate"), "on the disks of|another entry")
)
def start_with_everything_committed(patch: pytest.MonkeyPatch) -> None:
    guarded = RaftCore.restore

    def trusting(self: Any, index: int) -> None:
        guarded(self, max(index, self.journal.last_index))

    patch.setattr(Journal, "getRaftCommitIndex", lambda self: self.last_index or 1)


@mutant(
    "N6",
    "disk.FileDisk.lock",
    Named("unit/consensus/storage/test_disk.py::test_the_lock_keeps_others_out_until_it_is_released"),
)
def let_two_processes_share_a_directory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FileDisk, "lock", lambda self: None)
    patch.setattr(FileDisk, "unlock", lambda self: None)


# snapshots


@mutant(
    "D6",
    "snapshotting.SnapshotManager._on_written",
    Seeds(faults("kill-in-disk-job", "snapshot", limits=OFTEN, every=0.2), "refuses to start", known=2),
)
def drop_the_log_before_its_snapshot_is_written(patch: pytest.MonkeyPatch) -> None:
    guarded = SnapshotManager.take

    def eager(self: SnapshotManager) -> None:
        guarded(self)
        keep_from = self.core.applied_index - 1
        if self.store.writing and keep_from > self.core.journal.first_index:
            self.core.drop_prefix(keep_from)

    patch.setattr(SnapshotManager, "take", eager)


@mutant("D6", "snapshotting.SnapshotManager.recover", Seeds(faults("kill", "snapshot", limits=OFTEN), LOST))
def drop_the_log_behind_the_snapshot_at_start(patch: pytest.MonkeyPatch) -> None:
    guarded = SnapshotManager.recover

    def resetting(self: SnapshotManager) -> None:
        guarded(self)
        header = self.store.latest
        if header is not None:
            self.core.journal.reset([header.previous, header.last])

    patch.setattr(SnapshotManager, "recover", resetting)


@mutant(
    "E",
    "snapshots.SnapshotStore._publish",
    Named(
        "unit/consensus/storage/test_snapshots.py::test_a_crash_at_every_disk_operation_leaves_the_old_or_the_new_one_whole",
        sees="LookupError: there is no snapshot",
    ),
)
def rename_a_snapshot_without_syncing_its_directory(patch: pytest.MonkeyPatch) -> None:
    def publish(self: SnapshotStore, temporary: str, header: Any) -> bool:
        self._disk.rename(temporary, f"snapshot-{header.index:020d}-{header.term:020d}.bin")
        self._newest_index = header.index
        return True

    patch.setattr(SnapshotStore, "_publish", publish)


@mutant(
    "E4",
    "snapshotting.SnapshotManager._has_entry",
    Named(SNAPSHOTTING + "an_older_snapshot_over_a_newer_state_is_answered_and_not_installed"),
)
def install_an_older_snapshot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotManager, "_has_entry", lambda self, index, term: False)


@mutant(
    "E",
    "snapshotting.SnapshotManager._install",
    Named(SNAPSHOTTING + "a_crash_at_any_disk_operation_of_an_install_is_survived"),
)
def acknowledge_a_snapshot_before_it_is_installed(patch: pytest.MonkeyPatch) -> None:
    guarded = SnapshotManager.on_chunk

    def hasty(self: SnapshotManager, peer: str, chunk: SnapshotChunk) -> None:
        if chunk.offset + len(chunk.data) >= chunk.total:
            self.outbox.send(peer, SnapshotReply(self.core.term, chunk.index, chunk.total))
        guarded(self, peer, chunk)

    patch.setattr(SnapshotManager, "on_chunk", hasty)


@mutant("P2", "snapshot.encode", Named("unit/artemis/test_snapshot.py::test_every_part_comes_back"))
def leave_the_sessions_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    guarded = snapshot.encode

    def partial_state(frozen: FrozenState) -> Any:
        return guarded(frozen._replace(header=frozen.header | {"sessions": {}}))

    patch.setattr(snapshot, "encode", partial_state)


# bootstrap and rejoining


@mutant(
    "J4",
    "bootstrap.Bootstrap.done",
    Named(ADMISSION + "a_rejoining_member_helps_nobody_who_lacks_what_it_acknowledged"),
)
def let_a_wiped_member_participate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "done", property(lambda self: True))


@mutant("J4", "bootstrap.Bootstrap._may_rejoin", Named(ADMISSION + "a_member_whose_data_is_gone_does_not_start"))
def rejoin_without_the_operators_word(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "_may_rejoin", True)


@mutant(
    "P1", "bootstrap.Bootstrap._bootstrap_if_complete", Named(RESTORED + "members_without_this_backup_are_waited_for")
)
def found_a_cluster_with_members_that_lack_the_backup(patch: pytest.MonkeyPatch) -> None:
    def with_anybody(self: Bootstrap) -> None:
        if all(peer in self._empty for peer in self.core.peers()):
            self.core.journal.admit({**self._empty, self.core.node_id: self.core.journal.journal_id})

    patch.setattr(Bootstrap, "_bootstrap_if_complete", with_anybody)


@mutant(
    "J4",
    "bootstrap.Bootstrap._is_of_another_generation",
    Named(RESTORED + "clusters_that_began_with_the_same_backup_are_told_apart"),
)
def believe_members_of_another_restored_cluster(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "_is_of_another_generation", lambda self, peer, term: False)


@mutant(
    "J4",
    "bootstrap.Bootstrap._join_if_complete",
    Named(ADMISSION + "a_rejoining_member_hears_of_all_before_it_has_a_vote"),
)
def rejoin_before_all_were_heard(patch: pytest.MonkeyPatch) -> None:
    def at_once(self: Any) -> None:
        if self._has_state and self._replies:
            self._admit(
                {**next(iter(self._replies.values())).founders, self.core.node_id: self.core.journal.journal_id}
            )

    patch.setattr(Bootstrap, "_join_if_complete", at_once)


@mutant(
    "J4",
    "elections.Elections.adopt_term",
    Named("simulation/test_worst_moments.py::test_a_rejoined_member_has_no_vote_left_in_the_term_it_took_over"),
)
def rejoin_with_a_free_vote(patch: pytest.MonkeyPatch) -> None:
    def adopt(self: Elections, term: int, leader: str) -> None:
        if term > self.raft.term:
            self.raft.enter_term(term, None)

    patch.setattr(Elections, "adopt_term", adopt)


@mutant("J4", "bootstrap.Bootstrap._stop_if_older_copy", Seeds(faults("older-copy", "kill"), "which knows that it had"))
def take_part_with_an_older_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "_stop_if_older_copy", lambda self, peer: False)


@mutant(
    "J4",
    "rollback_detection.load",
    Named("simulation/test_older_copies.py::test_an_older_copy_helps_nobody_who_lacks_what_it_acknowledged"),
)
def forget_the_others_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollback_detection, "load", lambda disk, journal_id: {})


@mutant(
    "J4",
    "engine.Engine (digests wait for the disk)",
    Seeds(faults("power-cut", "slow-disk"), "which is not on its disk"),
)
def tell_what_is_not_on_disk(patch: pytest.MonkeyPatch) -> None:
    gated = Outbox.send_when_durable

    def ungated(self: Outbox, peer: str, message: Message) -> None:
        (self.send if isinstance(message, StateDigest) else partial(gated, self))(peer, message)

    patch.setattr(Outbox, "send_when_durable", ungated)


@mutant(
    "P2",
    "journal._next_start",
    Named(
        "unit/consensus/storage/test_journal.py::test_starts_on_a_disk_and_on_the_one_that_replaced_it_have_other_numbers"
    ),
)
def number_starts_without_chance(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(journal, "_next_start", lambda number, drawn: Start(number + 1))


@mutant("I", "core.RaftCore.founding", Named(ADMISSION + "other_settings_do_not_change_the_members"))
def let_settings_name_the_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "founding", property(lambda self: initial_configuration(self._founders)))


@mutant(
    "P1",
    "backups.BackupSchedule._files",
    Named("unit/artemis/cluster/test_backup.py::test_the_latest_backups_are_kept_whatever_the_clock_said"),
)
def prune_backups_by_the_time_in_their_names(patch: pytest.MonkeyPatch) -> None:
    guarded = BackupSchedule._files
    patch.setattr(BackupSchedule, "_files", lambda self: sorted(guarded(self)))


# recovery


@mutant(
    "P1",
    "restore.read_survivor",
    Named(
        "unit/consensus/storage/test_survivor.py::test_a_log_of_any_length_is_applied_to_its_end_or_to_the_chosen_entry"
    ),
)
def recover_only_the_start_of_the_log(patch: pytest.MonkeyPatch) -> None:
    """The fault of versions 0.2.0 to 0.6.0. ``tests/cluster/real_size`` plants it too."""
    get = Journal.__getitem__
    patch.setattr(
        Journal, "__getitem__", lambda self, at: get(self, slice(at.start, None) if isinstance(at, slice) else at)
    )
