"""The files that ``artemis kv import`` accepts, and what it says about the parts that it cannot keep."""

import base64
import json
import textwrap
from pathlib import Path

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.cli.commands import kv
from artemis.api.cli.commands.kv_import import parse_export
from artemis.client import Put
from tests.support.applying import Site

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


def test_what_is_not_kept_is_reported_on_stderr(site):
    Path("keys.json").write_text(json.dumps([{"Key": "a", "Namespace": "team"}, {"Key": "b", "Session": "adf4"}]))
    printed = site.run("kv import keys.json")
    assert (site.stdout, list(site.keys())) == ("imported 2 keys\n", ["a", "b"])
    assert "warning: Namespaces and partitions are not kept" in printed
    assert "warning: Sessions are not kept" in printed


def import_rows(site, rows, code=0):
    Path("keys.json").write_text(json.dumps(rows))
    return site.run("kv import keys.json", code)


@pytest.mark.parametrize("no_value", [{"value": None}, {"Value": None}, {}])
def test_keys_that_lose_their_content_to_a_null_are_counted(site, no_value):
    full = [f"{folder}/{number:04}" for folder in "az" for number in range(600)]  # more than a page
    import_rows(site, [{"key": "a/empty", "value": ""}, *({"key": key, "value": "eA=="} for key in full)])
    rows = [{"key": key, **no_value} for key in ("a/empty", "a/new", *full[2:])]
    printed = import_rows(site, [*rows, {"key": full[0], "value": ""}])
    assert site.stdout == "imported 1201 keys\n"
    assert "warning: 1198 keys lost their content" in printed
    assert [key for key, value in site.keys().items() if value] == [full[1]]
    assert "warning" not in import_rows(site, rows)


def test_a_failed_import_counts_only_the_keys_that_it_has_emptied(site):
    import_rows(site, [{"key": f"{folder}/{number}", "value": "eA=="} for folder in "ab" for number in range(200)])
    token = site.post("tokens/create", id="ci", right="none", write_keys=["a/"])["token"]
    site.credentials = {"authorization": f"Bearer {token}"}
    assert "lost" not in import_rows(site, [{"key": "a/0"}, {"key": "b/0"}], 4)
    printed = import_rows(site, [{"key": key} for key in sorted(site.keys())], 4)
    assert f"warning: {list(site.keys().values()).count(b'')} keys lost their content" in printed


def test_without_the_earlier_values_every_null_is_reported(site):
    def fail_reads(request):
        if request.method == "GET":
            raise httpx.ConnectError("refused")

    site.before_request = fail_reads
    assert "warning: 1 key may have lost its content" in import_rows(site, [{"key": "a"}, {"key": "b", "value": ""}])
