"""Mistakes with keys, and how ``artemis kv`` shows and reverts them."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from artemis.api.programs.cli.commands import kv
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.keys import versions as key_versions
from artemis.keys.versions import KeyVersionSettings, SetKeyVersions
from tests.support.applying import Site, write
from tests.support.backups import saved
from tests.support.coordination import encoded
from tests.support.http import ADMIN


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys)
    monkeypatch.setattr(kv, "connect", site._connect)
    return site


def put(site, *keys, value=b"v", **fields):
    operations = [{"op": "put", "key": key, "value": encoded(value), **fields} for key in keys]
    return site.post("keys/transaction", operations=operations)["revision"]


def configure(site, command):
    asyncio.run(site.node.propose(command, timeout_ms=1_000))


def undo_command(printed):
    return re.search(r"artemis (kv undo .*)", printed)[1]


def test_a_prefix_that_takes_too_much_is_previewed_and_undone_and_so_is_the_undo(site):
    put(site, "config/pay/a", "config/payroll/a", "other")
    before = site.keys()
    assert (
        site.run("kv delete --prefix config/pay --dry-run") == "config/pay/a\nconfig/payroll/a\nwould delete 2 keys\n"
    )
    assert site.keys() == before
    undo = undo_command(site.run("kv delete --prefix config/pay"))
    assert site.stdout == "deleted 2 keys\n"
    assert "would restore 2 keys and delete 0" in site.run(f"{undo} --dry-run")
    assert list(site.keys()) == ["other"]
    result = site.run(f"{undo} --request-id once")
    assert site.keys() == before
    assert site.run(f"{undo} --request-id once") == result
    again = site.run(f"kv undo {result.split()[-1]}").split()[-1]
    site.run(f"kv undo {again} --prefix config/payroll/")
    assert sorted(site.keys()) == ["config/payroll/a", "other"]


@pytest.mark.parametrize("cause", ["has changed since", "were purged", "are gone", "quota_keys = 1"])
def test_a_refused_undo_and_its_dry_run_name_the_same_cause(site, cause):
    put(site, "k/a", "k/b")
    undo = undo_command(site.run("kv delete --prefix k/"))
    for number in range({"has changed since": 1, "are gone": 10}.get(cause, 0)):
        put(site, "k/b", flags=number)
    if "purged" in cause:
        site.run("kv purge k/b")
    if "quota" in cause:
        configure(site, SetCoordinationQuota(CoordinationQuota(keys=1)))
    before = site.keys()
    assert cause in site.run(undo, 1) == site.run(f"{undo} --dry-run", 1)
    assert site.keys() == before
    if "quota" not in cause:
        assert "1 key cannot be reverted" in site.run(f"{undo} --partial")
        assert site.keys() == {**before, "k/a": b"v"}


@pytest.mark.parametrize(
    ("count", "budget", "cause"), [(3, 9_000, None), (4, 9_000, "too large"), (3, 3_000, "too large"), (1, 0, "off")]
)
def test_a_deletion_and_its_dry_run_say_truly_whether_it_can_be_undone(site, monkeypatch, count, budget, cause):
    monkeypatch.setattr(key_versions, "UNDO_KEYS_MAX", 3)
    configure(site, SetKeyVersions(KeyVersionSettings(key_versions_bytes=budget)))
    revision = put(site, *(f"k/{number}" for number in range(count)), value=bytes(1_000)) + 1
    assert ("could not be undone" in site.run("kv delete --prefix k/ --dry-run --force")) == bool(cause)
    said = {None: "To undo", "too large": "cannot be undone: it has over", "off": "cannot be undone: versions require"}
    if cause == "too large":
        assert "--force" in site.run("kv delete --prefix k/ --quiet", 1)
        assert len(site.keys()) == count
        assert "--force" in site.refused("kv delete --prefix k/ --dry-run", 1)
    assert said[cause] in site.run("kv delete --prefix k/" + (" --force" if cause == "too large" else ""))
    assert (cause or "restored 3 keys") in site.run(f"kv undo {revision}", 1 if cause else 0)


@pytest.mark.slow
def test_the_history_has_pages_and_outlasts_the_large_writes_of_another_team(site):
    names = [f"pay/{number:03}" for number in range(75)]
    written = put(site, *names)
    site.run("kv delete --prefix pay/")

    def pages():
        first = site.run("kv history pay/")
        return first + site.run(f"kv history pay/ --before {first.split()[-1]}")

    before = pages()
    assert sorted(re.findall(r"pay/\d+", before)) == sorted(names * 2)
    assert "complete from the beginning" in before
    for number in range(17):
        put(site, "batch/blob", value=bytes(500_000), flags=number)
    assert site.node.registry.keys.changes.oldest > written
    assert pages() == before
    assert site.run(f"kv get pay/000 --revision {written}") == "v"
    assert "replaced up to revision" in site.run("kv history batch/blob --exact")


def test_an_earlier_value_is_read_and_written_again_with_its_flags(site):
    first = put(site, "k", value=b"good", flags=7)
    put(site, "k", value=b"bad")
    assert "there was no key 'k' at revision" in site.run(f"kv get k --revision {first - 1}", 1)
    assert "is in the future" in site.run(f"kv get k --revision {first + 9}", 2)
    site.run(f"kv put k --from-revision {first}")
    entry = site.node.registry.keys.by_name["k"]
    assert (entry.value, entry.flags) == (b"good", 7)


def test_keys_of_sessions_variables_and_receipts_have_no_versions(site, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter2")
    write(
        Path("team"), set="team", keys=[{"key": "k/secret", "value": {"env": "PASSWORD"}}, {"key": "k/a", "value": "1"}]
    )
    site.run("apply -f team")
    put(site, "k/owned", value=b"hunter2", session=site.post("sessions/create")["session"]["id"])
    revision = put(site, "_bridge/1", value=b"hunter2")
    assert site.post("keys/delete", prefix="", force=True)["undoable"] == "some"
    for key, cause in ("k/secret", "variables"), ("k/owned", "sessions"), ("_bridge/1", "receipts"):
        assert cause in site.run(f"kv get {key} --revision {revision}", 1)
    versions = [each for versions in site.node.registry.key_versions.table.by_key.values() for each in versions]
    assert {each.replaced.value for each in versions if each.replaced} == {b"", b"1"}
    site.run(f"kv undo {revision + 1}", 1)
    site.run(f"kv undo {revision + 1} --partial")
    assert site.keys() == {"k/a": b"1"}


@pytest.mark.slow
def test_a_prune_and_a_deletion_through_consul_can_be_undone(site):
    write(Path("team"), set="team", keys=[{"key": f"k/{name}", "value": name} for name in "abc"])
    site.run("apply -f team")
    before = site.keys()
    write(Path("team"), set="team", keys=[{"key": f"k/{name}", "value": "new"} for name in "ab"])
    site.run("apply -f team --prune")
    site.run("kv history k/ --json")
    site.run(f"kv undo {json.loads(site.stdout)['events'][-1]['revision']}")
    assert site.keys() == before
    assert site.api.send("DELETE", "/v1/kv/k/?recurse", headers=ADMIN).json() is True
    site.run("kv history k/ --json")
    site.run(f"kv undo {json.loads(site.stdout)['events'][-1]['revision']}")
    assert site.keys() == before


@pytest.mark.slow
def test_versions_begin_when_an_upgrade_ends(site):
    site.use_log_format(8)
    put(site, "a", "b")
    assert "cannot be undone" in site.run("kv delete a")
    revision = site.node.registry.revision
    site.finish_upgrade()
    assert f"replaced up to revision {revision}" in site.run("kv history")
    assert "is not retained" in site.run(f"kv get a --revision {revision - 1}", 1)
    assert "purged 1 earlier value" in site.run("kv purge a")
    site.run(undo_command(site.run("kv delete b")))
    assert list(site.keys()) == ["b"]


def test_keys_are_exported_from_a_backup_without_a_cluster(site):
    put(site, "k/a", "other", value=bytes(range(256)), flags=3)
    put(site, "k/owned", session=site.post("sessions/create")["session"]["id"])
    exported = site.run("kv export k/")
    Path("backup").write_bytes(saved(site.node.registry))
    site.before_request = lambda request: pytest.fail("no cluster is needed")
    assert site.run("kv export k/ --from-backup backup") == exported
    Path("backup").write_bytes(saved(site.node.registry)[:-1])
    assert "damaged" in site.run("kv export --from-backup backup", 1)


@pytest.mark.slow
def test_a_large_import_names_its_revisions_and_a_folder_is_purged_only_as_a_prefix(site, monkeypatch):
    rows = [{"key": f"k/{number}", "value": encoded(b"hunter2")} for number in range(150)]
    Path("keys.json").write_text(json.dumps(rows))
    for revision in site.run("kv import keys.json").partition(":")[2].split():
        site.run(f"kv undo {revision}")
    assert site.keys() == {}
    assert "purge a folder as a prefix" in site.run("kv purge k/", 1)
    monkeypatch.setattr(key_versions, "PURGE_VERSIONS_MAX", 299)
    assert "purge longer prefixes" in site.run("kv purge k/ --prefix", 2)
    monkeypatch.setattr(key_versions, "PURGE_VERSIONS_MAX", 300)
    assert "purged 150 earlier values" in site.run("kv purge k/ --prefix")
    assert b"hunter2" not in saved(site.node.registry)


@pytest.mark.slow
def test_an_export_has_the_held_keys_that_outlast_their_session(site):
    def consul_put(path, content=b""):
        return site.api.send("PUT", f"/v1/{path}", content=content, headers=site.credentials).json()

    def exported(line):
        site.run(line)
        return [row["key"] for row in json.loads(site.stdout)]

    sessions = {
        name: consul_put("session/create", json.dumps({"Behavior": name}))["ID"] for name in ("release", "delete")
    }
    for name, session in sessions.items():
        assert consul_put(f"kv/k/{name}?acquire={session}", b"v") is True
    put(site, "k/plain")
    put(site, "k/owned", session=site.post("sessions/create")["session"]["id"])
    Path("backup").write_bytes(saved(site.node.registry))
    assert exported("kv export") == exported("kv export --from-backup backup") == ["k/plain", "k/release"]
    assert "Left out key k/release: a Consul session holds it" in site.run("export -")
    assert not Path("-").exists()
