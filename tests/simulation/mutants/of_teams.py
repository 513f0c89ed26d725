"""Planted bugs in the fast paths that count what teams use, and that decide on their shares."""

from __future__ import annotations

from artemis.catalog.part import Catalog, InstanceLedger
from artemis.catalog.services import ServiceIndex
from artemis.checks.part import CheckLedger
from artemis.consul.part import ConsulNodes
from artemis.keys.part import KeyLedger, Keys
from artemis.teams import part as teams
from artemis.teams.accounts import Accounts
from tests.simulation.mutants.mutant import Named, mutant, rewrite

MODEL = Named("property/test_team_shares.py::test_a_write_is_refused_exactly_if_it_would_exceed_a_share")
MOVES = Named("property/test_team_shares.py::test_longer_addresses_are_accepted_while_they_fit_together")
BATCH = Named("property/test_team_shares.py::test_a_batch_of_keys_needs_room_for_all_of_them")


@mutant("P2", "teams.accounts.Accounts.have_room_for_instances", MODEL)
def look_only_at_the_team_of_the_first_instance(patch):
    rewrite(patch, Accounts.have_room_for_instances, "for key in keys:", "for key in list(keys)[:1]:")


@mutant("P2", "teams.accounts.Accounts.have_room_for_checks", MODEL)
def overlook_the_probes_of_a_share(patch):
    rewrite(patch, Accounts.have_room_for_checks, 'used["probes"] + rate', "0")


@mutant("P2", "teams.accounts.Accounts.have_room_for_keys", BATCH)
def make_room_for_only_one_key(patch):
    rewrite(patch, Accounts.have_room_for_keys, 'used["keys"] + count', 'used["keys"] + 1')


@mutant("P2", "catalog.part.InstanceLedger.has_room", MODEL)
def overlook_the_bytes_of_a_transaction(patch):
    rewrite(patch, InstanceLedger.has_room, "sum(filter(None, self.sizes.values()))", "0")


@mutant("P2", "health.part.CheckLedger.has_room", MODEL)
def overlook_the_checks_of_a_transaction(patch):
    patch.setattr(CheckLedger, "has_room", lambda self, accounts: True)


@mutant("P2", "keys.part.KeyLedger.has_room", MODEL)
def make_room_for_only_the_last_value(patch):
    rewrite(patch, KeyLedger.has_room, "size += put.size", "size = put.size")


@mutant("P1", "keys.part.Keys._put", MODEL)
def skip_counting_a_key_that_shrinks(patch):
    rewrite(patch, Keys._put, "entry.size != replaced.size", "entry.size > replaced.size")


@mutant("P1", "catalog.part.Catalog.put", MODEL)
def skip_counting_an_instance_that_shrinks(patch):
    rewrite(patch, Catalog.put, "is not None and growth:", "is not None and growth > 0:")


@mutant("P1", "teams.accounts.Accounts.split_keys", MODEL)
def credit_a_deleted_prefix_to_its_first_team(patch):
    rewrite(patch, Accounts.split_keys, "bisect_left(keys, bounds[position], start)", "len(keys)")


@mutant("P1", "teams.accounts.Accounts", MODEL)
def keep_the_cached_accounts_of_services(patch):
    careless = "accounts.of_service.update(former_accounts.of_service if former_accounts else {}); changed = []"
    rewrite(patch, teams.Teams.accounts_for, "changed: list[Team] = []", careless)


@mutant("P1", "teams.part._has_same_names", MODEL)
def keep_the_usage_of_a_team_with_new_names(patch):
    patch.setattr(teams, "_has_same_names", lambda team, former: former is not None)


@mutant("P1", "catalog.services.ServiceIndex._owned", MODEL)
def lose_the_size_of_a_service_after_a_snapshot(patch):
    rewrite(patch, ServiceIndex._owned, "service._size = size", "pass")


@mutant("P1", "catalog.part.Catalog.own_usage_by_range", MODEL)
def charge_a_team_for_its_failover_records(patch):
    rewrite(patch, Catalog.own_usage_by_range, "if is_inside:", "if False:")


@mutant("P2", "nodes.part.Nodes._reserve_moves", MOVES)
def reserve_no_room_for_a_longer_address(patch):
    patch.setattr(ConsulNodes, "_reserve_moves", lambda self, former, entry, state: None)
