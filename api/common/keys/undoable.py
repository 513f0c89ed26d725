"""Whether a write of keys can be undone."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta

from artemis.keys.version_table import Version

Undoable = Annotated[
    Literal["all", "some", "none", "too-large", "disabled"],
    Meta(
        description="Which keys an undo can restore: `all`, `some` (with `partial`) or `none`. Session keys and values "
        "from `artemis apply` variables have no versions. `too-large` (the write) and `disabled` (versions) "
        "also mean none."
    ),
]


def undoable(versions: Iterable[Version]) -> Undoable:
    """Which keys an undo can restore, right after the write that has left these versions."""
    reasons = {version.withheld for version in versions} - {"receipt"}
    if None not in reasons:
        return "none"
    return "all" if len(reasons) == 1 else "some"
