"""Mistakes that take many writes, and how ``artemis kv restore`` and ``undo`` repair them."""

import asyncio
import json
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from artemis.api.programs.cli.commands import kv
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.keys import reversals
from artemis.keys import versions as key_versions
from artemis.keys.versions import KeyVersionSettings, SetKeyVersions
from tests.support import loopback
from tests.support.applying import Site, write
from tests.support.backups import saved
from tests.support.coordination import encoded
from tests.support.http import ADMIN

NAMES = [f"pay/{number:03}" for number in range(200)]


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys)
    monkeypatch.setattr(kv, "connect", site._connect)
    return site


def put(site, *keys, value=b"good", **fields):
    operations = [{"op": "put", "key": key, "value": encoded(value), **fields} for key in keys]
    return site.post("keys/transaction", operations=operations)["revision"]


def configure(site, command):
    asyncio.run(site.node.propose(command, timeout_ms=1_000))


def limit_versions(site, size):
    configure(site, SetKeyVersions(KeyVersionSettings(key_versions_bytes=size)))


def advised(printed, verb):
    return re.search(rf"artemis (kv {verb} .*)", printed)[1]


def test_a_deletion_and_a_wrong_import_are_undone_newest_first(site):
    put(site, *NAMES[:50])
    good = site.keys()
    deletion = site.post("keys/delete", prefix="pay/")["revision"]
    site.run(f"kv undo {put(site, *NAMES[:50], value=b'wrong')}")
    assert "restored 50 keys" in site.run(f"kv undo {deletion}")
    assert site.keys() == good


@pytest.mark.parametrize(("later", "code"), [({"value": b"bad"}, 0), ({"value": b"bad", "flags": 1}, 1), ({}, 1)])
def test_only_other_content_is_a_conflict_for_an_undo(site, later, code):
    put(site, "k")
    mistake = put(site, "k", value=b"bad")
    put(site, "k", value=b"other")
    put(site, "k", **later)
    assert ("has changed since" if code else "restored 1 key") in site.run(f"kv undo {mistake}", code)


@pytest.mark.parametrize(
    ("path", "later", "is_refused"),
    [
        ("keys/put", {"key": "pay/a", "value": encoded(b"corrected")}, True),
        ("keys/put", {"key": "pay/b", "value": encoded(b"corrected")}, True),
        ("keys/put", {"key": "pay/new", "value": ""}, True),
        ("keys/delete", {"key": "pay/b"}, True),
        ("keys/put", {"key": "pay/a", "value": encoded(b"wrong")}, False),
        ("keys/put", {"key": "pay/a", "value": encoded(b"good")}, False),
        ("keys/put", {"key": "payroll", "value": ""}, False),
    ],
)
def test_the_command_that_a_dry_run_names_reverts_no_later_change(site, path, later, is_refused):
    good = put(site, "pay/a", "pay/b")
    seen = put(site, "pay/a", value=b"wrong")
    command = advised(site.run(f"kv restore pay/ --to {good} --dry-run"), "restore")
    site.post(path, **later)
    before = site.keys()
    printed = site.run(command, 1 if is_refused else 0)
    assert ("came after its preview" in printed) == is_refused
    # The state machine decides too, because a write may be applied between a node's check and its command.
    command = key_versions.RestoreUnchangedKeys("pay/", good, seen)
    outcome = asyncio.run(site.node.propose(command, timeout_ms=1_000))
    assert (getattr(outcome, "reason", None) == "conflict") == is_refused
    assert site.keys() == before if is_refused else site.node.registry.keys.by_name["pay/a"].value == b"good"


