"""How people type the prefixes that grant access or ownership, in commands and console forms.

``pay`` looks like one name, but as a prefix it also covers ``payroll``. So a typed prefix must end in a separator, or
in a ``*`` that shows the intent. The API and the state have prefixes without that ``*``.
"""

from __future__ import annotations

from typing import Final

SEPARATORS: Final = ("/", "-", "_", ".", ":")


def parse_prefix(text: str, exact_field: str = "") -> str:
    """Return the prefix that ``text`` stands for. A lone ``*`` is the empty prefix. Raises ``ValueError``.

    ``exact_field``: the option or form field that takes a whole name instead, if there is one.
    """
    if not text:  # an unset shell variable must not grant everything
        raise ValueError("must not be empty")
    if not text.endswith((*SEPARATORS, "*")):
        exact = f", or use {exact_field} for this name alone" if exact_field else ""
        raise ValueError(
            f"{text!r} would also cover every longer name. End it in one of {' '.join(SEPARATORS)} or write"
            f" {text + '*'!r} if you mean that{exact}"
        )
    return text.removesuffix("*")


def typed_prefix(prefix: str) -> str:
    """The inverse of ``parse_prefix``."""
    return prefix if prefix.endswith(SEPARATORS) else f"{prefix}*"


def looks_like_pattern(value: str) -> bool:
    """Whether a name, prefix or claim looks like a list or a pattern. Taken literally, it would match nothing."""
    return "," in value or "*" in value
