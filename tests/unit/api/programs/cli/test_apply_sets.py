"""Several sets of ``artemis apply`` in one cluster: objects that they share, and applies that overlap."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from artemis import snapshot
from artemis.api.service.apply import planning, set_plan
from artemis.apply import ownership
from artemis.keys.model import PutKey, WriteKeys
from artemis.transactions import Transaction
from tests.support.applying import Site, instance, rule, write
from tests.support.http import NOW_MS

SHARED = {
    "instances": [instance()],
    "rules": [rule(default=1)],
    "primaries": [{"service_id": "db"}],
    "failover": [{"service_id": "db", "regions": ["eu"]}],
    "keys": [{"key": "db/limit", "value": "50"}],
}
KEY = {"keys": SHARED["keys"]}


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Site(monkeypatch, capsys, "eu")


def apply(site, name, flags="", code=0, **sections):
    write(Path(name), set=name, **sections)
    return site.run(f"apply -f {name} {flags}", code)


def exported(site):
    site.run("export")
    return site.stdout


@pytest.mark.slow
@pytest.mark.parametrize("order", ["abc", "bac", "cba"])
def test_a_shared_object_is_pruned_by_the_last_set_that_drops_it(site, order):
    for name in "abc":
        apply(site, name, **SHARED)
    before = exported(site)
    for name in order[:2]:
        assert "deleted" not in apply(site, name, "--prune-all")
        assert exported(site) == before
    site.assert_matches(f"-f {order[2]} --prune")
    assert "5 deleted" in apply(site, order[2], "--prune-all")
    assert exported(site) == ""
    part = site.node.registry.part(ownership.Ownership)
    assert (part.size_bytes, part.notes_bytes) == (0, 0)


@pytest.mark.slow
def test_both_sets_are_told_and_the_heir_may_change_the_object(site):
    apply(site, "a", **KEY)
    assert "key db/limit: the set 'a' defines it too, and owns it" in apply(site, "b", **KEY)
    assert "warning" not in apply(site, "b", **KEY)
    assert "is not pruned, because the set 'b' defines it too" in apply(site, "a", "--prune-all")
    assert "1 updated" in apply(site, "b", keys=[{"key": "db/limit", "value": "60"}])


@pytest.mark.slow
def test_an_object_that_existed_before_is_shared_with_the_set_that_adopts_it(site):
    site.post("keys/put", key="db/limit", value="NTA=")
    apply(site, "a", **KEY)
    apply(site, "b", "--adopt", **KEY)
    apply(site, "b", "--prune-all")
    assert site.keys() == {"db/limit": b"50"}


def test_an_object_that_another_set_has_created_again_stays_shared(site):
    apply(site, "a", **KEY)
    site.post("keys/delete", key="db/limit")
    apply(site, "b", **KEY)
    apply(site, "b", "--prune-all")
    assert site.keys() == {"db/limit": b"50"}


def test_a_restored_backup_knows_what_sets_share(site):
    apply(site, "a", **KEY)
    apply(site, "b", **KEY)
    restored = snapshot.decode(b"".join(snapshot.encode(site.node.registry.freeze())))
    assert restored.state_digest() == site.node.registry.state_digest()
    restored.start_new_cluster(NOW_MS)
    site.cluster.restore(restored, NOW_MS)
    apply(site, "a", "--prune-all")
    assert site.keys() == {"db/limit": b"50"}


@pytest.mark.slow
def test_sharing_cannot_push_an_object_into_the_set_of_another_team(site):
    apply(site, "other", keys=[{"key": "billing/x", "value": ""}])
    secret = site.post("tokens/create", id="team", right="none", write_keys=["db/"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    apply(site, "a", **KEY)
    assert "choose another name than 'other'" in apply(site, "other", **KEY)
    site.assert_matches("-f other")
    assert "1 deleted" in apply(site, "a", "--prune-all")


def test_what_sets_share_has_a_quota(site, monkeypatch):
    apply(site, "a", **KEY)
    monkeypatch.setattr(ownership, "NOTES_BYTES_MAX", 200)
    assert "prune some first" in apply(site, "b", code=2, **KEY)
    assert "1 deleted" in apply(site, "a", "--prune-all")


@pytest.mark.slow
def test_the_changes_of_an_apply_are_one_transaction_however_much_it_shares(site, monkeypatch):
    keys = [{"key": f"k{number}", "value": ""} for number in range(10)]
    apply(site, "a", keys=keys)
    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    apply(site, "b", keys=[{"key": "first", "value": ""}, *keys, {"key": "last", "value": ""}])
    entries = site.node.registry.keys.by_name
    assert entries["first"].revision == entries["last"].revision
    assert "deleted" not in apply(site, "a", "--prune-all")


def before_proposals(site, action, times):
    propose = site.node.propose
    calls = count()

    async def overtaken(*arguments, **options):
        if next(calls) < times:
            action()
        return await propose(*arguments, **options)

    site.node.propose = overtaken


def test_a_set_that_begins_to_share_an_object_overtakes_its_prune(site):
    apply(site, "a", **KEY)
    entry = ownership.SetEntry(ownership.ObjectRef("key", name="db/limit"), "share")
    before_proposals(site, lambda: site.commit(Transaction((), (ownership.UpdateSet("b", (entry,)),))), times=1)
    apply(site, "a", "--prune-all")
    assert site.keys() == {"db/limit": b"50"}


def test_a_busy_set_does_not_make_another_plan_again(site, monkeypatch):
    def apply_other_set():
        owned = ownership.SetOwner("busy", (ownership.ObjectRef("key", name="busy"),))
        site.commit(Transaction((), (WriteKeys((PutKey("busy", b""),)), owned)))

    async def compare_meanwhile(planner, definition, *arguments):
        compared.append(definition.key)
        apply_other_set()
        return await compare(planner, definition, *arguments)

    compare = planning.ObjectPlanner.compare
    compared = []
    monkeypatch.setattr(planning.ObjectPlanner, "compare", compare_meanwhile)
    assert "1 to create" in apply(site, "a", "--dry-run", code=1, **KEY)
    before_proposals(site, apply_other_set, times=3)
    assert "1 created" in apply(site, "a", **KEY)
    assert len(compared) == 3  # two dry runs and the apply