def test_single_writes_are_reverted_by_one_restore_which_can_be_undone(site):
    before = put(site, *NAMES[:100], "payroll/a")
    good = site.keys()
    for name in [*NAMES[1:], "payroll/a"]:
        site.api.send("PUT", f"/v1/kv/{name}", content=b"wrong", headers=ADMIN)
    wrong, entries = site.keys(), len(site.cluster.log)
    preview = site.run(f"kv restore pay/ --to {before} --dry-run")
    assert re.search(r"restore +pay/099 .*\ndelete +pay/100 ", preview)
    assert site.stdout.endswith("would restore 99 keys and delete 100\n")
    assert len(site.cluster.log) == entries

    printed = site.run(f"kv restore pay/ --to {before} --request-id once")
    assert site.stdout == f"restored 99 keys and deleted 100 at revision {site.node.registry.revision}\n"
    assert (site.keys(), len(site.cluster.log)) == ({**good, "payroll/a": b"wrong"}, entries + 1)
    assert site.run(f"kv restore pay/ --to {before}") == "nothing to restore below pay/\n"
    site.run(advised(printed, "undo"))
    assert site.run(f"kv restore pay/ --to {before} --request-id once") == printed
    assert site.keys() == wrong


@pytest.mark.slow
@pytest.mark.parametrize("repair", ["restore k --to {good}", "undo {first}"])
def test_the_good_value_outlasts_a_job_that_repeats_a_wrong_one(site, repair):
    good = put(site, "k", "k/same")
    first, *repeats = [put(site, "k", value=b"wrong") for _ in range(30)]
    assert repeats == list(range(first + 1, first + 30))
    assert not site.post("keys/put", key="k", value="", expected_revision=repeats[-2])["succeeded"]
    assert len(site.get(f"keys/watch?key=k&since={good}")["changes"]) == 30
    for revision in first, *repeats:
        entry = site.get(f"keys/version?key=k&revision={revision}")["entry"]
        assert (entry["value"], entry["revision"] in (first, revision)) == (encoded(b"wrong"), True)
    assert [each["replaced"] for each in site.get("keys/history?key=k&limit=10")["events"]] == ["retained"] * 10
    assert "restored 1 key" in site.run(f"kv undo {repeats[-1]}")

    site.run(f"kv {repair.format(good=good, first=first)}")
    assert site.keys()["k"] == b"good"
    site.run(f"kv restore k --to {repeats[3]}")
    assert site.keys()["k"] == b"wrong"


@pytest.mark.slow
def test_repeated_imports_neither_evict_the_good_values_nor_hinder_the_undo_of_the_first(site):
    limit_versions(site, 200_000)
    put(site, *NAMES[:100])
    put(site, *NAMES[:50], value=b"wrong")
    good = site.keys()
    first, *_ = [put(site, *NAMES[:100], value=b"wrong") for _ in range(30)]
    history = site.get("keys/history?prefix=pay/")
    assert history["versions_since"]["revision"] == 0
    site.run(f"kv undo {first}")
    assert site.keys() == good


@pytest.mark.slow
@pytest.mark.parametrize("repair", ["undo", "restore"])
@pytest.mark.parametrize("importer", ["the same token", "another token"])
def test_an_import_of_most_of_the_budget_is_reverted(site, repair, importer):
    limit_versions(site, 320_000)
    before = max(put(site, name, value=b"g" * 10_000) for name in NAMES[:20])
    good = site.keys()
    if importer == "another token":
        token = site.post("tokens/create", id="ci", right="none", write_keys=["pay/"])["token"]
        site.credentials = {"authorization": f"Bearer {token}"}
    for name in NAMES[:20]:
        site.run(f"kv put {name} {'w' * 10_000}")
    wrong, last, site.credentials = site.keys(), site.node.registry.revision, ADMIN
    if repair == "undo":
        for revision in range(last, last - 20, -1):
            site.run(f"kv undo {revision}")
        assert site.keys() == good
    else:
        printed = site.run(f"kv restore pay/ --to {before}")
        assert site.keys() == good
        site.run(advised(printed, "undo"))
        assert site.keys() == wrong


@pytest.mark.slow
def test_a_large_import_names_the_restore_that_reverts_it(site):
    put(site, "pay/000", "payroll/a")
    good = site.keys()
    Path("keys.json").write_text(json.dumps([{"key": name, "value": ""} for name in NAMES]))
    site.run(advised(site.run("kv import keys.json"), "restore"))
    assert site.keys() == good
    limit_versions(site, 0)
    assert "kv restore" not in site.run("kv import keys.json")


