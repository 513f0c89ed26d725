"""Imports in the state machine. ``tests/property/test_regions_model.py`` checks the same promises at random."""

from __future__ import annotations

import pytest

from artemis import snapshot
from artemis.catalog.commands import Quota, SetQuota
from artemis.changes import IMPORTED, OWN, Compacted
from artemis.checks.commands import SetChecks
from artemis.cluster import backup
from artemis.consensus.digests import MemoryScrub
from artemis.model import ForeignRegistration, encode_instance
from artemis.outcomes import Imported
from artemis.part import StateLimits
from artemis.regions import imports
from artemis.regions.commands import (
    BATCH_CHANGES_MAX,
    IMPORTS_MAX,
    Confirmation,
    DeleteImport,
    LinkSettings,
    PutImport,
    RemotePut,
)
from artemis.traffic.edits import Begin, Manage, PutLogical, PutRule
from artemis.traffic.model import Author, Target
from tests.support.regions import LINK, ImportingReplica, delete, pull_out, put
from tests.support.replica import contents, frozen_bytes, instance, unregister

A, B, C = (instance("Orders", name, ip="10.0.0.1") for name in "abc")


@pytest.fixture
def us() -> ImportingReplica:
    replica = ImportingReplica()
    replica.link("eu")
    replica.batch("eu", put(A, B))
    return replica


def test_an_import_keeps_every_field_and_is_found_only_by_its_qualified_id(us) -> None:
    native = ForeignRegistration("eureka", b"amazon")
    us.batch("eu", [RemotePut(A, native)])
    registry = us.registry
    record = registry.service("ORDERS@EU").records[0]
    assert (record.instance, record.foreign) == (A.replace(service_id="Orders@eu", instance_id="a@eu"), native)
    assert (record.imported_from, record.permanent) == ("eu", True)
    assert (registry.find(record.key), registry.find_any(record.key)) == (None, record)
    assert [view.service_id for view in registry.services("eu")] == ["Orders@eu"]
    assert (registry.service("orders"), list(registry.services()), registry.history()) == (None, [], [])
    assert (registry.instance_count, registry.service_count, registry.size_bytes) == (0, 0, 0)


def test_of_two_batches_for_one_step_only_the_first_is_applied(us) -> None:
    first, second = us.together(us.batch_for("eu", delete(A)), us.batch_for("eu", delete(B), member="n2"))
    assert (type(first), second.reason) == (Imported, "conflict")
    assert (us.listed("orders@eu"), us.registry.imports.by_name["eu"].member) == (["b@eu"], "n1")


def test_a_batch_for_a_deleted_import_does_not_apply_to_its_successor() -> None:
    us = ImportingReplica()
    us.link("eu")
    late = us.batch_for("eu", put(A))
    us.propose(DeleteImport("eu"))
    us.link("eu")
    assert us.propose(late).reason == "conflict"


def test_a_link_is_stale_15_s_after_its_confirmation_and_keeps_its_instances(us) -> None:
    def link_state():
        view = us.registry.service("orders@eu")
        return us.registry.imports.by_name["eu"].state(us.clock_ms), len(view.records), len(view.held)

    us.batch("eu", confirmed=Confirmation(10**9, 0))  # one in the future counts as now
    assert us.registry.clock_needed
    assert (us.registry.may_end_by(14_999), us.registry.may_end_by(15_000)) == (False, True)
    us.step(14_999)
    assert link_state() == ("current", 2, 0)
    us.step(15_000)
    assert link_state() == ("stale", 2, 2)
    us.batch("eu", put(C), cursor=None)
    assert link_state() == ("syncing", 3, 3)
    us.step(30_000)
    assert link_state() == ("stale", 3, 3)
    us.batch("eu")
    assert link_state() == ("current", 3, 0)


def test_new_settings_keep_the_copy_and_pinned_urls_stay(us) -> None:
    us.batch("eu", urls=("https://b",))
    assert us.registry.imports.by_name["eu"].link.urls == ("https://b",)
    us.link("eu", settings=LinkSettings(("https://c",), "other", pinned=True))
    assert us.registry.imports.by_name["eu"].cursor == "c"
    us.batch("eu", urls=("https://b",))
    assert (us.registry.imports.by_name["eu"].link.urls, us.listed("orders@eu")) == (("https://c",), ["a@eu", "b@eu"])
    assert "other" not in repr(us.registry.imports.by_name)


def test_a_batch_beyond_a_bound_changes_nothing_but_one_that_shrinks_the_copy_passes(us, monkeypatch) -> None:
    us.link("eu", settings=LinkSettings(LINK.urls, "s", instances_max=1))
    monkeypatch.setattr(imports, "IMPORT_BYTES_MAX", us.registry.imports.size_bytes("eu"))
    before = contents(us.registry, "sessions")
    for changes in put(C), put(A.replace(status="longer")), delete(C) * (BATCH_CHANGES_MAX + 1):
        assert us.batch("eu", changes).reason == "quota"
    assert contents(us.registry, "sessions") == before
    us.batch("eu", [*put(C, C), *delete(A)])
    assert us.listed("orders@eu") == ["b@eu", "c@eu"]


def test_an_instance_above_the_local_quota_counts_as_deleted(us) -> None:
    us.propose(SetQuota(Quota(instance_bytes=len(encode_instance(C)))))
    us.batch("eu", put(A.replace(status="x"), C))
    assert (us.listed("orders@eu"), us.registry.imports.by_name["eu"].skipped) == (["b@eu", "c@eu"], 1)


