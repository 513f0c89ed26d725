"""The allow-list of intended differences from Eureka and Consul, and its tables in the manual."""

from __future__ import annotations

import tomllib
from pathlib import Path

import msgspec

ALLOW_LIST = Path(__file__).parent.parent / "tests" / "differential" / "differences.toml"


class Difference(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One entry of the allow-list."""

    subject: str
    theirs: str
    ours: str
    reason: str
    minor: bool = False
    """Whether the table in the manual leaves it out."""


def load() -> dict[str, dict[str, Difference]]:
    """The entries by peer and key."""
    return msgspec.convert(tomllib.loads(ALLOW_LIST.read_text("utf-8")), dict[str, dict[str, Difference]])


def render(peer: str) -> str:
    """The differences from one peer as a Markdown table, without the minor ones."""
    lines = [f"| | {peer.title()} | Artemis | why |", "|---|---|---|---|"]
    for difference in load()[peer].values():
        if difference.minor:
            continue
        texts = difference.subject, difference.theirs, difference.ours, difference.reason
        cells = [" ".join(text.split()).replace("|", "\\|") for text in texts]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"
