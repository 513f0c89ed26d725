"""``artemis apply --prune`` with files that change while they are read, or that may be incomplete."""

from __future__ import annotations

import json
import shutil
from itertools import count
from pathlib import Path

import pytest

from tests.support.applying import Site, write

TEAM = Path("team")


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Site(monkeypatch, capsys)


def keys(*names):
    return [{"key": str(name), "value": "1"} for name in names]


def before_opening(monkeypatch, name, action, times=1):
    """Run ``action`` just before the command opens the file ``name``."""
    real_open = Path.open
    calls = count()

    def open_after_action(path, mode="r", *arguments, **options):
        if path.name == name and mode == "rb" and next(calls) < times:
            action()
        return real_open(path, mode, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_after_action)


def swap_config_map(version, *, with_links=True, **files):
    """Update the directory as the kubelet does: it replaces ``..data`` first, and then the links of the files."""
    for name, names in files.items():
        write(TEAM / f"..{version}", f"{name}.json", set="team", keys=keys(*names))
    (TEAM / "..data_tmp").symlink_to(f"..{version}")
    (TEAM / "..data_tmp").rename(TEAM / "..data")
    if with_links:
        for link in TEAM.glob("*.json"):
            link.unlink()
        for name in files:
            (TEAM / f"{name}.json").symlink_to(f"..data/{name}.json")
        shutil.rmtree(TEAM / f"..{version - 1}", ignore_errors=True)


@pytest.mark.parametrize("paths", ["-f team", "-f team/a.json -f team/b.json"])
def test_a_config_map_that_is_swapped_between_two_reads_loses_nothing(site, monkeypatch, paths):
    swap_config_map(1, a="x", b="ym")
    site.run("apply -f team")
    before_opening(monkeypatch, "b.json", lambda: swap_config_map(2, a="xm", b="yn"))
    site.run(f"apply {paths} --prune")
    assert sorted(site.keys()) == ["m", "n", "x", "y"]


def test_a_file_of_a_config_map_counts_before_it_has_its_link(site):
    swap_config_map(1, a="xm")
    site.run("apply -f team")
    swap_config_map(2, with_links=False, a="x", b="m")
    site.assert_matches("-f team --prune")


@pytest.mark.parametrize("target", ["a.json", "new.json", "sub/new.json"])
@pytest.mark.parametrize("vanishes", [False, True])
def test_an_object_that_moves_while_the_files_are_read_is_not_pruned(site, monkeypatch, target, vanishes):
    def move():
        write((TEAM / target).parent, Path(target).name, keys=keys(*("xm" if target == "a.json" else "m")))
        write(TEAM, "b.json", keys=keys("y"))
        if vanishes:
            (TEAM / "b.json").rename(TEAM / "c.json")

    write(TEAM, "a.json", keys=keys("x"))
    write(TEAM, "b.json", keys=keys("y", "m"))
    site.run("apply -f team")
    before_opening(monkeypatch, "b.json", move)
    assert "no changes, 3 unchanged" in site.run("apply -f team --set team --prune")


def test_files_that_never_stop_changing_are_not_applied(site, monkeypatch):
    numbers = count()
    monkeypatch.setattr("time.sleep", lambda _: None)
    write(TEAM, keys=keys("x"))
    before_opening(monkeypatch, "set.json", lambda: write(TEAM, keys=keys(next(numbers))), times=1_000)
    assert "team/set.json: keeps changing while it is read" in site.refused("apply -f team")


def only_comments():
    (TEAM / "b.json").unlink()
    (TEAM / "b.yaml").write_text("# generated\n")
    return "-f team -f more", "team/b.yaml defines nothing", 1


def null_list():
    write(TEAM, "b.json", set="team", keys=None)
    return "-f team -f more", "team/b.json defines nothing", 1


def mistyped_suffix():
    (TEAM / "b.json").rename(TEAM / "b.jsn")
    return "-f team -f more", "team/b.jsn may have definitions", 1


