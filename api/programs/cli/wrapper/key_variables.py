"""Turns the keys below a prefix into environment variables, for ``--keys-env``."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.client import KeyEntry

VARIABLE_BYTES_MAX = 128 * 1024
"""Linux's limit for ``NAME=value`` with its terminating zero byte."""
_RESERVED = re.compile(r"PATH|(LD|DYLD|ARTEMIS)_.*")
"""Variables that choose the program, its libraries, or its registry and credentials."""


def named_values(prefix: str, entries: Iterable[KeyEntry]) -> dict[str, bytes]:
    """Return the values by the rest of their keys, oldest key first. Consul's markers of folders are left out."""
    ordered = sorted(entries, key=lambda entry: (entry.create_revision, entry.key))
    return {each.key.removeprefix(prefix): each.value for each in ordered if each.value or not each.key.endswith("/")}


def variables_of(prefix: str, values: dict[str, bytes]) -> dict[str, str]:
    """Return the variables for a result of ``named_values``. Raises ``CommandError``, which never shows a value."""
    variables: dict[str, str] = {}
    keys: dict[str, str] = {}
    for rest, value in values.items():
        name = re.sub(r"[^A-Za-z0-9]", "_", rest).upper()
        if not name:
            problem = "it has no name after the prefix"
        elif _RESERVED.fullmatch(name):
            problem = f"keys must not set {name}"
        elif name in keys:
            problem = f"the key {keys[name]!r} is {name} too"
        elif b"\0" in value:
            problem = "its value has a zero byte; use --keys-dir"
        elif len(name) + len(value) + 2 > VARIABLE_BYTES_MAX:
            problem = f"its value is too large, at most {VARIABLE_BYTES_MAX >> 10} KiB fit; use --keys-dir"
        else:
            keys[name] = prefix + rest
            variables[name] = os.fsdecode(value)  # the program gets the same bytes, whatever their encoding
            continue
        raise CommandError(f"the key {prefix + rest!r} cannot be a variable: {problem}", EXIT_USAGE, "unusable-key")
    return variables
