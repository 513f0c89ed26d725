"""Formats commands that are safe to print and to paste into a shell."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Sequence

from artemis.api.programs.cli.api_client import is_pipe
from artemis.api.programs.cli.options import CONNECTION_VARIABLES, given_flags, options
from artemis.api.programs.cli.target import target

Flag = tuple[str, object]
"""The name of an option, and its value. True stands for a switch. None and False leave the option out."""


def command_line(command: str, arguments: Sequence[str], flags: Iterable[Flag] = ()) -> str:
    """Return a call of ``artemis`` that goes to the same cluster as the running command."""
    words: list[str] = []
    for name, value in (*flags, *_connection_flags()):
        if value is True:
            words.append(f"--{name}")
        elif value is not None and value is not False:
            words += [f"--{name}={value}"] if str(value).startswith("-") else [f"--{name}", str(value)]
    has_dash = any(argument.startswith("-") for argument in arguments)
    words = [*words, "--", *arguments] if has_dash else [*arguments, *words]
    return " ".join(("artemis", command, *map(_quoted, words)))


def without_credentials(urls: str) -> str:
    """Mask the user and the password of each URL in a list with commas."""
    return re.sub(r"[^/,]*@", "xxxxx@", urls)


def _quoted(word: str) -> str:
    if word.isprintable():
        quoted = shlex.quote(word)
        return f"'{word}'" if quoted.startswith("=") else quoted  # zsh expands =name
    # Escape ' in octal too, so that a shell without $'…' still sees a single word.
    parts = (
        each if each.isprintable() and each not in "'\\" else "".join(f"\\{byte:03o}" for byte in _bytes_of(each))
        for each in word
    )
    return f"$'{''.join(parts)}'"


def _bytes_of(character: str) -> bytes:
    return character.encode(errors="surrogateescape")  # a path on the command line need not be UTF-8


def _connection_flags() -> list[Flag]:
    """Return the options that chose the cluster and the credentials. Those from the environment need no repeating."""
    # A name such as /dev/fd/63 means nothing to a later command.
    given = {
        name
        for name in given_flags() & {*CONNECTION_VARIABLES}
        if name == "server" or not is_pipe(getattr(options(), name))
    }
    server = without_credentials(",".join(options().server))
    values = options()._asdict() | {"server": server}
    flags: list[Flag] = [(name.replace("_", "-"), values[name]) for name in CONNECTION_VARIABLES if name in given]
    # The default context is named too, because it may be another one by the time the command is pasted.
    if options().context or not os.environ.get("ARTEMIS_CONTEXT"):
        flags.insert(0, ("context", target().context))
    return flags
