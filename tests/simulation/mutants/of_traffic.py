"""Planted bugs in the management plane: which instances are drained, and how lookups and change feeds show that."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest

from artemis.catalog.part import Catalog
from artemis.catalog.services import ServiceView
from artemis.model import Instance, InstanceKey
from artemis.part import Section, State
from artemis.state import RegistryState
from artemis.traffic import sweep
from artemis.traffic.minimum import MinimumCheck
from artemis.traffic.model import Target, targets_of
from artemis.traffic.operations import OperationTable
from artemis.traffic.part import Traffic
from artemis.traffic.sweep import Sweep
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant, rewrite

MODEL = Named("property/test_traffic_model.py::test_look_ups_and_changes_show_what_is_in_traffic")
SWEPT = Named("property/test_traffic_model.py::test_a_sweep_ends_where_one_entry_would_whatever_happens_meanwhile")
MINIMUM = Named("property/test_minimum_available.py::test_concurrent_pull_outs_keep_the_minimum")
OPERATED = faults("kill", "snapshot", "isolate", every=0.5, think=1.0)
OPERATED.operators = 3


@mutant("P6", "model.targets_of", MODEL)
def forget_operations_on_groups(patch: pytest.MonkeyPatch) -> None:
    def careless(instance: Instance, key: InstanceKey) -> Iterator[Target]:
        return (target for target in targets_of(instance, key) if target.kind != "group")

    patch.setattr("artemis.traffic.part.targets_of", careless)


@mutant("P6", "model.Target.canonical", MODEL)
def compare_targets_as_they_are_spelled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Target, "canonical", property(lambda self: self))


@mutant("P6", "operations.OperationTable.end", MODEL)
def return_with_the_first_operation_that_ends(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OperationTable, "end", lambda self, target, name, owner: self.drop(target.canonical))


@mutant("P6", "operations.OperationTable.due", MODEL)
def never_end_an_operation_by_itself(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OperationTable, "due", lambda self, clock_ms, most: [])


@mutant("P6", "management.part.Management._in_effect", MODEL)
def obey_operations_on_deleted_groups(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Traffic, "_in_effect", lambda self, target: True)


@mutant("P6", "services.ServiceView.records", MODEL)
def list_what_is_out(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServiceView, "records", ServiceView.all_records)


@mutant("P6", "state.RegistryState.changes_since", MODEL)
def tell_changes_of_what_is_out(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RegistryState, "changes_since", lambda self, revision, **_: self._history.ring.since(revision))


@mutant("P6", "catalog.part.Catalog._register", MODEL)
def return_by_registering_again(patch: pytest.MonkeyPatch) -> None:
    guarded = Catalog._register

    def forgetful(self: Catalog, command: Any, state: State) -> Any:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(Traffic, "hiding", lambda self, instance, key: [])
            return guarded(self, command, state)

    patch.setattr(Catalog, "_register", forgetful)


@mutant("P8", "management.part.Management.freeze", MODEL)
def leave_operations_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    guarded = Traffic.freeze

    def forgetful(self: Traffic, state: State) -> Section:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(self, "operations", OperationTable())
            return guarded(self, state)

    patch.setattr(Traffic, "freeze", forgetful)


@mutant("P6", "catalog.part.Catalog.at_machine", MODEL)
def find_one_instance_of_a_machine(patch: pytest.MonkeyPatch) -> None:
    guarded = Catalog.at_machine
    patch.setattr(Catalog, "at_machine", lambda self, ip: islice(guarded(self, ip), 1))


@mutant(
    "P8",
    "sweep._by_key",
    Named("unit/artemis/traffic/test_traffic.py::test_a_machine_is_pulled_out_in_the_same_order_after_a_snapshot"),
)
def change_the_instances_of_a_machine_in_the_order_of_their_arrival(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sweep, "_by_key", list)


@mutant("P6", "management.part.Management._end", Seeds(OPERATED, "listed; out are"))
def bring_back_without_looking_at_other_operations(patch: pytest.MonkeyPatch) -> None:
    guarded = Traffic.hiding

    def careless(self: Traffic, instance: Any, key: Any) -> Any:
        found = list(guarded(self, instance, key))
        return found if len(found) != 2 else []

    patch.setattr(Traffic, "hiding", careless)


@mutant("P8", "sweep.Sweep.freeze", SWEPT)
def leave_the_rest_of_a_sweep_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Sweep, "freeze", lambda self, state: Section([({}, [], self.queued)]))


@mutant("P6", "management.part.Management._check_minimum", MINIMUM)
def trust_the_forecast_of_the_minimum(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Traffic, "_check_minimum", lambda self, command, state: None)


@mutant("P6", "minimum.MinimumCheck._gets_traffic", MINIMUM)
def count_the_minimum_from_hidden_flags(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, MinimumCheck._gets_traffic, "if not self._sweep:", "if True:")
