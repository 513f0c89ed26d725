"""Finds the name that someone probably meant."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches
from heapq import nlargest

from artemis.api.common.text import shown
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, slices
from artemis.common.sorted_names import common_prefix

NAME_CHARACTERS_MAX = 100
"""Longer names are not compared for similarity, which takes quadratic time."""
COMPARED_MAX = 2_000
"""Among more names than this, only those that start or end most like the wanted one are compared."""
LISTED_MAX = 5


async def closest_name(wanted: str, names: Iterable[str], cutoff: float = 0.8) -> str | None:
    """The name that is most similar to ``wanted``, if its similarity is at least ``cutoff``."""
    if len(wanted) > NAME_CHARACTERS_MAX:
        return None
    wanted = wanted.lower()

    def shared(name: str) -> int:
        name = name.lower()
        return len(common_prefix(name, wanted)) + len(common_prefix(name[::-1], wanted[::-1]))

    candidates = [name for name in names if len(name) <= NAME_CHARACTERS_MAX]
    if len(candidates) > COMPARED_MAX:
        batches = slices(candidates, MEDIUM_BATCH_SIZE)
        candidates = [name async for chunk in batches for name in nlargest(10, chunk, key=shared)]
    spellings = {name.lower(): name for name in candidates}
    close: list[str] = []
    async for chunk in slices(list(spellings), HEAVY_BATCH_SIZE):
        close += get_close_matches(wanted, chunk, n=1, cutoff=cutoff)
    return next((spellings[name] for name in get_close_matches(wanted, close, n=1, cutoff=cutoff)), None)


async def suggestion(wanted: str, names: Iterable[str]) -> str:
    """A sentence to append that names the nearest match, or else a few of the ``names``. Empty without names."""
    known = list(dict.fromkeys(filter(None, names)))
    if similar := await closest_name(wanted, known, cutoff=0.6):
        return f" Did you mean {shown(similar)}?"
    if not known:
        return ""
    more = f" and {len(known) - LISTED_MAX} more" if len(known) > LISTED_MAX else ""
    return f" Known: {', '.join(map(shown, known[:LISTED_MAX]))}{more}."
