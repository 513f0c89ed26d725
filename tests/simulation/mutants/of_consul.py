"""Planted bugs in Consul's nodes, their migration, and the transactions of Consul's writes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from artemis.api.service.consul.draft import Draft
from artemis.catalog import alarms
from artemis.catalog.commands import InstanceIs
from artemis.consul import migration, part, sweep
from artemis.consul.index import NameIndex
from artemis.consul.model import NameCount, NodeCheck, NodeCheckCount, NodeEntry
from artemis.consul.part import ConsulNodes
from artemis.state import RegistryState
from tests.simulation.mutants.mutant import Named, mutant

WRITES = "contract/consul/test_consul_writes.py::"
NODES = "contract/consul/test_consul_nodes.py::"
MODEL = Named("property/test_consul_model.py::test_instances_follow_their_nodes_on_every_member")
REPEATED_CALL = Named(WRITES + "test_a_repeated_call_never_reaches_the_other_host")
SCOPES = Named(NODES + "test_what_a_token_writes_to_a_node_affects_only_its_services")


def drop_conditions(patch: pytest.MonkeyPatch, *kinds: type) -> None:
    guarded = Draft.transaction

    def careless(self):
        transaction = guarded(self)
        kept = tuple(each for each in transaction.conditions if not isinstance(each, kinds))
        return replace(transaction, conditions=kept)

    patch.setattr(Draft, "transaction", careless)


# Writes that depend on the current state


@mutant(
    "P2",
    "consul.reading.Reading.record",
    Named(WRITES + "test_a_slow_deregistration_does_not_remove_the_successor_of_its_instance"),
)
def deregister_whatever_has_the_key_by_now(patch: pytest.MonkeyPatch) -> None:
    drop_conditions(patch, InstanceIs, NameCount)


@mutant(
    "P2",
    "consul.reading.Reading.find",
    Named(WRITES + "test_concurrent_registrations_of_one_id_under_two_names_leave_one_service"),
)
def trust_that_a_consul_id_is_still_free(patch: pytest.MonkeyPatch) -> None:
    drop_conditions(patch, NameCount)


@mutant(
    "P2",
    "consul.reading.Reading.node_checks",
    Named(WRITES + "test_a_check_id_stays_unique_between_a_node_and_its_services"),
)
def trust_that_a_node_has_no_such_check(patch: pytest.MonkeyPatch) -> None:
    drop_conditions(patch, NodeCheckCount)


@mutant("P2", "nodes.part.Nodes.restore", REPEATED_CALL)
def lose_departures_in_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    guarded = ConsulNodes.restore

    def forgetful(self, reader, state):
        guarded(self, reader, state)
        self.index.forget_departures()

    patch.setattr(ConsulNodes, "restore", forgetful)


@mutant("P2", "nodes.index.NameIndex.has_departed", REPEATED_CALL)
def treat_a_dropped_departure_as_none(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NameIndex, "has_departed", lambda self, host, name: (host, name) in self.departures)


@mutant("P4", "consul.draft.Draft.transaction", Named(WRITES + "test_no_report_fails_for_the_quota[100]"))
def refuse_a_report_for_the_quota(patch: pytest.MonkeyPatch) -> None:
    guarded = Draft.transaction
    patch.setattr(Draft, "transaction", lambda self: replace(guarded(self), enforce_quota=True))


# Tokens


@mutant("P9", "catalog.alarms.Alarms.verdict_of", SCOPES)
def apply_a_node_check_to_all_services(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(alarms, "covers", lambda scope, service_id: True)


@mutant("P9", "nodes.model.NodeEntry.description_for", SCOPES)
def give_all_services_the_address_from_one_token(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NodeEntry, "description_for", lambda self, service_id: next(reversed(self.descriptions), None))


@mutant(
    "P9",
    "nodes.model.NodeCheck.is_writable",
    Named(NODES + "test_a_token_cannot_change_or_remove_what_applies_to_others"),
)
def let_any_token_report_to_a_node_check(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NodeCheck, "is_writable", lambda self, scope: True)


# Propagating a node's changes to its instances (the sweep)


@mutant("P9", "nodes.part.Nodes._take_verdicts", MODEL)
def keep_the_transitions_of_node_checks_from_the_node(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ConsulNodes, "_take_verdicts", lambda self, state: None)


@mutant("P6", "nodes.part.Nodes.freeze", MODEL)
def lose_the_sweep_of_nodes_in_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    guarded = ConsulNodes.restore

    def forgetful(self, reader, state):
        guarded(self, reader, state)
        self.sweep.state.lease_ids.clear()

    patch.setattr(ConsulNodes, "restore", forgetful)


@mutant(
    "P4",
    "nodes.sweep._is_removed",
    Named("property/test_consul_model.py::test_a_removal_takes_exactly_what_was_on_the_node_before_it"),
)
def remove_what_registers_after_its_node_was_removed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sweep, "_is_removed", lambda record, job: bool(job.removals))


@mutant(
    "P5",
    "nodes.part.Nodes.advance",
    Named(NODES + "test_a_large_node_is_removed_by_one_command_over_several_entries"),
)
def sweep_a_whole_node_in_one_entry(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(part, "WORK_PER_ENTRY", 10**9)


# The migration


@mutant(
    "P9",
    "nodes.migration.entry_of",
    Named(NODES + "test_nodes_of_format_6_are_migrated_with_their_checks_and_maintenance[log]"),
)
def migrate_a_node_without_its_maintenance_mode(patch: pytest.MonkeyPatch) -> None:
    guarded = migration.entry_of
    patch.setattr(migration, "entry_of", lambda *arguments: replace(guarded(*arguments), maintenance=None))


@mutant(
    "P5",
    "nodes.migration.add_removal",
    Named(NODES + "test_a_service_that_version_0_3_converted_is_removed_when_it_dies"),
)
def keep_a_converted_service_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(migration, "add_removal", lambda check_id, state: None)


@mutant(
    "P2",
    "nodes.migration.recall_departures",
    Named(NODES + "test_a_departure_in_format_6_is_remembered_after_the_upgrade[log]"),
)
def forget_the_departures_of_format_6(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(migration, "recall_departures", lambda index, state: index.forget_departures())


@mutant("P8", "digests.MemoryScrub", Named(NODES + "test_the_memory_scrub_reads_the_nodes_of_format_6"))
def scrub_memory_without_the_nodes_of_format_6(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RegistryState, "stored_services", RegistryState.frozen_services)