@pytest.mark.parametrize("local", [instance("db@AP", "i"), instance("db", "i@x@ap")])
def test_a_region_cannot_be_imported_while_a_local_id_ends_in_its_name(us, local) -> None:
    us.register(local, local, instance("db@ap@x", "i@map"))
    us.registry = snapshot.decode(frozen_bytes(us.registry))
    assert us.propose(PutImport("ap", LINK)).reason == "reserved"
    us.propose(unregister(local))
    us.link("ap")
    assert us.listed("db@ap@x") == ["i@map"]


def test_logical_instances_and_checks_cannot_write_to_an_import(us) -> None:
    assert us.propose(Manage((PutLogical(instance("orders@eu"), None),), Author())).reason == "reserved"
    us.propose(Manage((PutLogical(instance("orders", "i@ap"), None),), Author()))
    assert us.propose(PutImport("ap", LINK)).reason == "reserved"
    us.policy("orders", "eu")
    for service_id in "orders", "orders@eu":
        record = us.registry.service(service_id).records[0]
        assert us.propose(SetChecks(record.key, record.revision, (), ForeignRegistration("x", b""))).refused


def test_imports_are_bounded_and_need_a_region_name(us) -> None:
    assert {us.propose(PutImport(name, LINK)).reason for name in ("", "EU", "a@b", "é", "x" * 64)} == {"invalid"}
    us.link(*map(str, range(IMPORTS_MAX - 1)))
    assert us.propose(PutImport("ap", LINK)).reason == "quota"


def test_the_pull_out_of_a_local_server_never_matches_an_import(us) -> None:
    us.propose(pull_out(Target("server", "lab", name="10.0.0.1")))
    us.batch("eu", put(C))
    assert us.listed("orders@eu") == ["a@eu", "b@eu", "c@eu"]


def test_the_pull_out_of_a_whole_zone_is_local_and_does_not_hide_other_edits_of_its_command(us) -> None:
    targets = Target("zone", "lab", "", "zone1"), Target("instance", "lab", "orders@eu", name="a@eu")
    us.propose(Manage(tuple(Begin(target, "pull-out") for target in targets), Author()))
    us.finish()
    us.batch("eu", put(C))
    assert us.listed("orders@eu") == ["b@eu", "c@eu"]


def test_the_routes_of_an_imported_service_outlive_the_import(us) -> None:
    us.propose(Manage((PutRule("orders@eu", "rule", None, "active", "weighted-round-robin"),), Author()))
    routes = us.registry.service("orders@eu").routes
    assert routes is not None
    for command in DeleteImport("eu"), PutImport("eu", LINK):
        us.propose(command)
        assert snapshot.decode(frozen_bytes(us.registry)).service("orders@eu").routes == routes
        assert us.registry.service("orders@eu").routes == routes


def test_a_deleted_import_leaves_in_bounded_steps_and_then_frees_its_ids(us) -> None:
    for start in 0, 1_000:
        us.batch("eu", put(*(instance("big", f"i{start + number}") for number in range(1_000))))
    before = us.registry.revision
    us.propose(DeleteImport("eu"))
    assert us.registry.revision - before == imports.REMOVALS_MAX
    assert us.propose(PutImport("eu", LINK)).reason == "conflict"
    us.finish()
    assert {change.because for change in us.registry.changes_since(before, sources=IMPORTED)} == {"unlinked"}
    assert (us.registry.imports.by_name, us.registry.clock_needed, len(us.registry.tombstones.by_key)) == ({}, False, 0)
    us.register(instance("orders@eu"))


def test_remote_changes_push_no_local_change_out_and_failover_none_out_of_an_export() -> None:
    us = ImportingReplica(StateLimits(changes_max=10))
    us.link("eu")
    us.register(A)
    us.batch("eu", put(*(instance("big", f"i{number}") for number in range(100))))
    us.register(B)
    for registry in us.registry, snapshot.decode(frozen_bytes(us.registry)):
        assert [change.revision for change in registry.changes_since(0)] == [1, 102]
        assert [change.revision for change in registry.changes_since(50)] == [102]
        assert registry.changes_since(0, sources=IMPORTED) == Compacted(91)
    us.policy("big", "eu")
    assert isinstance(us.registry.changes_since(0), Compacted)
    assert len(us.registry.changes_since(0, sources=OWN)) == 2


def test_a_restored_importer_keeps_copy_cursor_and_policy_and_is_stale(us) -> None:
    us.policy("orders", "eu")
    kept = backup.digest(us.registry)
    saved = backup.decode(b"".join(backup.encode(backup.Label("c", "n1", "", 1), us.registry.freeze())))
    us.registry = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(saved).state)))
    us.entry()
    link, view = us.registry.imports.by_name["eu"], us.registry.service("orders@eu")
    assert (link.cursor, link.stale, link.member, backup.digest(us.registry)) == ("c", True, None, kept)
    assert (view.revision, len(view.held), us.listed("orders")) == (us.registry.revision, 2, ["a@eu", "b@eu"])


def test_the_memory_scrub_covers_imported_and_failover_records(us) -> None:
    us.register(C)
    us.policy("orders", "eu", min_up=None)

    def scrubbed():
        scrub, found = MemoryScrub(us.registry), None
        while not scrub.finished:
            found = scrub.advance(1)
        return found

    assert scrubbed() is None
    us.registry.service("orders@eu").records[0].encoded += b"x"
    assert "records changed in memory" in scrubbed()
