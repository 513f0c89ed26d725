"""The default limits follow from the memory and the open files, and explicit settings win."""

from __future__ import annotations

import pytest

from artemis.api.config import sources
from artemis.api.config.machine import MIB, Machine, cgroup_memory_limits

GIB = 1024 * MIB
MANY_FILES = 524_288


@pytest.fixture
def limits(monkeypatch):
    def on(machine, **flags):
        monkeypatch.setattr(sources, "this_machine", lambda: machine)
        config = sources.load({name: str(value) for name, value in flags.items()}, {})
        return config.connections_max, config.http.sockets_max, config.http.held_bytes_max

    return on


@pytest.mark.parametrize("machine", [Machine(128 * MIB, MANY_FILES), Machine(64 * GIB, 1_024), Machine(0, 0)])
def test_no_default_is_lower_than_that_of_a_release(limits, machine):
    assert limits(machine) == limits(machine, readers=4) == (10_000, 8_000, 256 * MIB)


def test_open_files_bound_the_connections_of_each_process(limits):
    assert limits(Machine(64 * GIB, 20_000))[:2] == (19_800, 15_840)
    assert limits(Machine(64 * GIB, 20_000), readers=1)[0] == 19_800
    assert limits(Machine(64 * GIB, 20_000), readers=3)[0] == 59_400


def test_memory_bounds_the_connections_of_all_processes(limits):
    machine = Machine(2 * GIB, MANY_FILES)
    assert limits(machine)[0] == 31_744
    assert limits(machine, readers=4)[0] == 27_648
    assert machine.connections_max(readers=0, tls=True) < 31_744


def test_the_subscriptions_of_a_large_fleet_fit_into_held_bytes_max(limits):
    assert limits(Machine(1024 * GIB, MANY_FILES)) == (250_000, 200_000, 250_000 * 8 * 1024)


def test_explicit_limits_stay_and_the_others_follow_them(limits):
    large, small = Machine(64 * GIB, MANY_FILES), Machine(GIB, MANY_FILES)
    assert limits(large, connections_max=500) == (500, 400, 256 * MIB)
    assert limits(large, sockets_max=7, held_bytes_max=9) == (250_000, 7, 9)
    assert limits(small, connections_max=900_000) == (900_000, 720_000, 256 * MIB)
    assert limits(small, sockets_max=50_000)[:2] == (50_000, 50_000)


@pytest.mark.parametrize(
    ("groups", "files", "least"),
    [
        ("0::/\n", {"memory.max": "1000\n"}, 1000),
        ("0::/\n", {"memory.max": "max\n"}, None),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "700\n", "c/memory.max": "1\n"}, 700),
        ("0::/a\n", {"a/memory.max": "900\n", "a/memory.high": "800\n"}, 800),
        ("4:memory:/a\n1:cpu:/b\n0::/\n", {"memory/a/memory.limit_in_bytes": "600\n"}, 600),
        ("4:cpu,memory:/docker/path-on-the-host\n", {"memory/memory.limit_in_bytes": "500\n"}, 500),
        (None, {}, None),
    ],
)
def test_the_lowest_limit_of_a_cgroup_and_its_ancestors_counts(tmp_path, groups, files, least):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | ({"proc/self/cgroup": groups} if groups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert min(cgroup_memory_limits(tmp_path), default=None) == least


@pytest.mark.parametrize(
    ("memory_mib", "readers", "lines_mib"), [(128, 0, 16), (1_024, 0, 64), (8_192, 4, 128), (65_536, 0, 512)]
)
def test_the_cache_of_lines_follows_the_memory(memory_mib, readers, lines_mib):
    assert Machine(memory_mib * MIB, 10_000).lines_bytes_max(readers=readers) == lines_mib * MIB
