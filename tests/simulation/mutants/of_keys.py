"""Planted bugs in keys and Consul's locks on them. K1 to K5 are the promises in ``artemis/DESIGN.md``."""

from __future__ import annotations

from artemis.coordination.ties import Ties
from artemis.keys.delays import LockDelays
from artemis.keys.part import Keys
from artemis.keys.tombstones import KeyTombstones
from artemis.keys.verbs import Evaluation
from artemis.keys.version_table import VersionTable
from tests.simulation.mutants.mutant import Named, mutant

MODEL = Named("property/test_key_locks_model.py::test_long_runs_reach_every_situation")


def overlook(patch, overlooked):
    guarded = Evaluation._failure

    def careless(self, verb, entry):
        failure = guarded(self, verb, entry)
        return None if (verb.verb, failure) == overlooked else failure

    patch.setattr(Evaluation, "_failure", careless)


@mutant("K1", "verbs.Evaluation._failure", MODEL)
def lock_a_key_that_another_session_holds(patch):
    overlook(patch, ("lock", "held"))


@mutant("K1", "verbs.Evaluation._failure", MODEL)
def lock_a_key_with_a_session_that_has_ended(patch):
    overlook(patch, ("lock", "no-session"))


@mutant("K2", "ties.Ties.note_instances", MODEL)
def keep_a_session_whose_service_check_is_critical(patch):
    patch.setattr(Ties, "note_instances", lambda self, state: None)


@mutant("K2", "ties.Ties.note_node", MODEL)
def keep_a_session_whose_node_was_removed(patch):
    guarded = Ties.note_node
    patch.setattr(Ties, "note_node", lambda self, name, removed: guarded(self, name, removed=False))


@mutant("K3", "delays.LockDelays.begin", MODEL)
def lock_a_key_during_its_lock_delay(patch):
    patch.setattr(LockDelays, "begin", lambda self, key, delay_ms, clock_ms: None)


@mutant("K4", "verbs.Evaluation._put", MODEL)
def give_an_unchanged_key_a_new_revision(patch):
    guarded = Evaluation._put
    patch.setattr(
        Evaluation, "_put", lambda self, verb, _, *lock, locked: guarded(self, verb, None, *lock, locked=locked)
    )


@mutant("K4", "part.Keys._plan_verbs", MODEL)
def apply_the_verbs_that_succeed(patch):
    patch.setattr(Keys, "_plan_verbs", lambda self, step, ledger, state: None)


@mutant("K5", "tombstones.KeyTombstones.last_deletion", MODEL)
def overlook_a_deletion_above_a_prefix(patch):
    def careless(self, prefix):
        return max([0, *(each.revision for name, each in self.by_name.items() if name.startswith(prefix))])

    patch.setattr(KeyTombstones, "last_deletion", careless)


@mutant(
    "P1",
    "version_table.VersionTable.expire",
    Named("property/test_wall_clocks.py::test_the_same_log_retains_the_same_data_under_any_wall_clocks"),
)
def expire_versions_by_the_wall_clock(patch):
    patch.setattr(VersionTable, "use_lease_clock", lambda self, clock_ms: None)
