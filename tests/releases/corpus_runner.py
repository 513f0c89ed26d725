"""Loads and runs the programs in ``corpus/``. Its README describes their format."""

import os
import re
import signal
import subprocess
import sysconfig
import tomllib
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from packaging.version import Version

from tests.releases.installation import TIMEOUT_S, WORKING_TREE, Installation
from tests.support.wrapped_programs import with_default_signals

CORPUS = Path(__file__).with_name("corpus")
INTERPRETERS = {".py": "python", ".sh": "bash"}


@dataclass(frozen=True)
class Program:
    path: Path
    since: str
    """The first release that has the features which the program uses."""
    result: str
    differences: dict
    """The entry of ``differences.toml`` for each release that gives another result."""

    @property
    def name(self):
        return str(self.path.relative_to(CORPUS))

    @property
    def node_flags(self):
        """The flags of a line ``# Node flags: …``."""
        line = re.search(r"^# Node flags: (.*)$", self.path.read_text("utf-8"), re.MULTILINE)
        return tuple(line[1].split()) if line else ()

    def runs_on(self, release):
        return release == WORKING_TREE or Version(release.version) >= Version(self.since)

    def uses_working_tree(self, release):
        """Whether a change to the product can affect the result on this release."""
        return release == WORKING_TREE or "WORKING_TREE_BIN" in self.path.read_text("utf-8")

    def expected_result(self, release):
        if release.version in self.differences:
            return self.differences[release.version]["result"]
        return self.result


def programs():
    found = []
    for listing in sorted(CORPUS.glob("*/differences.toml")):
        listed = tomllib.loads(listing.read_text("utf-8"))
        for path in sorted(listing.parent.iterdir()):
            if path.suffix in INTERPRETERS:
                found.append(_load(path, listed.pop(path.name, [])))
        assert not listed, f"{listing} names programs that do not exist: {list(listed)}"
    return found


def _load(path, entries):
    text = path.read_text("utf-8")
    trailer = re.search(r"^# Result since (\S+):\n((?:#.*\n)+)\Z", text, re.MULTILINE)
    assert trailer, f"{path} does not end with its result"
    result = re.sub(r"^# ?", "", trailer[2], flags=re.MULTILINE)
    differences = {version: entry for entry in entries for version in entry["releases"]}
    return Program(path, trailer[1], result, differences)


def run(program, node, directory):
    """Run a program with the installation of ``node``. Return its result, and its stderr for a failure report."""
    name = f"corpus-{uuid.uuid4().hex[:12]}"
    environment = node.installation.variables(
        **node.cli_environment,
        NAME=name,
        SUPPORT=str(CORPUS / "support"),
        PYTHONPATH=str(CORPUS / "support"),
        TEST_PACKAGES=sysconfig.get_path("platlib"),
        WORKING_TREE_BIN=str(Installation.bin),
    )
    work = directory / "work"
    work.mkdir()
    # Files instead of pipes, which a daemon would keep open.
    with (directory / "stdout").open("w") as stdout, (directory / "stderr").open("w") as stderr:
        process = subprocess.Popen(
            with_default_signals(INTERPRETERS[program.path.suffix], program.path),
            cwd=work,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )
    try:
        with suppress(subprocess.TimeoutExpired):
            process.wait(TIMEOUT_S)
        lines = (directory / "stdout").read_text().splitlines()
        lines.append("[timed out]" if process.returncode is None else f"[exit {process.returncode}]")
        lines += _effects(node, name)
    finally:
        _kill_processes(name)
        process.kill()
        process.wait()
    return "".join(f"{line.replace(name, 'NAME').rstrip()}\n" for line in lines), (directory / "stderr").read_text()


def _effects(node, name):
    """Describe the instances, locks and keys that a program has left in the cluster."""

    def read(path, **query):
        return node.http.get(path, params=query).raise_for_status().json()

    effects = []
    for service in read("/api/discovery/services.json", regionId="local", zoneId="z1")["services"]:
        if service["serviceId"].startswith(name):
            effects += [f"[instance of {service['serviceId']}: {each['status']}]" for each in service["instances"]]
    if node.installation.has_command("locks"):
        for prefix in (name, f"primary/{name}"):
            effects += [f"[lock {each['name']}]" for each in read("/api/locks", prefix=prefix)["locks"]]
        effects += [f"[key {each['key']}]" for each in read("/api/keys", prefix=name)["entries"]]
    return sorted(effects)


def _kill_processes(name):
    """Kill what a program has left running. Its processes have inherited its unique ``NAME``, daemons included."""
    for environment in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if f"NAME={name}".encode() in environment.read_bytes().split(b"\0"):
                os.kill(int(environment.parent.name), signal.SIGKILL)
