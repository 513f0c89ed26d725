"""Progress bars on stderr, if that is a terminal."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain

import click

from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import stderr_is_terminal

REDRAW_S = 0.1
DELAY_S = 0.3
"""For work whose size is unknown at its start: it gets a bar only if it takes longer than this."""
_STEPS = 1_000


@dataclass
class Progress:
    """How much of some work is done."""

    fraction: float = 0.0

    def set(self, done: int, total: int) -> None:
        self.fraction = min(1.0, done / total) if total else 1.0


@contextmanager
def progress_bar(label: str, *, is_measured: bool = True, delay_s: float = 0.0) -> Iterator[Progress]:
    """Show a bar while the block runs. The block must print nothing.

    Unless ``is_measured``, the bar only shows that the command is busy. A thread draws it, because the work may be a
    single long call.
    """
    progress = Progress()
    if options().quiet or not stderr_is_terminal():
        yield progress
        return
    has_ended = threading.Event()

    def ticks() -> Iterator[None]:
        while not has_ended.wait(REDRAW_S):
            yield

    def draw() -> None:
        if delay_s and has_ended.wait(delay_s):
            return
        if not is_measured:
            with click.progressbar(ticks(), label=label, file=sys.stderr) as activity:
                for _ in activity:
                    pass
            return
        with click.progressbar(length=_STEPS, label=label, file=sys.stderr) as bar:
            shown = 0
            for _ in chain(ticks(), [None]):  # once more at the end
                steps = round(progress.fraction * _STEPS)
                bar.update(steps - shown)
                shown = steps

    thread = threading.Thread(target=draw, name="progress", daemon=True)
    thread.start()
    try:
        yield progress
    finally:
        has_ended.set()
        thread.join()
