"""Enables a planted bug by name, for plans that reproduce one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

import pytest


@contextlib.contextmanager
def planted(name: str) -> Iterator[None]:
    """Enable the named planted bug within the block, or none for ``""``. Raises ``ValueError`` for an unknown name."""
    if not name:
        yield
        return
    switches = _switches()
    if name not in switches:
        raise ValueError(f"plant: {name!r} is not one of {', '.join(switches)}")
    with pytest.MonkeyPatch.context() as patch:
        switches[name](patch)
        yield


def _switches() -> Mapping[str, Callable[[pytest.MonkeyPatch], None]]:
    from tests.simulation.mutants import runner  # imported lazily: the mutants depend on the harness

    return {planted.plant.__name__: planted.plant for planted in runner.MUTANTS.values()}
