"""The published releases (``releases.txt``), each installed on demand into its own environment under ``.venv``."""

from __future__ import annotations

import fcntl
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from jepsen_lite.environment import download_environment

ROOT = Path(__file__).parents[1]
LOCK = "requirements/run.txt"


class ReleaseUnavailable(Exception):
    """The release cannot be installed here: git or the project's history is missing."""


@dataclass(frozen=True)
class Release:
    """A published version and the commit that it was built from."""

    commit: str
    version: str

    @property
    def directory(self) -> Path:
        """The release's virtual environment."""
        return ROOT / ".venv" / "releases" / self.commit

    @property
    def source(self) -> Path:
        """The release's source tree, including its manual. ``install`` extracts it."""
        return self.directory / "source"

    def install(self) -> Path:
        """Install the release unless it is installed already, and return the directory of its programs."""
        self.directory.parent.mkdir(parents=True, exist_ok=True)
        complete = self.directory / "complete"
        with self.directory.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not complete.exists():
                self._build()
                complete.touch()
        return self.directory / "bin"

    def _build(self) -> None:
        archive = git("archive", self.commit)
        shutil.rmtree(self.directory, ignore_errors=True)
        uv("venv", "--python", sys.executable, self.directory)
        self.source.mkdir()
        subprocess.run(["tar", "--extract", "--directory", self.source], input=archive, check=True)
        lock = self.source / LOCK
        if not lock.exists():
            # 0.1.0 predates the lock file. The next release's versions are within its ranges.
            lock = self.directory / "requirements.txt"
            lock.write_bytes(git("show", f"{releases()[1].commit}:{LOCK}"))
        uv("pip", "install", "--python", self.directory, "--requirement", lock)
        uv("pip", "install", "--python", self.directory, "--no-deps", self.source)


def releases() -> list[Release]:
    """Return all releases, oldest first."""
    lines = Path(__file__).with_suffix(".txt").read_text("utf-8").splitlines()
    return [Release(*line.split()) for line in lines if line.strip() and not line.startswith("#")]


def previous_release() -> Release:
    """Return the newest release: the only one whose programs and members must work with this version."""
    return releases()[-1]


def git(*arguments: str) -> bytes:
    """Run git in this repository and return its output. Raises ``ReleaseUnavailable``."""
    try:
        return subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError) as exc:
        raise ReleaseUnavailable(f"needs git and a clone with the full history: {exc}") from exc


def uv(*arguments: str | Path) -> None:
    """Run this environment's uv against pip's package index."""
    command = [Path(sys.executable).with_name("uv"), "--quiet", *arguments]
    subprocess.run(command, check=True, env=package_index() | download_environment())


def package_index() -> dict[str, str]:
    """Return environment variables that point uv at pip's package index. uv does not read pip's settings."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    found = re.search(r"^[a-z:]*\.index-url='(.*)'$", listed, re.MULTILINE)
    return {"UV_DEFAULT_INDEX": found[1]} if found else {}
