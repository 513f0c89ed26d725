"""Values that ``artemis apply`` takes from variables: they stay with their check, and are never printed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from artemis import snapshot
from artemis.api.service.apply import set_plan
from artemis.apply import ownership
from tests.support.applying import Site, instance, write
from tests.support.http import NOW_MS

TEAM = Path("team")
URLS = {name: f"http://127.0.0.1:1/s3cret-{name}" for name in "ABC"}


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Site(monkeypatch, capsys)


@pytest.fixture
def apply_with_variables(site, monkeypatch):
    def apply(**values):
        with monkeypatch.context() as patch:
            for name, value in (URLS | values).items():
                patch.setenv(name, value)
            assert "s3cret" not in site.run("apply -f team")

    return apply


def check(variable, **fields):
    return {"type": "http", "url": {"env": variable}, **fields}


def write_checks(*checks):
    write(TEAM, set="team", instances=[instance(checks=checks)])


def stored_checks(site):
    registry = site.node.registry
    return registry.checks.definitions_of(
        registry.find(ownership.ObjectRef("instance", "db", "db-1", "lab").instance_key)
    )


def stored_urls(site):
    return [each.url for each in stored_checks(site)]


@pytest.mark.parametrize("after", ["B", "A", "CB", "CAB"])
def test_a_url_stays_with_its_variable(site, apply_with_variables, after):
    write_checks(*map(check, "ABC"))
    apply_with_variables()
    write_checks(*map(check, after))
    assert "s3cret" not in site.run("apply -f team --force")
    assert stored_urls(site) == [URLS[name] for name in after]


def test_a_header_stays_with_its_variable(site, apply_with_variables):
    checks = [{"type": "http", "url": "/health", "headers": {"X-Key": {"env": name}}} for name in "AB"]
    write_checks(*checks)
    apply_with_variables()
    write_checks(checks[1])
    site.run("apply -f team --force")
    assert [each.headers for each in stored_checks(site)] == [(("X-Key", URLS["B"]),)]


def test_a_new_check_does_not_get_the_url_of_a_removed_one(site, apply_with_variables):
    write_checks(check("A"), check("B"))
    apply_with_variables()
    write_checks(check("B"), check("C"))
    assert "checks[1].url: the variable C is not set" in site.refused("apply -f team")


def test_checks_that_were_swapped_and_have_other_variables_do_not_swap_their_urls(site, apply_with_variables):
    write_checks(check("A", failures=1), check("B", failures=9))
    apply_with_variables()
    write_checks(check("NEW_B", failures=9), check("NEW_A", failures=1))
    assert "the variable NEW_B is not set" in site.refused("apply -f team")


def test_a_literal_url_is_shown_beside_a_secret_header(site, apply_with_variables):
    write_checks({"type": "http", "url": "/old", "headers": {"X-Key": {"env": "A"}}})
    apply_with_variables()
    write_checks({"type": "http", "url": "/new", "headers": {"X-Key": {"env": "A"}}})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("A", URLS["A"])
        assert "/old -> /new" in site.run("apply -f team")


def test_an_applied_instance_that_a_command_has_given_a_check_is_exported(site):
    write_checks()
    site.run("apply -f team")
    site.run("register db db-1 --permanent --url tcp://127.0.0.1:5004 --check http=http://127.0.0.1:1/health")
    assert 'url = "http://127.0.0.1:1/health"' in site.run("export")


@pytest.fixture
def unrecorded(monkeypatch):
    """Applies record no variables, as those of version 0.4.0, until ``unrecorded.undo()``."""
    with monkeypatch.context() as patch:
        patch.setattr(set_plan.SetPlan, "_variables", lambda *arguments: None)
        yield patch


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_url_that_stays_keeps_its_password(site, apply_with_variables, unrecorded, is_recorded):
    if is_recorded:
        unrecorded.undo()
    write_checks(check("A"))
    apply_with_variables(A="http://ann:s3cret@127.0.0.1:1/")
    (before,) = stored_checks(site)
    site.run("export out" if is_recorded else "export out --with-values")
    assert "no changes" in site.run("apply -f out --force")
    site.assert_matches("-f team --force")
    write_checks(check("A", failures=5))
    site.run("apply -f team --force")
    site.assert_matches("-f team --force")
    assert stored_checks(site)[0].headers == before.headers != ()


@pytest.mark.slow
def test_a_second_export_matches_after_its_checks_were_reordered(site, apply_with_variables):
    write_checks(check("A"), check("B", failures=5))
    apply_with_variables()
    site.run("export --json")
    exported = json.loads(site.stdout)["instances"][0]["checks"]
    for checks in exported, exported[::-1]:
        write_checks(*checks)
        site.run("apply -f team --force")
    assert stored_urls(site) == [URLS["B"], URLS["A"]]
    site.run("export out")
    assert "no changes" in site.run("apply -f out --force")


@pytest.mark.slow
@pytest.mark.parametrize("distinction", [{}, {"name": "b"}, {"failures": 5}])
def test_without_its_variables_a_check_is_recognized_or_refused(site, apply_with_variables, unrecorded, distinction):
    write_checks(check("A"), check("B", **distinction))
    apply_with_variables()
    site.assert_matches("-f team --force")
    write_checks({"type": "tcp"}, check("A", passes=3), check("B", **distinction))
    site.run("apply -f team --force")
    assert stored_urls(site) == [None, URLS["A"], URLS["B"]]
    write_checks(check("A"), check("B", **distinction))
    apply_with_variables()

    write_checks(check("B", **distinction))
    if distinction:
        site.run("apply -f team --force")
        assert stored_urls(site) == [URLS["B"]]
    else:
        assert "cannot tell which of its checks" in site.refused("apply -f team")


def write_secrets():
    write(TEAM, set="team", instances=[instance(checks=[check("A")])], keys=[{"key": "k", "value": {"env": "B"}}])


@pytest.mark.slow
@pytest.mark.parametrize("state", ["empty", "not set"])
@pytest.mark.parametrize(("name", "field"), [("A", "checks[0].url"), ("B", "keys[0].value")])
def test_a_variable_without_a_value_keeps_the_secret_only_on_purpose(site, monkeypatch, state, name, field):
    write_secrets()
    for each in "AB":
        monkeypatch.setenv(each, URLS[each])
    site.run("apply -f team")
    monkeypatch.setenv(name, "")
    if state == "not set":
        monkeypatch.delenv(name)
    write(TEAM, "new.json", keys=[{"key": "new", "value": ""}])
    for flags in "", "--yes", "--quiet":
        assert f"{field}: the variable {name} is {state}; --force" in site.refused(f"apply -f team {flags}")
    site.run("apply -f team --dry-run", 1)
    site.run("apply -f team --adopt")
    site.assert_matches("-f team --force")
    assert (stored_urls(site), site.keys()) == ([URLS["A"]], {"k": URLS["B"].encode(), "new": b""})


def assert_replacing_shows_no_secret(site):
    printed = ""
    for checks, value in ([], {"value_base64": "AP8="}), ([{"type": "http", "url": "/new"}], {"value": "x\n" * 2_000}):
        write(TEAM, set="team", instances=[instance(checks=checks)], keys=[{"key": "k", **value}])
        printed += site.run("apply -f team --dry-run", code=1) + site.run("apply -f team --dry-run --json", code=1)
    printed += site.run("apply -f team")
    assert "checks[0].url: (secret) -> /new" in printed
    assert "s3cret" not in printed + json.dumps(site.get("history"))


def restore(site):
    restored = snapshot.decode(b"".join(snapshot.encode(site.node.registry.freeze())))
    assert restored.state_digest() == site.node.registry.state_digest()
    restored.start_new_cluster(NOW_MS)
    site.cluster.restore(restored, NOW_MS)


def rotate_by_hand(site):
    site.post("keys/put", key="k", value="czNjcmV0")
    checks = [{"type": "http", "url": URLS["C"]}, {"type": "http", "url": URLS["A"]}]
    site.post("registry/register", instances=[instance(region_id="lab", zone_id="", permanent=True, checks=checks)])


def leave_the_set(site):
    rotate_by_hand(site)
    write(TEAM, set="team")
    site.run("apply -f team --prune-all")


@pytest.mark.slow
@pytest.mark.parametrize("event", [lambda site: None, restore, rotate_by_hand, leave_the_set])
def test_neither_a_difference_nor_an_export_shows_a_former_secret(site, apply_with_variables, event):
    write_secrets()
    apply_with_variables()
    event(site)
    assert "s3cret" not in site.run("export --json")
    write(Path("out"), **json.loads(site.stdout))
    site.run("apply -f out --dry-run")
    assert_replacing_shows_no_secret(site)

    write(TEAM, set="team", keys=[{"key": "k", "value": "plain"}])
    site.run("apply -f team")
    assert '"plain"' in site.run("export --json")


@pytest.mark.slow
def test_a_value_of_unknown_origin_is_not_shown(site, apply_with_variables, unrecorded):
    write_secrets()
    apply_with_variables()
    unrecorded.undo()
    assert "2 objects may contain a secret" in site.run("export out", 1)
    assert (site.stdout, Path("out").exists()) == ("", False)
    assert "s3cret" in site.run("export --with-values")
    assert_replacing_shows_no_secret(site)


@pytest.mark.slow
def test_the_first_apply_after_an_upgrade_records_the_variables(site, apply_with_variables, unrecorded):
    write_secrets()
    apply_with_variables()
    unrecorded.undo()
    site.run("apply -f team --force")
    assert "s3cret" not in site.run("export")


def test_a_secret_that_an_older_command_has_written_is_not_shown(site):
    write(TEAM, set="team", keys=[{"key": "k", "value": "plain"}])
    site.run("apply -f team")
    site.post("apply", set="team", objects={"keys": [{"key": "k", "value": "s3cret"}]})
    assert "value: (secret) -> plain" in site.run("apply -f team")


def test_an_error_does_not_quote_the_host_of_a_secret_url(site, monkeypatch):
    monkeypatch.setenv("A", "http://192.0.2.77/")
    write_checks(check("A"))
    printed = site.refused("apply -f team")
    assert "check_networks" in printed
    assert "192.0.2.77" not in printed


@pytest.mark.slow
def test_the_record_of_a_secret_goes_with_its_key(site, apply_with_variables):
    site.post("keys/put", key="k", value="")
    write(TEAM, set="team", keys=[{"key": "k", "value": {"env": "A"}}])
    apply_with_variables()
    write(TEAM, set="team")
    site.run("apply -f team --prune")
    site.post("keys/delete", key="k")
    write(TEAM, set="team", primaries=[{"service_id": "db"}])
    site.run("apply -f team")
    assert site.node.registry.part(ownership.Ownership).notes_bytes == 0
