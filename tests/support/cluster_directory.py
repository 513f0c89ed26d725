"""Helpers for tests that have run ``artemis tls init cluster`` in their working directory."""

import shlex
import tomllib
from pathlib import Path

from artemis.api.programs.cli import tools

THREE = "n1=127.0.0.1:8443 n2=127.0.0.2:8443 n3=127.0.0.3:8443"


def artemis(line):
    return tools.main(shlex.split(line))


def settings(name):
    return tomllib.loads(Path("cluster", name, "member.toml").read_text())


def append(name, line):
    with Path("cluster", name, "member.toml").open("a") as file:
        file.write(f"{line}\n")


def content(directory="cluster"):
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}
