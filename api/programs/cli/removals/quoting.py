"""Formats commands and documents that are safe to print and to paste into a shell."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

import click
from click.core import ParameterSource

from artemis.api.programs.cli.api_client import is_pipe
from artemis.api.programs.cli.options import options

MASK = "xxxxx"

Flag = tuple[str, object]
"""The name of an option, and its value. True stands for a switch. None and False leave the option out."""

_SECRET_WORDS = "pass|pwd|secret|token|jwt|credential|(?:api|access|private)[_.-]?key"
_SECRET_NAME = re.compile(_SECRET_WORDS, re.IGNORECASE)
_SECRETS = (
    # A URL's password, which may contain an unescaped /. The lookahead keeps ``host:8080/a@b`` from matching.
    re.compile(r"(://[^/?#:\s]*:)(?!\d+[/?#])\S+(?=@)"),
    re.compile(r"(?i)(https?://)[^/?#:\s]+(?=@)"),  # a token in place of the user
    re.compile(r"^([\w.-]+:)(?!//)\S+(?=@\w+\()"),  # user:password@tcp(host), for Go's MySQL driver
    re.compile(rf"(?i)((?:^|[?&;\s])[\w.-]*(?:{_SECRET_WORDS})[\w.-]*=)[^&;#\s]+"),
    re.compile(r"(?i)([?&;](?:key|code|[\w.-]*(?:sig|auth)[\w.-]*)=)[^&;#]+"),
)
_CONNECTION_OPTIONS = ("server", "token_file", "cacert", "cert", "key")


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


def repeated(name: str, values: Iterable[object]) -> list[Flag]:
    """Return an option once for each value."""
    return [(name, value) for value in values]


def document_line(document: Mapping[str, object]) -> str:
    """Return JSON on one line. It escapes what a shell expands in double quotes, in case it is pasted into one."""

    def escaped(character: str) -> str:
        if character in "$`!":
            return f"\\u{ord(character):04x}"
        return character if character.isprintable() else json.dumps(character)[1:-1]

    return "".join(map(escaped, json.dumps(document, ensure_ascii=False)))


def masked_url(text: str) -> str:
    """Mask the credentials in a URL or connection string, and the parameters that are named like secrets."""
    for pattern in _SECRETS:
        text = pattern.sub(rf"\g<1>{MASK}", text)
    return text


def masked_metadata(name: str, value: str) -> str:
    """Mask a value whose name is that of a secret, or else the credentials in it."""
    return MASK if value and _SECRET_NAME.search(name) else masked_url(value)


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
    given: set[str] = set()
    context: click.Context | None = click.get_current_context()
    while context is not None:
        given.update(n for n in _CONNECTION_OPTIONS if context.get_parameter_source(n) == ParameterSource.COMMANDLINE)
        context = context.parent
    values = options()._asdict() | {"server": ",".join(map(masked_url, options().server))}
    # A name such as /dev/fd/63 means nothing to a later command.
    given -= {name for name in given if name != "server" and is_pipe(getattr(options(), name))}
    return [(name.replace("_", "-"), values[name]) for name in _CONNECTION_OPTIONS if name in given]
