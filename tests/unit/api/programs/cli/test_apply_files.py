"""How ``artemis apply`` finds and reads files, and what it says about bad ones."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import jsonschema
import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.programs.cli.apply import formats
from artemis.api.programs.cli.apply.files import FileSet
from artemis.api.programs.cli.apply.locations import toml_lines
from tests.support.applying import Site
from tests.support.examples import examples
from tests.support.paths import ROOT
from tools import apply_reference

SAMPLES = ROOT / "configs" / "apply"
KEY = "keys: [{key: a, value: b}]\n"


@pytest.fixture(autouse=True)
def in_empty_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def read(name, text):
    Path(name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return FileSet([Path(name)], {})


def errors(files):
    return list(map(str, files.errors))


def values(files):
    assert errors(files) == []
    return {key.key: key.data() for key in files.definitions["keys"]}


BROKEN = {
    "toml": """\
# [[instances]] in a comment
[[keys]]
key = "a"
value = '''
[[instances]]
port = 1 '''
[[instances]]
"service_id" = "db"
url = "tcp://h:1#[" # ]
port = 70000
[[instances.checks]]
type = "tcp"
[[instances.checks]]
type = "tcp"
intervall_ms = 1000
[[rules]]
service_id = "db"
groups = [ { group_id = "a", weight = 1 },
  { group_id = "b", weight = "x" } ]
""",
    "yaml": """\
# instances:
keys:
- key: a
  value: |
    port: 1
instances:
- url: tcp://h:1#[
  service_id: db

  port: 70000
  checks:
  - type: tcp

  - type: tcp
    intervall_ms: 1000
rules:
- service_id: db
  groups: [{group_id: a, weight: 1},
    {group_id: b, weight: x}]
