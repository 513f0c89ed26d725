"""Detects reference cycles. A node rarely runs a full garbage collection, so cycles left by a connection leak."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import isframe, isfunction


@contextmanager
def freed_at_once(*kinds: type) -> Iterator[None]:
    """Fail if the block leaves an object of these types that only the cyclic garbage collector can free.

    Do not use this under a timeout: its two full collections traverse every object left by earlier tests.
    """
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        assert not [kind for kind in map(type, gc.garbage) if issubclass(kind, kinds)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


@contextmanager
def cyclic_garbage() -> Iterator[Callable[[], Counter[str]]]:
    """Yield a function that counts, by name, the objects that have ended up in cycles since it was last called."""
    # So that a collection walks only what the block creates. Unfreezing would also undo what conftest.py has frozen.
    gc.freeze()
    gc.disable()
    try:
        yield _collect_names
    finally:
        gc.enable()


def _collect_names() -> Counter[str]:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    names = Counter(map(_name_of, gc.garbage))
    gc.garbage.clear()
    gc.freeze()  # or the next call would find the same objects again
    return names


def _name_of(value: object) -> str:
    if isframe(value):
        return value.f_code.co_qualname
    return value.__qualname__ if isfunction(value) else type(value).__name__
