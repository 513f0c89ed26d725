"""Planted bugs in the link between regions, in the state of imports, and in failover."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from artemis.api.jobs.imports.changes import ReceivedExport
from artemis.api.jobs.imports.follower import Follower
from artemis.api.service.regions import export
from artemis.api.service.regions.export import ExportService
from artemis.catalog.copies import Copies
from artemis.catalog.part import Catalog
from artemis.changes import LOCAL, OWN, ChangeHistory, Compacted
from artemis.regions.commands import RemoteDelete
from artemis.regions.failover import Failover
from artemis.regions.ids import exported_key
from artemis.regions.imports import Imports
from artemis.state import RegistryState
from artemis.traffic.part import Traffic
from tests.simulation.harness.regions import RegionSettings, RegionsRun
from tests.simulation.mutants.mutant import Named, Seeds, mutant

MODEL = Named("property/test_regions_model.py::test_the_promises_hold_after_every_entry")
DIFFERS = "differs from what the exporter listed|does not apply the changes"


def two_regions(sees: str, *link_faults: str, known: int = 1, **settings) -> Seeds:
    chosen = RegionSettings(link_faults=link_faults, fault_pause=2.0, think=0.15, **settings)
    return Seeds(chosen, sees, known=known, run=RegionsRun)


# The exporter


@mutant("R1", "export.ExportService._next_changes", two_regions(DIFFERS))
def export_failover_records(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(export, "OWN", LOCAL)


@mutant("R1", "export.ExportService._next_changes", two_regions(DIFFERS, "cut-link", changes_max=12))
def export_what_is_left_after_a_compaction(patch: pytest.MonkeyPatch) -> None:
    guarded = RegistryState.changes_since
    guarded_export = ExportService._next_changes

    async def careless(self, revision, token, deadline):
        found = guarded(self._node.registry, revision, sources=OWN)
        return await guarded_export(self, found.oldest if isinstance(found, Compacted) else revision, token, deadline)

    patch.setattr(ExportService, "_next_changes", careless)


@mutant("R1", "export.ExportService._cursor", two_regions(f"{DIFFERS}|does not converge", "change-scope"))
def keep_cursors_when_the_prefixes_change(patch: pytest.MonkeyPatch) -> None:
    guarded = ExportService._cursor
    patch.setattr(ExportService, "_cursor", lambda self, token: guarded(self, token)._replace(scope="any"))


@mutant("R1", "export.ExportService.changes", two_regions(f"{DIFFERS}|does not converge", "restore"))
def continue_a_cursor_after_a_restore(patch: pytest.MonkeyPatch) -> None:
    guarded = ExportService.changes

    async def careless(self, token, cursor, *times):
        found = await guarded(self, token, cursor, *times)
        return await guarded(self, token, export.NOW, *times) if found == "history" else found

    patch.setattr(ExportService, "changes", careless)


# The import job


def alter_batches(patch: pytest.MonkeyPatch, alter) -> None:
    guarded = Follower._commit
    patch.setattr(Follower, "_commit", lambda self, link, changes, *rest: guarded(self, link, alter(changes), *rest))


@mutant("R1", "follower.Follower._commit", two_regions(DIFFERS))
def lose_the_last_change_of_a_full_page(patch: pytest.MonkeyPatch) -> None:
    alter_batches(patch, lambda changes: changes[:2])


@mutant("R1", "follower.Follower._commit", two_regions("does not apply the changes"))
def sort_a_page_by_instance(patch: pytest.MonkeyPatch) -> None:
    """The copy is right after every batch. Only the order of its changes is wrong."""

    def name_of(change):
        return (change.key if isinstance(change, RemoteDelete) else change.instance.key).instance_id

    alter_batches(patch, lambda changes: sorted(changes, key=name_of))


@mutant("R1", "follower.Follower._confirmation", two_regions("is confirmed at revision", "cut-link"))
def confirm_a_page_that_is_not_the_last(patch: pytest.MonkeyPatch) -> None:
    guarded = Follower._confirmation
    patch.setattr(Follower, "_confirmation", lambda self, sent, head: guarded(self, sent, replace(head, more=False)))


@mutant("R1", "follower.Follower._confirmation", two_regions("is confirmed at revision", known=3, latency_max=0.2))
def confirm_as_of_the_arrival_of_a_page(patch: pytest.MonkeyPatch) -> None:
    guarded = Follower._confirmation
    patch.setattr(Follower, "_confirmation", lambda self, sent, head: guarded(self, self._clocks(), head))


@mutant("R1", "changes.ReceivedExport._deletes", two_regions(DIFFERS, "restore", "change-scope"))
def delete_nothing_in_a_resync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReceivedExport, "_deletes", lambda *_: ())


@mutant("R1", "changes.ReceivedExport._differences", two_regions("equal on both sides", "restore", "change-scope"))
def empty_the_copy_before_a_resync(patch: pytest.MonkeyPatch) -> None:
    guarded = ReceivedExport._differences

    def careless(self, node, region, **options):
        records = [record for view in node.registry.imports.frozen_services(region) for record in view]
        yield from ((RemoteDelete(exported_key(record.key)), 0) for record in records)
        yield from guarded(self, node, region, **options)

    patch.setattr(ReceivedExport, "_differences", careless)


# The state


STALLED = "simulation/test_regions.py::test_a_stalled_member_cannot_commit_its_old_page"


@mutant("R1", "imports.Imports._apply_batch", Named(STALLED, DIFFERS))
def apply_a_batch_of_any_step(patch: pytest.MonkeyPatch) -> None:
    guarded = Imports._apply_batch

    def careless(self, batch, state):
        return guarded(self, replace(batch, step=self.by_name[batch.name].step), state)

    patch.setattr(Imports, "_apply_batch", careless)


@mutant("R1", "imports.Imports.on_new_cluster", MODEL)
def trust_the_links_of_a_backup(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Imports, "on_new_cluster", lambda *_: None)


@mutant("R1", "catalog.part.Catalog.own_count", MODEL)
def count_failover_records_towards_the_quota(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Catalog, "own_count", property(lambda self: self.index.instance_count))


@mutant("R1", "management.part.Management.applies_to", MODEL)
def pull_out_imports_with_local_machines(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Traffic, "applies_to", lambda self, target, key: "@" in key.service_id or "@" not in key.instance_id)


@mutant("R1", "copies.Copies.held_ids", MODEL)
def do_not_mark_a_stale_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Copies, "held_ids", lambda *_: frozenset())


@mutant("R2", "failover.Failover._is_review_due", MODEL)
def decide_only_when_something_changes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Failover, "_is_review_due", lambda *_: False)


@mutant("R2", "failover.Failover.on_import_changed", MODEL)
def let_failover_records_lag_behind_their_imports(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Failover, "on_import_changed", lambda self, key, state: self._queue(key.service_id[:-3]))


@mutant("R2", "failover.Failover._queue_affected", MODEL)
def miss_the_changes_of_an_entry_that_overflows_the_ring(patch: pytest.MonkeyPatch) -> None:
    guarded = Failover._queue_affected

    def careless(self, state):
        self._seen_revision = max(self._seen_revision, state.part(ChangeHistory).oldest(OWN))
        guarded(self, state)

    patch.setattr(Failover, "_queue_affected", careless)


@mutant("R2", "failover.Failover.restore", MODEL)
def lose_queued_failovers_in_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    guarded = Failover.restore

    def forgetful(self, reader, state):
        guarded(self, reader, state)
        self._watched.clear()
        self._unmirrored.clear()

    patch.setattr(Failover, "restore", forgetful)
