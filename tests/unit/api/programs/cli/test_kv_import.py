"""The files that ``artemis kv import`` accepts, and what it checks before its first write."""

import base64
import json
import re
import textwrap
from pathlib import Path

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.programs.cli.commands import kv
from artemis.api.programs.cli.commands.kv_import import parse_export
from artemis.client import Put
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from tests.support.applying import Site
from tests.support.coordination import encoded

KEYS = st.dictionaries(
    st.text("aA/é ", min_size=1, max_size=5), st.tuples(st.binary(max_size=80), st.sampled_from([0, 1, 2**64 - 1]))
)


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys)
    monkeypatch.setattr(kv, "connect", site._connect)
    return site


@given(KEYS, st.randoms(), st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"]))
def test_every_spelling_of_an_export_gives_the_same_keys(keys, rng, encoding):
    rows = []
    for key, (value, flags) in keys.items():
        lines = textwrap.wrap(base64.b64encode(value).decode(), rng.choice([1, 64, 76]))
        row = {"key": key, "value": rng.choice(["", "\n", "\r\n"]).join([*lines, ""]), "flags": flags}
        row |= {"namespace": rng.choice(["", "default"]), "partition": "", "session": "", "lockIndex": 0}
        row |= {"createIndex": 5, "modifyIndex": 7}
        spell = rng.choice([str, str.upper, str.title])
        rows.append(
            {spell(name): each or rng.choice([each, None]) for name, each in row.items() if each or rng.random() < 0.5}
        )
    expected = [Put(key, value, flags) for key, (value, flags) in keys.items()]
    assert parse_export(json.dumps(rows, ensure_ascii=False).encode(encoding))[:2] == (expected, [])


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b'[{"key": "a", "vaule": "eA=="}]', "entry 1: vaule.* is not a field"),
        (b'[{"key": "a", "Key": "b"}]', "entry 1: key.* is given twice"),
        (b'[{"key": "a", "value": "eA =="}]', "must be base64"),
        (b'[{"key": "a", "value": 0}]', "must be base64"),
        (b'[{"key": "a", "flags": false}]', "must be an integer"),
        (b'[{"key": "a", "flags": NaN}]', "must be an integer"),
        (b'[{"key": "a", "namespace": 1}]', "namespace.* must be a string"),
        (b'[{"key": null}]', "key.* must be a string"),
        (b'[{"key": "a"}, {"key": "b"}, {"Key": "a"}]', "entry 3: .*'a' appears twice, also in entry 1; nothing"),
        (b'{"key": "a"}', "must be a JSON list"),
        ("[]".encode("utf-16")[:-1], "is not valid UTF-16"),
    ],
)
def test_an_invalid_file_is_refused_with_the_cause(content, error):
    with pytest.raises(ValueError, match=error):
        parse_export(content)


@pytest.mark.parametrize("scope", ["namespace", "partition"])
def test_a_key_in_two_scopes_is_refused_before_any_write(site, scope):
    Path("keys.json").write_text(json.dumps([{"key": "a"}, {"key": "b"}, {"key": "b", scope: "team"}]))
    printed = site.refused("kv import keys.json")
    assert "entry 3" in printed
    assert f"also in entry 2; here in {scope} 'team' and there in the default namespace" in printed


def import_rows(site, rows, code=0, flags=""):
    """Import the rows, and return the output. Unless ``code`` is 0, the command must change nothing."""
    Path("keys.json").write_text(json.dumps(rows))
    line = f"kv import keys.json {flags}"
    return site.refused(line, code) if code else site.run(line)


def rows_of(folder, count, size=1):
    return [{"key": f"{folder}/{number:04}", "value": encoded(bytes(size))} for number in range(count)]


def test_a_namespace_is_dropped_only_on_purpose(site):
    rows = [{"Key": "a", "Namespace": "team"}, {"Key": "b", "Session": "adf4"}]
    assert "'a' is in namespace 'team'" in import_rows(site, rows, 2)
    assert "warning: Sessions are not kept" in import_rows(site, rows, flags="--force")
    assert (site.stdout, list(site.keys())) == ("imported 2 keys\n", ["a", "b"])


