"""A file either works or is refused with its limit, also in a process with little memory."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from artemis.api.config.file_reading import read_file
from artemis.api.config.parse_limits import DEPTH_MAX, LimitExceeded, ParseBudget
from artemis.api.programs.cli.apply import scanning
from artemis.api.programs.cli.apply.files import FileSet
from artemis.api.programs.yaml_loader import YamlLoader

BIN = Path(sys.executable).parent
DEEP = "the limit is 20 levels"
VALUES = "the limit is 250000 values"
MEBIBYTE = "at most 1048576 bytes"
CONTENTS = {
    "aliases.yaml": lambda: f"keys:\n- {{key: a, value: &v {'x' * 400_000}}}\n" + "- {key: b, value: *v}\n" * 3_000,
    "deep.json": lambda: '{"keys":' * 300 + "1" + "}" * 300,
    "wide.json": lambda: f'{{"keys": [{"[]," * 5_000_000}[]]}}',
    "dotted.toml": lambda: "a." * 20_000 + "a = 1",
    "header.toml": lambda: "[" + '"a" . ' * 20_000 + "a]",
    "nested.toml": lambda: "a = " + "[" * 5_000 + "]" * 5_000,
    "small.json": lambda: '[{"key": "a", "value": "eA=="}]',
    "empty-objects.json": lambda: "[" + "{}," * 15_000_000 + "{}]",
}
TOML_READERS = (
    "artemis apply -f {}",
    "artemis config check {}",
    "artemis convert-config {} out",
    "artemis-node --config {}",
)


@pytest.fixture(autouse=True)
def in_empty_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces ulimit -v")
@pytest.mark.parametrize(
    ("command", "name", "message"),
    [
        ("artemis apply -f {}", "aliases.yaml", "the limit is 33554432 characters"),
        ("artemis apply -f {}", "deep.json", DEEP),
        ("artemis apply -f {}", "wide.json", VALUES),
        *((command, name, DEEP) for command in TOML_READERS for name in ("dotted.toml", "nested.toml")),
        ("artemis config check {}", "header.toml", DEEP),
        *((command, "endless.toml", MEBIBYTE) for command in TOML_READERS[1:]),
        ("artemis convert-config {} out", "endless.properties", MEBIBYTE),
        ("artemis kv import {} --server 127.0.0.1:1 --timeout 1s", "small.json", "127.0.0.1:1"),
        ("artemis kv import {}", "endless.json", "1073741824 bytes"),
        ("artemis kv import {}", "empty-objects.json", "in memory"),
        ("artemis kv put a - < {}", "endless", "at most 524288 bytes"),
        ("artemis snapshot inspect - < {}", "endless", "is not an Artemis backup"),
    ],
)
def test_no_file_exhausts_700_mebibytes(command, name, message):
    if name in CONTENTS:
        Path(name).write_text(CONTENTS[name]())
    else:
        Path(name).symlink_to("/dev/zero")
    script = f"ulimit -v {700 * 1024}; exec {BIN}/{command.format(name)}"
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert message in done.stderr
    assert (done.returncode != 0, "Traceback" in done.stderr) == (True, False)


@pytest.mark.parametrize(
    ("check", "text_of"),
    [
        (ParseBudget.check_json, lambda depth: "[" * depth + "]" * depth),
        (ParseBudget.check_toml, lambda depth: "a = " + "[\n" * depth + "]" * depth),
        (ParseBudget.check_toml, lambda depth: "'a'." * depth + "a = 1\nb.c = 1"),
        (ParseBudget.check_toml, lambda depth: "a." * 10 + "a = {" + "a." * (depth - 11) + "a = 1}"),
        (lambda _, text: yaml.load(text, YamlLoader), lambda depth: "[" * depth + "a" + "]" * depth),
    ],
)
def test_the_depth_may_reach_the_limit_but_not_exceed_it(check, text_of):
    check(ParseBudget(), text_of(DEPTH_MAX))
    with pytest.raises(LimitExceeded, match=DEEP):
        check(ParseBudget(), text_of(DEPTH_MAX + 1))


def test_strings_comments_and_siblings_add_no_depth():
    noise = "[{." * 30
    values = (f'"\\"{noise}"', f"'{noise}'", f'"""\n"{noise}""""', f"'''\n'{noise}''''", f"[{'1.5, [], ' * 30}]")
    ParseBudget().check_toml("".join(f"[[t.u]]\na.b = {value} # ' {noise}\n" for value in values) * 30)
    ParseBudget().check_json(json.dumps([{f'"{noise}\\': [1.5]}] * 30))


def test_merged_mappings_count_as_all_that_they_stand_for():
    text = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40))
    with pytest.raises(LimitExceeded, match=VALUES):
        yaml.load(text, YamlLoader)


@pytest.mark.parametrize(
    ("limit", "message"),
    [
        ("artemis.api.config.parse_limits.CHARACTERS_MAX", "100 characters"),
        (f"{scanning.__name__}.SET_BYTES_MAX", "100 bytes"),
    ],
)
def test_the_files_of_a_set_share_its_limits(monkeypatch, limit, message):
    monkeypatch.setattr(limit, 100)
    for name in "abc":
        Path(f"{name}.json").write_text("{}".ljust(60))
    assert not FileSet([Path("a.json")], {}).errors
    [error] = FileSet([Path()], {}).errors
    assert (error.file, message in error.message) == ("b.json", True)


def test_a_file_may_reach_its_size_limit_but_not_exceed_it():
    Path("file").write_bytes(b"12345")
    assert read_file(Path("file"), 5) == b"12345"
    with pytest.raises(OSError, match="at most 4 bytes"):
        read_file(Path("file"), 4)


def test_a_variable_counts_for_each_field_that_it_fills(monkeypatch):
    monkeypatch.setattr("artemis.api.programs.cli.apply.files.CHARACTERS_MAX", 10)
    Path("a.json").write_text(json.dumps({"keys": [{"key": key, "value": {"env": "V"}} for key in "ab"]}))
    assert not FileSet([Path()], {"V": "12345"}).errors
    assert "at most 10 characters" in FileSet([Path()], {"V": "123456"}).errors[0].message
