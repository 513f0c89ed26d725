"""A horizontal bar chart of ratios, as SVG.

GitHub and the manual show it on light and dark pages, and an image cannot tell which. So it has its own background.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import groupby
from typing import NamedTuple

WIDTH = 800
MARGIN = 16
BARS_LEFT = 420
BARS_WIDTH = 320
TOP = 56
ROW_HEIGHT = 24
BAR_HEIGHT = 14
BACKGROUND, BORDER, TEXT, MUTED = "#ffffff", "#d1d9e0", "#1f2328", "#59636e"
LESS, MORE = "#0969da", "#bc4c00"
"""The colors of ratios up to 1, and above it."""


class Bar(NamedTuple):
    group: str
    """The heading above consecutive bars that share it."""
    label: str
    ratio: float


def draw(title: str, bars: Sequence[Bar]) -> str:
    """The bars start at 0 on a linear scale, and a dashed line marks the ratio 1."""
    scale = BARS_WIDTH / max(1.0, *(bar.ratio for bar in bars))
    shapes: list[str] = []
    y = TOP
    for group, members in groupby(bars, lambda bar: bar.group):
        y += ROW_HEIGHT
        shapes.append(f'<text x="{MARGIN}" y="{y}" font-weight="600">{escape(group)}</text>')
        for bar in members:
            y += ROW_HEIGHT
            length, color = bar.ratio * scale, LESS if bar.ratio <= 1 else MORE
            size = f'width="{length:.1f}" height="{BAR_HEIGHT}"'
            shapes += [
                f'<text x="{2 * MARGIN}" y="{y}">{escape(bar.label)}</text>',
                f'<rect x="{BARS_LEFT}" y="{y - BAR_HEIGHT + 2}" {size} fill="{color}"/>',
                f'<rect x="{BARS_LEFT + length:.1f}" y="{y - BAR_HEIGHT + 2}" width="38" height="{BAR_HEIGHT}"'
                f' fill="{BACKGROUND}"/>',  # hides the dashed line behind the number
                f'<text x="{BARS_LEFT + length + 6:.1f}" y="{y}">{bar.ratio:.2f}</text>',
            ]
    height, parity = y + MARGIN + 4, f"{BARS_LEFT + scale:.1f}"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
        f' role="img" font-family="system-ui, sans-serif" font-size="13" fill="{TEXT}">',
        f"<title>{escape(title)}</title>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" fill="{BACKGROUND}"'
        f' stroke="{BORDER}"/>',
        f'<text x="{MARGIN}" y="30" font-size="15" font-weight="600">{escape(title)}</text>',
        f'<text x="{parity}" y="{TOP + 4}" text-anchor="middle" fill="{MUTED}">equal CPU time</text>',
        f'<line x1="{parity}" y1="{TOP + 12}" x2="{parity}" y2="{y + 6}" stroke="{MUTED}" stroke-dasharray="4 3"/>',
        *shapes,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"