@pytest.mark.slow
@pytest.mark.parametrize("no_value", [{"value": None}, {"Value": None}, {}])
def test_a_null_is_refused_unless_its_key_is_empty_or_new(site, no_value):
    full = rows_of("a", 600) + rows_of("z", 600)  # more than a page
    import_rows(site, [{"key": "a/empty", "value": ""}, *full])
    harmless = [{"key": "a/empty", **no_value}, {"key": "a/new", **no_value}, {"key": "a/0000", "value": ""}]
    rows = harmless + [{"key": row["key"], **no_value} for row in full[1:]]
    assert "1199 keys with content would be emptied" in import_rows(site, rows, 2, "--quiet")
    import_rows(site, harmless)
    assert [key for key, value in site.keys().items() if not value] == ["a/empty", "a/0000", "a/new"]
    import_rows(site, rows, flags="--force")
    assert not any(site.keys().values())


def test_a_null_does_not_empty_a_key_that_is_written_after_the_check(site):
    site.before_request = lambda request: request.method == "POST" and site.post("keys/put", key="a", value="eA==")
    Path("keys.json").write_text('[{"key": "a"}]')
    site.run("kv import keys.json", 1)
    assert site.keys() == {"a": b"x"}


def test_nothing_is_imported_if_the_current_values_cannot_be_read(site):
    def fail_listing(request):
        if request.url.path == "/api/keys":
            raise httpx.ConnectError("refused")

    site.before_request = fail_listing
    Path("keys.json").write_text('[{"key": "a"}]')
    site.run("kv import keys.json", 3)
    assert site.keys() == {}


def set_quota(site, **quota):
    site.commit(SetCoordinationQuota(CoordinationQuota(**quota)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("quota", "team", "limit"),
    [
        ({"keys": 300}, None, "quota_keys"),
        ({"key_bytes": 2_100}, None, "quota_key_bytes"),
        ({"keys": 3_000}, {"name": "pay", "keys": ["a/", "b/"]}, "the share of team 'pay'"),
        ({"key_bytes": 21_000}, {"name": "pay", "keys": ["a/", "b/"]}, "the share of team 'pay'"),
        ({"keys": 3_000}, {"name": "-"}, "the share of"),
    ],
)
def test_an_import_may_fill_a_quota_but_not_exceed_it(site, quota, team, limit):
    set_quota(site, **quota)
    if team:
        site.post("teams/set", **team, share="10%")
        site.post("teams/set", name="other", keys=["c/"])
        import_rows(site, rows_of("c", 400))
    import_rows(site, rows_of("a", 100))
    token = site.post("tokens/create", id="ci", right="none", write_keys=["a/", "b/"])["token"]
    site.credentials = {"authorization": f"Bearer {token}"}
    assert "other" not in site.api.send("GET", "/api/keys/quota", headers=site.credentials).text
    for flags in "--quiet", "--force":
        assert limit in import_rows(site, rows_of("a", 150) + rows_of("b", 151), 1, flags)
    import_rows(site, rows_of("a", 150) + rows_of("b", 150))


@pytest.mark.slow
def test_an_import_frees_room_before_it_needs_it(site):
    set_quota(site, key_bytes=25_000)
    import_rows(site, rows_of("z", 200, size=100))
    import_rows(site, rows_of("a", 200, size=100) + rows_of("z", 200))
    assert len(site.keys()) == 400


def test_the_prefixes_of_teams_are_read_to_the_last_page(site, monkeypatch):
    set_quota(site, keys=1_000)
    monkeypatch.setattr("artemis.api.service.teams.key_quotas.PAGE_NAMES_MAX", 2)
    site.post("teams/set", name="first", keys=["a/", "b/", "c/"])
    site.post("teams/set", name="last", keys=["z/"], share="10%")
    assert "'last'" in import_rows(site, rows_of("z", 200), 1)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["an outage", "Ctrl-C"])
def test_an_import_that_fails_midway_prints_its_undo(site, cause):
    def interfere(request):
        if len(site.keys()) > 200:
            raise KeyboardInterrupt if cause == "Ctrl-C" else httpx.ConnectError("refused")

    set_quota(site, keys=1_000)
    import_rows(site, rows_of("a", 50, size=2))
    before = site.keys()
    Path("keys.json").write_text(json.dumps(rows_of("a", 400)))
    site.before_request = interfere
    printed = site.run("kv import keys.json --quiet", {"an outage": 3, "Ctrl-C": 5}[cause])
    site.before_request = lambda request: None
    assert "256 of 400 keys were written" in printed
    for revision in re.search(r"artemis kv undo (\d+) .* revisions: (\d+)$", printed).groups():
        site.run(f"kv undo {revision}")
    assert site.keys() == before
