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

from tests.releases.installation import TIMEOUT_S, WORKING_TREE, Installation
from tests.support.wrapped_programs import with_default_signals

CORPUS = Path(__file__).with_name("corpus")
INTERPRETERS = {".py": "python", ".sh": "bash"}


@dataclass(frozen=True)
class Program:
    path: Path
    result: str
    difference: dict | None
    """The entry of ``differences.toml``, if the previous release gives another result."""

    @property
    def name(self):
        return str(self.path.relative_to(CORPUS))

    @property
    def node_flags(self):
        """The flags of a line ``# Node flags: …``."""
        line = re.search(r"^# Node flags: (.*)$", self.path.read_text("utf-8"), re.MULTILINE)
        return tuple(line[1].split()) if line else ()

    def runs_in_ci(self, release):
        """Whether a change to the product can affect the result, and ``tests/cluster/shared`` has no such test."""
        is_upgrade = "WORKING_TREE_BIN" in self.path.read_text("utf-8")
        return is_upgrade or (release == WORKING_TREE and self.path.parent.name != "wrapper")

    def expected_result(self, release):
        if self.difference and self.difference["release"] == release.version:
            return self.difference["result"]
        return self.result


def programs():
    differences = tomllib.loads((CORPUS / "differences.toml").read_text("utf-8"))
    found = []
    for path in sorted(CORPUS.glob("*/*")):
        if path.suffix in INTERPRETERS and path.parent.name != "support":
            difference = differences.pop(str(path.relative_to(CORPUS)), None)
            found.append(Program(path, _result_of(path), difference))
    assert not differences, f"differences.toml names programs that do not exist: {list(differences)}"
    return found


def _result_of(path):
    trailer = re.search(r"^# Result:\n((?:#.*\n)+)\Z", path.read_text("utf-8"), re.MULTILINE)
    assert trailer, f"{path} does not end with its result"
    return re.sub(r"^# ?", "", trailer[1], flags=re.MULTILINE)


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