@pytest.mark.slow
def test_undos_that_overflow_the_budget_do_not_evict_the_writes_that_are_still_to_be_undone(site):
    batches = [NAMES[start : start + 10] for start in range(0, len(NAMES), 10)]
    limit_versions(site, 150_000)
    for batch in batches:
        put(site, *batch, value=b"g" * 100)
    good = site.keys()
    for revision in reversed([put(site, *batch, value=b"w" * 100) for batch in batches]):
        site.run(f"kv undo {revision}")
    assert site.keys() == good


def test_the_holders_of_a_consul_semaphore_are_not_evicted(site):
    before = put(site, "k/config")
    put(site, "k/semaphore/.lock", flags=16210313421097356768)
    assert "k/semaphore/.lock" in site.run(f"kv restore k/ --to {before}")
    assert len(site.keys()) == 2


@pytest.mark.slow
def test_the_dry_run_of_a_purge_says_which_values_can_still_be_kept(site):
    for number in range(14):
        put(site, "k", value=b"%d" % number)
    rows = re.findall(r"k +(\d+) +\d+ +(yes|no)", site.run("kv purge k --dry-run"))
    assert [readable for _, readable in rows] == ["no"] * 3 + ["yes"] * 10
    for revision, readable in rows:
        site.run(f"kv get k --revision {revision}", int(readable == "no"))


@pytest.mark.parametrize("cause", ["the last 10 changes", "were purged", "from variables", "some versions are gone"])
def test_a_missing_version_changes_nothing_and_the_error_names_the_earliest_revision(site, monkeypatch, cause):
    monkeypatch.setenv("PASSWORD", "hunter2")
    monkeypatch.setattr(key_versions, "UNDO_KEYS_MAX", 3)
    if "variables" in cause:
        write(Path("team"), set="team", keys=[{"key": "k/b", "value": {"env": "PASSWORD"}}])
        site.run("apply -f team")
    else:
        put(site, "k/b")
    before = put(site, "k/a")
    for number in range(11 if "10" in cause else 1):
        put(site, *["k/a", "k/b", "k/c", "k/d"][: 4 if "gone" in cause else 2], value=b"%d" % number)
    if "purged" in cause:
        site.run("kv purge k/b")
    put(site, "k/new")
    printed = site.refused(f"kv restore k/ --to {before}", 1)
    assert cause in printed == site.refused(f"kv restore k/ --to {before} --dry-run", 1)
    earliest = int(re.search(r"can go back to revision (\d+) \(2023-", printed)[1])
    site.refused(f"kv restore k/ --to {earliest - 1}", 1)
    site.run(f"kv restore k/ --to {earliest}")
    assert site.keys().get("k/new") is None


def test_keys_of_sessions_are_named_and_their_turnover_hinders_no_restore(site):
    def open_session():
        return site.post("sessions/create")["session"]["id"]

    put(site, "k/config", "k/lock")
    before = put(site, "k/old", session=(ended := open_session()))
    holder = open_session()
    for number in range(15):
        put(site, "k/lock", session=holder, value=b"%d" % number)
        put(site, "k/passing", session=ended, value=b"%d" % number)
    site.post("sessions/close", id=ended)
    put(site, "k/config", value=b"wrong")
    assert re.search(r"skip +k/lock +session", site.run(f"kv restore k/ --to {before} --dry-run"))
    assert "Skipped 2 keys that a session holds or held then: k/lock, k/old" in site.run(f"kv restore k/ --to {before}")
    assert site.keys() == {"k/config": b"good", "k/lock": b"14"}


