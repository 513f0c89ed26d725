"""How keys become the variables and the files of a program."""

import itertools
import os
import re
import stat
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.output import CommandError
from artemis.api.programs.cli.wrapper.key_directory import KeyDirectory, Source
from artemis.api.programs.cli.wrapper.key_variables import named_values, variables_of
from artemis.client import KeyEntry


def entries(keys, prefix="app/"):
    return [KeyEntry(prefix + name, value, number, number) for number, (name, value) in enumerate(keys.items(), 1)]


def variables(keys):
    return variables_of("app/", named_values("app/", entries(keys)))


def test_names_and_values_of_variables():
    keys = {"": b"", "db/": b"", "db/host": b"a b\n", "log-level": b"", "größe": b"\xff", "my/path": b"x"}
    found = {name: os.fsencode(value) for name, value in variables(keys).items()}
    assert found == {"DB_HOST": b"a b\n", "LOG_LEVEL": b"", "GR__E": b"\xff", "MY_PATH": b"x"}


def test_what_cannot_be_a_variable_is_refused_without_showing_a_value():
    reserved = [{name: b"secret"} for name in ("path", "Path", "ld/preload", "ld-audit", "artemis.token", "dyld_x", "")]
    for keys in [*reserved, {"a-b": b"secret", "a/b": b""}, {"a": b"secret\0"}, {"a": b"secret" * 22_000}]:
        with pytest.raises(CommandError, match="cannot be a variable") as refusal:
            variables(keys)
        assert "secret" not in refusal.value.message
    assert len(variables({"paths": b"", "ldap/url": b"", "artemis": b"", "a": b"x" * 131_000})) == 4


@given(st.text(min_size=1, max_size=12))
def test_no_name_becomes_a_reserved_or_malformed_variable(name):
    try:
        (variable,) = variables({name: b"1"})
    except CommandError:
        return
    assert re.fullmatch(r"(?!PATH$|LD_|ARTEMIS_)[A-Z0-9_]+", variable)
    assert len(variable) == len(name)


def files(link):
    return {str(each.relative_to(link)): each.read_bytes() for each in link.rglob("*") if each.is_file()}


def started(
    link, keys=None, *, prefix="app/", cluster="prod", servers=("n1", "n2"), on_change=lambda: None, revision=1
):
    """Start as the command does. Without ``keys``, no node responds."""
    directory = KeyDirectory(prefix, link, Source(cluster, list(servers)), on_change)
    directory.load()
    if keys is not None:
        directory.save(entries(keys, prefix), revision, "id")
    directory.start()
    return directory


def test_files_are_private_and_change_together(tmp_path):
    link, changes = tmp_path / "run" / "settings", []
    directory = started(
        link, {"a": b"1", "db/": b"", "db/host": b"\xff"}, on_change=lambda: changes.append(files(link))
    )
    assert files(link) == {"a": b"1", "db/host": b"\xff"}
    assert {stat.S_IMODE(each.stat().st_mode) for each in (link / "a", link / "db/host")} == {0o600}
    before = link.resolve()
    directory.save(entries({"a": b"2"}), 2, "id")
    assert files(before) == {"a": b"1", "db/host": b"\xff"}  # for a program that is reading them
    directory.save(entries({"a": b"2"}), 3, "id")
    assert changes == [{"a": b"2"}]
    assert len(list((link.parent / ".settings.artemis").iterdir())) == 1


@given(
    st.dictionaries(
        st.lists(st.sampled_from(["a", "b", "..", ".", "", "x" * 300]), max_size=3).map("/".join), st.just(b"1")
    )
)
def test_no_key_leads_outside_the_directory_or_holds_back_the_others(keys):
    with tempfile.TemporaryDirectory() as root:
        link = Path(root, "deep", "er", "settings")
        started(link, {"first": b"0"}).save(entries({**keys, "last": b"9"}), 2, "id")
        written = files(link)
        assert written.pop("last") == b"9"
        assert written.items() <= keys.items()
        assert bool(written) == any(re.fullmatch(r"[ab](/[ab])*", name) for name in keys)
        everywhere = [Path(folder, name) for folder, _, names in os.walk(root) for name in names]
        assert sum(each.read_bytes() == b"1" for each in everywhere) == len(written)