""",
    "json": """\
{
\t"keys": [{
"key": "a",
"value": "\\"port\\": [{\\\\"
}],
"instances": [
{
"service_id": "db",
"url": "tcp://h:1#[",
"p\\u006frt": 70000,
"checks": [
{"type": "tcp"},
{
"type": "tcp",
"intervall_ms": 1000}]}],
"rules": [{
"service_id": "db",
"groups": [{"group_id": "a", "weight": 1},
{"group_id": "b", "weight": "x"}]}]}
""",
}


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("suffix", BROKEN)
def test_every_error_is_reported_with_its_line_and_field(suffix, line_end):
    assert errors(read(f"a.{suffix}", "\ufeff" + BROKEN[suffix].replace("\n", line_end))) == [
        f"a.{suffix}:7: instances[0].instance_id: is required",
        f"a.{suffix}:10: instances[0].port: must be 0 to 65535, not 70000",
        f"a.{suffix}:15: instances[0].checks[1].intervall_ms: is not a field; did you mean interval_ms?",
        f"a.{suffix}:19: rules[0].groups[1].weight: must be a whole number, not 'x'",
    ]


@pytest.mark.sample(9)
@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.toml", '[[keys]]\nkey = "a"\nkey = "b"\n', ":3: key: is given twice"),
        ("a.yaml", "keys:\n- key: a\n  value: b\n  key: b\n", ":4: keys[0].key: is given twice, also in line 2"),
        ("a.json", '{"keys": [],\n"keys": []}', ":2: keys: is given twice, also in line 1"),
        ("a.toml", "\nset = team\n", ":2: set: invalid value"),
        ("a.yaml", "keys:\n\t- a\n", "; indent with spaces, not tabs"),
        ("a.toml", 'set =\xa0"a"', ":1: set: invalid value; replace the no-break space"),
        ("a.json", '{"keys": [],\n}', "comma"),  # Python 3.13 and later name it themselves
        ("a.json", '{\n"keys": [] // none\n}', ":2: expecting ',' delimiter in column 12; JSON has no comments"),
        ("a.json", "", ":1: expecting value"),
        ("a.json", "[]", ":1: must be a mapping"),
        ("a.json", "[" * 100_000, ": is nested too deeply"),
        ("a.json", '{"keys": [{"key": "\\ud800", "value": ""}]}', "keys[0].key: must be valid Unicode"),
        ("a.toml", '[[keys]]\nkey = "a"\nvalue = 1.10\n', ":3: keys[0].value: must be text; put it in quotes"),
        ("a.toml", '[[keys]]\nkey = "a"\nvalue = 2026-01-01 10:00:00\n', ":3: keys[0].value: must be text"),
        ("a.toml", '[[keys]]\nkey = "a"\nvalue = ""\nset = "x"\n', ":4: keys[0].set: is not a field; it belongs at"),
        ("a.toml", '[keys]\nkey = "a"\n', ":1: keys: must be a list"),
        ("a.yaml", "keys: [{key: a, value: b, flags: 010}]", "keys[0].flags: must not begin with 0"),
        ("a.yaml", "keys: [{key: a, value: b, flags: 1:30}]", "keys[0].flags: must be a whole number"),
        ("a.yaml", "failover: [{service_id: a, regions: [eu], always: no}]", "always: must be true or false"),
        ("a.yaml", "keys: [{key: a, value: !!binary AA==}]", "keys[0].value: YAML tags are not supported; use"),
        ("a.yaml", "keys: [{key: a, value: }]", "keys[0].value: is required"),
        ("a.yaml", "keys: [{key: a, value_base64: a-b}]", "keys[0].value_base64: is not valid Base64"),
        ("a.yaml", "keys:\t# tab\n" + "- " * 100_000, ": is nested too deeply"),
        ("a.yaml", "keys: &a [*a]", "nested too deeply"),
        ("a.yaml", "keys: [&a {<<: *a}]", "nested too deeply"),
        ("a.yaml", "failover:\n- service_id: *\n", ":2: expected alphabetic or numeric character"),
        ("a.yaml", f"{KEY}---\n{KEY}", ":3: keys[0]: key a is defined twice, also in a.yaml:1"),
        ("a.yaml", "set: a\n---\nset: b\n", ":3: set: is 'b' here, but 'a' in a.yaml:1"),
        ("a.yaml", "primaries: [{service: a}]", "primaries[0].service: is not a field; did you mean service_id?"),
        ("a.yaml", "rules: [{service_id: a, groups: [{group_id: a, weight: 0}]}]", "at least one weight must be"),
        ("a.yaml", "instances: [{service_id: a, instance_id: b}]", "instances[0].url: is required, unless"),
        ("a.yaml", "\nset: café".encode("latin-1"), ": line 2 is not valid UTF-8"),
        ("a.ini", "", ": must be a directory, or end in"),
    ],
    ids=lambda value: repr(value[:30]),
)
def test_a_bad_file_gets_one_clear_error(name, text, expected):
    (error,) = errors(read(name, text))
    assert (error[: len(name)], expected in error) == (name, True), error


def test_yaml_keeps_text_as_it_is_written():
    written = ["no", "on", "1.10", "010", "0x1F", "1e3", "12:30", "2026-01-01", "true", "1_000", ".inf"]
    text = "keys:\n" + "".join(f"- key: {each}\n  value: {each}\n" for each in written)
    assert values(read("a.yaml", text)) == {each: each.encode() for each in written}


def test_yaml_may_have_anchors_and_several_documents():
    text = "---\nkeys:\n- &base {key: a, value: &text b}\n- {<<: *base, key: c}\n- {key: d, value: *text}\n"
    text += "---\n# nothing\n---\n"
    assert values(read("a.yaml", text + "keys: [{key: e, value: 'null'}]\n---\n")) == {
        **dict.fromkeys("acd", b"b"),
        "e": b"null",
    }


def test_aliases_cannot_expand_without_bound():
    text = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n}, ' * 9}]\n" for n in range(10))
    assert "the limit is 250000 values" in errors(read("a.yaml", text))[0]


def test_the_same_object_in_two_files_is_an_error():
    read("a.yaml", "\nprimaries: [{service_id: DB}]")
    read("b.toml", '[[primaries]]\nservice_id = "db"')
    assert errors(FileSet([Path()], {})) == ["b.toml:1: primaries[0]: primary db is defined twice, also in a.yaml:2"]


def test_a_mounted_config_map_is_read_once_and_without_the_files_of_editors():
    dated = Path("map/..2026_01_01_00_00_00.1")
    (dated / "sub").mkdir(parents=True)
    (dated / "a.yaml").write_text(KEY)
    (dated / "sub" / "B.YML").write_text("keys: [{key: b, value: c}]")
    Path("map/..data").symlink_to(dated.name)
    for name in "a.yaml", "sub":
        Path("map", name).symlink_to(f"..data/{name}")
    Path("map/loop").symlink_to(".")
    Path("map/.#a.yaml").symlink_to("ann@host.1")
    for name in ".a.yaml.swp", "a.yaml~", "#a.yaml#", "a.yaml.bak", "a.yaml.orig", "._a.yaml", "x.schema.json":
        Path("map", name).write_text(KEY)
    assert values(FileSet([Path("map"), Path("map/a.yaml")], {})) == {"a": b"b", "b": b"c"}
    Path("map/gone.yaml").symlink_to("..data/gone.yaml")
    assert errors(FileSet([Path("map")], {})) == ["map/gone.yaml: cannot be read: No such file or directory"]


def test_the_command_prints_each_error_and_warns_of_a_file_that_it_ignores(monkeypatch, capsys):
    for name in "a.yaml.txt", "README.md":
        Path(name).write_text(KEY)
    read("b.yaml", "keys: [{key: a}]\nrule: []")
    assert Site(monkeypatch, capsys).refused("apply -f .").splitlines() == [
        "warning: a.yaml.txt is ignored, because it does not end in .toml, .yaml, .yml or .json.",
        "b.yaml:1: keys[0].value: is required, unless there is value_base64",
        "b.yaml:2: rule: is not a field; did you mean rules?",
        "artemis: error: 2 errors; nothing was changed",
    ]


@settings(max_examples=examples(25))
@given(
    st.dictionaries(st.text(max_size=8), st.text("a'\"\\\n\r\t #:[]{}=,-~\x85\x7f\u2028é0.") | st.text(), max_size=3)
)
def test_any_text_survives_each_format(metadata):
    content = {"instances": [{"metadata": metadata, "port": 1}]}
    for name in "toml", "yaml", "json":
        (document,), errors = formats.parse(formats.dump(content, name), name)
        assert (document.value["instances"][0]["metadata"], errors) == (metadata, [])
        assert {path[3] for path in document.lines if len(path) == 4} == set(metadata)


def test_the_lines_of_a_real_toml_file_are_found():
    text = (ROOT / "pyproject.toml").read_text()
    lines = toml_lines(text)
    assert ("tool", "mypy", "overrides", 0, "module", 1) in lines
    for path, line in lines.items():
        assert isinstance(path[-1], int) or path[-1] in text.split("\n")[line - 1], path


def test_the_published_schema_is_fresh_and_agrees_with_the_command():
    assert apply_reference.SCHEMA.read_text() == apply_reference.schema_text(), "run make fix"
    assert apply_reference.field_tables() in apply_reference.PAGE.read_text(), "run make fix"
    validator = jsonschema.Draft202012Validator(json.loads(apply_reference.schema_text()))
    parsers = {"toml": tomllib.loads, "yaml": yaml.safe_load, "json": json.loads}
    for sample in SAMPLES.iterdir():
        validator.validate(parsers[sample.suffix[1:]](sample.read_text("utf-8")))
    broken = json.loads(BROKEN["json"])
    assert len(list(validator.iter_errors(broken))) == 4


@pytest.mark.slow
def test_the_guide_shows_what_happens(monkeypatch, capsys):
    blocks = re.findall(r"```(\w*)\n(.*?)```", (ROOT / "docs" / "apply.md").read_text(), re.S)
    (_, definitions), (_, session), (_, error) = blocks[:3]
    Path("registry").mkdir()
    site, file = Site(monkeypatch, capsys), Path("registry/orders.yaml")
    jsonschema.validate(yaml.safe_load(definitions), json.loads(apply_reference.schema_text()))
    file.write_text(definitions)
    assert site.run("apply -f registry --dry-run", code=1) == session.split("\n", 1)[1].partition("$")[0]
    file.write_text(definitions.replace("type: tcp", "type: tpc"))
    assert site.refused("apply -f registry").startswith(error)