def test_a_restore_that_could_not_be_undone_or_exceeds_the_quota_is_refused_without_a_write(site, monkeypatch):
    before = put(site, "k/a", "k/b")
    site.post("keys/delete", prefix="k/")
    put(site, "k/c", value=bytes(30_000))
    for module, name in (key_versions, "UNDO_KEYS_MAX"), (reversals, "RESTORE_VISITS_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(module, name, 2)
            assert "too many changed keys" in site.refused(f"kv restore k/ --to {before}")
    limit_versions(site, 20_000)
    assert "too large to undo" in site.refused(f"kv restore k/ --to {before}")
    configure(site, SetCoordinationQuota(CoordinationQuota(keys=1)))
    assert "quota_keys = 1" in site.run(f"kv restore k/ --to {before}", 1)
    limit_versions(site, 0)
    assert "turned off" in site.run(f"kv restore k/ --to {before}", 1)
    assert list(site.keys()) == ["k/c"]


@pytest.mark.slow
def test_a_time_selects_the_last_write_up_to_the_end_of_its_second(site, monkeypatch):
    def put_at(at_ms, value):
        monkeypatch.setattr(loopback, "EPOCH_MS", at_ms - site.cluster.clock_ms)
        return put(site, "k", value=value)

    noon_ms = int(datetime(2023, 3, 2, 12, tzinfo=UTC).timestamp() * 1000)
    revisions = [put_at(noon_ms + after_ms, b"%d" % after_ms) for after_ms in (-60_000, 999, 1_000)]
    targets = {"12:00Z": 1, "13:00+01:00": 1, "11:59:59": 0, "12:00:01": 2}
    for time, position in targets.items():
        printed = site.run(f"kv restore k --to 2023-03-02T{time} --dry-run")
        assert f"is that of revision {revisions[position]}." in printed
    site.run("kv restore k --to 2023-03-02T12:00")
    assert site.keys() == {"k": b"999"}
    assert "delete 1\nwarning: No key with" in site.run("kv restore k --to 2023-03-02T11:00 --dry-run")

    put_at(noon_ms - 30_000, b"from a leader whose clock is behind")
    assert "is ambiguous" in site.run("kv restore k --to 2023-03-02T12:00", 2)
    assert "is in the future" in site.run("kv restore k --to 2031-01-01", 2)


def as_writer(site, name):
    """Return a function that writes keys with a new token."""
    token = site.post("tokens/create", id=name, right="none", write_keys=[""])["token"]

    def write_keys(*keys, value=b"wrong"):
        body = {"operations": [{"op": "put", "key": key, "value": encoded(value)} for key in keys]}
        return site.api.post("/api/keys/transaction", body, authorization=f"Bearer {token}").json()["revision"]

    return write_keys


@pytest.fixture
def set_time(site, monkeypatch):
    """Sets the time of the next writes, in milliseconds after 2023-03-02T20:00."""
    start_ms = int(datetime(2023, 3, 2, 20, tzinfo=UTC).timestamp() * 1000)
    return lambda after_ms: monkeypatch.setattr(loopback, "EPOCH_MS", start_ms + after_ms - site.cluster.clock_ms)


@pytest.mark.slow
@pytest.mark.parametrize("has_later_write", [False, True])
def test_the_kept_writes_of_the_target_second_are_named_with_the_revision_before(site, set_time, has_later_write):
    cron = as_writer(site, "cron")
    set_time(-1)
    put(site, "k/a", "k/same")
    good = site.keys()
    set_time(800)
    put(site, "k/same")
    mistake = cron("k/a", "other")
    put(site, "k/lock", session=(session := site.post("sessions/create")["session"]["id"]))
    site.post("sessions/close", id=session)
    set_time(1_000)
    if has_later_write:
        put(site, "k/later")
    for time in ("19:59:58", "20:00:00.5", "20:00:02"):
        assert "very second" not in site.run(f"kv restore k/ --to 2023-03-02T{time} --dry-run")
    for flag in ("--dry-run", ""):
        printed = site.run(f"kv restore k/ --to 2023-03-02T20:00 {flag}")
        assert f"keeps 1 write of that very second:\n    k/a at revision {mistake}, by cron\n" in printed
        assert f"artemis kv restore k/ --to {mistake - 1} {flag}".strip() + "\n" in printed
        assert "second" not in site.stdout
    assert site.keys()["k/a"] == b"wrong"
    assert "very second" not in site.run(advised(printed, "restore"))
    assert site.keys() == {**good, "other": b"wrong"}


def test_many_writes_of_the_target_second_are_counted(site, set_time):
    set_time(0)
    first = put(site, *NAMES[:100])
    set_time(999)
    put(site, *NAMES[100:])
    printed = site.run("kv restore pay/ --to 2023-03-02T20:00")
    assert ("keeps 200 writes" in printed, "and 180 more" in printed) == (True, True)
    assert advised(printed, "restore") == f"kv restore pay/ --to {first - 1}"


def test_the_revision_before_a_second_is_not_one_of_its_dropped_writes(site, set_time):
    set_time(-1_000)
    put(site, "k")
    set_time(500)
    for number in range(12):
        put(site, "k", value=b"%d" % number)
    assert "cannot be restored that far" in site.run(
        advised(site.run("kv restore k --to 2023-03-02T20:00"), "restore"), 1
    )


@pytest.mark.slow
def test_a_preview_names_the_writers_of_what_it_reverts_and_no_others(site):
    cron, ann, bob = (as_writer(site, name) for name in ("cron", "ann", "bob"))
    before = bob(*NAMES[:3], "pay/same", value=b"good")
    for value in (b"1", b"2"):
        cron(*NAMES[:3], value=value)
    ann("pay/new")
    bob(NAMES[0], value=b"2")  # changes nothing
    bob("pay/same", "payroll/a")
    bob("pay/same", value=b"good")
    printed = site.run(f"kv restore pay/ --to {before} --dry-run")
    writers = "It would revert changes by:\n    ann: pay/new\n    cron: 3 keys, such as pay/000\n"
    assert printed.startswith(f"{site.stdout}{writers}To restore this")
    assert site.run(f"kv restore pay/ --to {before} --dry-run --json") == site.stdout
    assert [each["actor"]["token"] for each in json.loads(site.stdout)["writers"]] == ["ann", "cron"]
    for number in range(21):
        as_writer(site, f"job-{number}")(f"pay/job-{number}")
    assert "and 3 other writers" in site.run(f"kv restore pay/ --to {before} --dry-run")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("'' --to 1", "must not be empty"),
        ("k --to 99", "in the future"),
        ("k --to noon", "a revision, a time"),
        ("k", "--to"),
    ],
)
def test_a_bad_target_is_named(site, arguments, cause):
    put(site, "k")
    assert cause in site.run(f"kv restore {arguments}", 2)


