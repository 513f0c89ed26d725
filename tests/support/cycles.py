"""A node hardly ever makes a full garbage collection, so what a connection leaves in a cycle stays in memory."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def freed_at_once(*kinds: type) -> Iterator[None]:
    """Fail if the block leaves an object of these kinds to the collector.

    Use it outside of any deadline: its two full collections walk everything that earlier tests of the file have left.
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
