"""How a program has crashed, as clients send it and the state stores it: an exit status (``3``) or a signal's name.

Signals are named, because their numbers differ between operating systems.
"""

from __future__ import annotations

import re

RULE = "must be an exit status from 1 to 255, or the name of a signal such as SIGABRT"

_STATUS = re.compile(r"[1-9][0-9]{0,2}")
_SIGNAL = re.compile(r"SIG[A-Z0-9]{1,12}")


def is_valid(crash: str) -> bool:
    """Whether a client's text satisfies ``RULE``."""
    if _STATUS.fullmatch(crash):
        return int(crash) <= 255
    return _SIGNAL.fullmatch(crash) is not None


def describe(crash: str | None) -> str | None:
    """A phrase for people, such as ``crashed with exit status 3``. None if there was no crash."""
    if crash is None:
        return None
    return f"crashed with {'signal' if crash.startswith('SIG') else 'exit status'} {crash}"