@pytest.mark.slow
def test_a_restore_uses_the_versions_of_an_earlier_format(site):
    site.use_log_format(9)
    before = put(site, "k/a")
    put(site, "k/a", "k/b", value=b"wrong")
    site.finish_upgrade()
    site.run(f"kv restore k/ --to {before}")
    assert site.keys() == {"k/a": b"good"}


@pytest.mark.parametrize("repair", ["put k --from-revision {good}", "restore k --to {good}"])
def test_the_recipe_for_a_leak_keeps_the_last_good_value(site, repair):
    good = put(site, "k", value=b"g" * 1_000)
    leaks = [put(site, "k", value=b"hunter2") for _ in range(2)]
    site.run(f"kv {repair.format(good=good)}")
    state = saved(site.node.registry)
    rows = re.findall(r"k +(\d+) +(\d+)", site.run("kv purge k --dry-run"))
    assert rows == [(str(good), "1000"), (str(leaks[0]), "7"), (str(leaks[1]), "7")]
    assert saved(site.node.registry) == state
    assert "purged 3 earlier values" in site.run("kv purge k")
    assert site.keys() == {"k": b"g" * 1_000}
    assert b"hunter2" not in saved(site.node.registry)
    for revision in leaks:
        assert "were purged" in site.run(f"kv get k --revision {revision}", 1)
