"""Escapes the characters that a reviewer of a diff or of an exported file would not see.

Such characters can hide text, or show it in another order than a program reads it. Those that ordinary writing needs
stay as they are: every kind of space, and a joiner or a variation selector where it affects its neighbours.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable

_JOINERS = "\N{ZERO WIDTH NON-JOINER}\N{ZERO WIDTH JOINER}"
_SELECTOR = re.compile("[\u180b-\u180f\ufe00-\ufe0f\U000e0100-\U000e01ef]")
_BLANK = "\u034f\u115f\u1160\u17b4\u17b5\u2800\u3164\uffa0"
"""Letters, marks and symbols that have no glyph, although ``str.isprintable`` accepts them."""
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")


def escape_hidden(text: str, escape: Callable[[str], str] = lambda character: ascii(character)[1:-1]) -> str:
    """Replace each hidden character. ASCII, including its control characters, is left to the caller."""
    return _NOT_ASCII.sub(lambda found: escape(found[0]) if _is_hidden(text, found.start()) else found[0], text)


def _is_hidden(text: str, at: int) -> bool:
    character, before, after = text[at], text[at - 1 : at], text[at + 1 : at + 2]
    if _SELECTOR.match(character):
        is_keycap = before.isascii() and after == "\N{COMBINING ENCLOSING KEYCAP}"
        return not (_is_glyph(before) or is_keycap)
    if character in _JOINERS:
        if _SELECTOR.match(before):  # as in a joined emoji
            before = text[at - 2 : at - 1]
        return not _is_glyph(before)
    return not _is_glyph(character) and unicodedata.category(character) != "Zs"


def _is_glyph(character: str) -> bool:
    """Whether this is a visible character outside ASCII. In ASCII text, a joiner only makes a lookalike."""
    return (
        not character.isascii() and character.isprintable() and not (character in _BLANK or _SELECTOR.match(character))
    )
