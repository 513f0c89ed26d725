"""The options that the commands which run a program share. Unlike the rest of the package, this needs no Unix."""

import os
import signal
from itertools import permutations
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import click

from artemis.api.programs.cli.options import combine, single_option
from artemis.api.programs.repeatable_options import repeatable_option

LeftoverPolicy = Literal["stop", "wait", "wait-all", "leave"]
LEFTOVER_POLICIES = click.Choice(get_args(LeftoverPolicy))
SAME_JOB = click.option(
    "--same-job",
    is_flag=True,
    help="Let COMMAND inherit the caller's process group and all ignored signals, as if the caller had started it.",
)


class KeyOptions(NamedTuple):
    variables: tuple[str, ...]
    """The prefixes of ``--keys-env``."""
    directories: tuple[tuple[str, Path], ...]
    signal: int | None


def _prefix(text: str) -> str:
    if not text.endswith("/"):  # config/pay would also match config/payroll/
        raise click.BadParameter(f"the prefix must end in /, not {text!r}")
    return text


def _prefix_and_directory(text: str) -> tuple[str, Path]:
    prefix, separator, directory = text.partition("/=")
    if not separator or Path(directory).name in ("", ".."):
        raise click.BadParameter(f"must be a prefix that ends in /, then =, then the path to create, not {text!r}")
    return f"{prefix}/", Path(os.path.expanduser(directory)).absolute()  # shells do not expand ~ after the prefix


_SIGNALS = click.Choice(["HUP", "USR1", "USR2", "WINCH", "INT", "QUIT", "TERM"])


def _signal(text: str) -> str:
    return _SIGNALS.convert(text.upper().removeprefix("SIG"), None, None)


KEYS = combine(
    repeatable_option(
        "--keys-env",
        metavar="PREFIX",
        type=_prefix,
        help="Give COMMAND the keys below PREFIX as variables, read once: db/host becomes DB_HOST.",
    ),
    repeatable_option(
        "--keys-dir",
        metavar="PREFIX=DIR",
        type=_prefix_and_directory,
        help="Keep the keys below PREFIX as files in DIR, which becomes a link.",
    ),
    single_option(
        "--keys-signal",
        metavar="SIGNAL",
        type=_signal,
        help="Send COMMAND this signal, such as HUP, after DIR changes.",
    ),
)


def key_options(given: dict[str, Any]) -> KeyOptions:
    """Take the options of ``KEYS`` out of ``given``. Raises ``click.UsageError``."""
    variables, directories, name = given.pop("keys_env"), given.pop("keys_dir"), given.pop("keys_signal")
    if name is not None and not directories:
        raise click.UsageError("--keys-signal requires --keys-dir, because variables are read only once")
    paths = [Path(os.path.normpath(path)) for _, path in directories]
    if any(first.is_relative_to(second) for first, second in permutations(paths, 2)):
        raise click.UsageError("each --keys-dir needs its own directory, outside the others")
    return KeyOptions(variables, directories, None if name is None else signal.Signals[f"SIG{name}"])