def test_a_key_that_cannot_be_a_file_keeps_the_program_from_starting(tmp_path):
    started(tmp_path / "settings", {"a": b"1"})
    with pytest.raises(CommandError, match="'app/a/b' cannot be a file"):
        started(tmp_path / "settings", {"a": b"2", "a/b": b"3"})
    assert files(tmp_path / "settings") == {"a": b"1"}


def test_what_the_command_has_not_made_is_refused_and_stays(tmp_path):
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").write_text("mine")
    (tmp_path / "link").symlink_to("folder")
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / ".planted.artemis").symlink_to("folder")
    before = sorted(tmp_path.rglob("*"))
    for name in ("folder", "file", "link", "dangling", "planted", "file/below"):
        with pytest.raises(CommandError, match="--keys-dir"):
            started(tmp_path / name, {"a": b"1"})
    assert sorted(tmp_path.rglob("*")) == before


def test_an_outage_starts_only_from_the_files_of_the_same_prefix_and_cluster(tmp_path):
    link = tmp_path / "settings"
    started(link, {"a": b"1"})
    assert started(link, prefix="other/").is_empty
    assert started(link, cluster="staging").is_empty
    mistyped = started(link, {}, prefix="mistyped/")
    mistyped.save([], 2, "id")  # its watch runs until the command has exited
    assert mistyped.is_empty
    (link / "a").write_bytes(b"")  # as after a power loss
    assert not started(link, cluster=None).is_empty
    assert files(link) == {"a": b"1"}
    assert started(link, {}, revision=2).is_empty
    assert started(link).is_empty


def test_without_a_name_only_the_servers_tell_clusters_apart(tmp_path):
    names = ("prod", "staging", "artemis", None)
    for number, (first, second, servers) in enumerate(itertools.product(names, names, (["n2", "n3"], ["m1"]))):
        link = tmp_path / str(number)
        started(link, {"a": b"1"}, cluster=first)
        is_same = first == second in ("prod", "staging") or (
            "n2" in servers and (first == second or not (first and second))
        )
        assert started(link, cluster=second, servers=servers).is_empty != is_same, (first, second, servers)


def test_a_command_that_lags_does_not_undo_what_another_has_written(tmp_path):
    link, changes = tmp_path / "settings", []
    first, second = started(link, {"a": b"1"}), started(link, {"a": b"1"}, on_change=lambda: changes.append(1))
    first.save(entries({"a": b"3"}), 3, "id")
    second.save(entries({"a": b"2"}), 2, "id")
    assert (files(link), changes) == ({"a": b"3"}, [1])
    cut_off = KeyDirectory("app/", link, Source("prod", []), lambda: None)
    cut_off.load()
    first.save(entries({"a": b"4"}), 4, "id")
    cut_off.start()
    assert files(link) == {"a": b"4"}
    second.save(entries({"a": b"new"}), 1, "rebuilt")
    assert files(link) == {"a": b"new"}


def test_files_that_could_not_be_written_are_written_later(tmp_path, caplog):
    link, changes = tmp_path / "settings", []
    directory = started(link, {"a": b"1"}, on_change=lambda: changes.append(1))
    link.unlink()
    link.mkdir()
    directory.save(entries({"a": b"2"}), 2, "id")
    assert "is out of date" in caplog.text
    assert (files(link), changes) == ({}, [])
    link.rmdir()
    directory.save(entries({"a": b"2"}), 2, "id")
    assert (files(link), changes) == ({"a": b"2"}, [1])


def test_wrong_options_are_refused_before_any_request(capsys):
    refusals = {
        "": "give --keys-env or --keys-dir",
        "--keys-env config/pay": "must end in /",
        "--keys-dir config/pay=out": "prefix that ends in /",
        "--keys-dir config/=": "the path to create",
        "--keys-dir a/=out --keys-dir b/=out/b": "its own directory",
        "--keys-env a/ --keys-signal HUP": "requires --keys-dir",
        "--keys-dir a/=out --keys-signal KILL": "HUP",
    }
    for options, message in refusals.items():
        assert tools.main(["kv", "exec", *options.split(), "--", "true"]) == 2
        assert message in capsys.readouterr().err