def empty_second_directory():
    Path("more/c.json").rename("more/README")
    return "-f team -f more", "more defines nothing", 1


def empty_subdirectory():
    (TEAM / "sub" / "d.json").unlink()
    return "-f team -f more", "team/sub defines nothing", 1


def misnamed_file():
    (TEAM / "b.json").rename(TEAM / "b.json.txt")
    return "-f team -f more", "team/b.json.txt may have definitions", 1


def one_file_of_many():
    return "-f team/b.json", "8 of the 9 objects", 8


@pytest.fixture(
    params=[
        only_comments,
        null_list,
        mistyped_suffix,
        empty_second_directory,
        empty_subdirectory,
        misnamed_file,
        one_file_of_many,
    ]
)
def mishap(request, site):
    """The command line, the doubt and the number of its deletions, after a set of 9 keys has lost some files."""
    write(TEAM, "a.json", set="team", keys=keys(*range(6)))
    write(TEAM, "b.json", keys=keys("b"))
    write(Path("more"), "c.json", keys=keys("c"))
    write(TEAM / "sub", "d.json", keys=keys("d"))
    site.run("apply -f team -f more")
    paths, warning, deletions = request.param()
    return f"apply {paths} --set team --prune", warning, deletions


@pytest.mark.slow
def test_a_doubtful_prune_requires_yes(site, monkeypatch, mishap):
    command, doubt, deletions = mishap
    site.run(f"{command} --dry-run --json", code=1)
    listed = json.loads(site.stdout)
    assert (doubt in listed["warnings"][0], len(listed["changes"])) == (True, deletions)

    monkeypatch.setenv("CI", "true")
    write(TEAM, "new.json", keys=keys("new"))  # not created either
    for flags in "", "--quiet", "--force":
        printed = site.refused(f"{command} {flags}")
        assert (doubt in printed, "--yes" in printed) == (True, True)
    assert json.loads(site.refused(f"{command} --json").splitlines()[-1])["code"] == "not-confirmed"

    (TEAM / "new.json").unlink()
    site.run(f"{command} --yes")
    assert len(site.keys()) == 9 - deletions
    site.run(command)  # there is nothing left to delete


@pytest.mark.slow
def test_yes_does_not_prune_with_empty_or_unrelated_files(site):
    write(TEAM, keys=keys("team/a", "team/b"))
    site.run("apply -f team")
    Path("empty").mkdir()
    assert "has no TOML, YAML or JSON file" in site.refused("apply -f empty --set team --prune --yes")
    write(Path("other"), keys=keys("other/a"))
    assert "nothing related" in site.refused("apply -f other --set team --prune --yes")
    (TEAM / "blank.yaml").touch()
    assert "may have lost its content" in site.refused("apply -f team --set team --prune --yes")


@pytest.mark.slow
def test_an_ordinary_prune_and_prune_all_need_no_yes(site):
    write(TEAM, "name.json", set="team")
    write(TEAM, keys=keys(*range(6)))
    site.run("apply -f team")
    write(TEAM, keys=keys(*range(4)))
    assert "warning" not in site.run("apply -f team --prune")
    write(TEAM, keys=keys(0))
    assert "3 deleted" in site.run("apply -f team --prune-all")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("deploy.sh", "#!/bin/sh"),
        ("main.jsonnet", "{}"),
        ("index.html", ""),
        ("pom.xml", ""),
        ("set.json.bak", "{}"),
        ("rules.yaml", "rules: []"),
        ("rules.toml", "rules = []"),
        ("cluster.yaml", "set: team"),
    ],
)
def test_other_files_and_empty_lists_are_no_reason_to_doubt_a_prune(site, name, content):
    write(TEAM, keys=keys(*range(6)))
    site.run("apply -f team")
    (TEAM / name).write_text(content)
    write(TEAM, keys=keys(*range(5)))
    printed = site.run("apply -f team --set team --prune")
    assert ("1 deleted" in printed, "warning" in printed) == (True, False)
