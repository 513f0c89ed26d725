"""The files that ``artemis kv import`` accepts, and what it says about the parts that it cannot keep."""

import base64
import json
import textwrap
from pathlib import Path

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
    assert parse_export(json.dumps(rows, ensure_ascii=False).encode(encoding)) == (expected, [])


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
        ("[]".encode("utf-16")[:-1], "is UTF-16, but is truncated"),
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
