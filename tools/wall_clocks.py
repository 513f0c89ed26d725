"""Sets the wall clocks of nodes with libfaketime. Works only on Linux."""

from __future__ import annotations

import shutil
from importlib.metadata import distribution
from pathlib import Path


class WallClocks:
    """The wall clocks of nodes, each in a file that libfaketime reads every second. Monotonic clocks are real."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        library = Path(
            str(distribution("libfaketime").locate_file("libfaketime/vendor/libfaketime/src/libfaketime.so.1"))
        )
        assert library.exists(), f"{library} is not there"
        # Copied, because LD_PRELOAD would split the path of the checkout at a space.
        self._library = str(shutil.copy(library, directory))

    def environment(self, node: str) -> dict[str, str]:
        self.set(node, 0)
        return {
            "LD_PRELOAD": self._library,
            "FAKETIME_TIMESTAMP_FILE": str(self._file(node)),
            "FAKETIME_CACHE_DURATION": "1",  # seconds; a file read at every call slows a node down
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            # Else it takes the deadlines of pthread_cond_timedwait for times of day: whoever waits for the interpreter
            # lock waits until it is given up, and a commit takes seconds.
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        }

    def set(self, node: str, offset_s: float) -> None:
        """Step the clock of a node to this distance from the machine's."""
        aside = self._file(node).with_suffix(".new")
        aside.write_text(f"{offset_s:+.0f}")
        aside.replace(self._file(node))

    def _file(self, node: str) -> Path:
        return self._directory / f"{node}.clock"
