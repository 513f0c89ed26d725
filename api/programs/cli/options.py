"""The options that every ``artemis`` command accepts, before or after its name."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import reduce
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import click
from click.core import ParameterSource

from artemis.api.common.access.prefixes import looks_like_pattern, parse_prefix
from artemis.api.common.times import parse_duration_s
from artemis.api.programs.repeatable_options import RepeatableOption
from artemis.common.text_files import env_file_warning

F = TypeVar("F", bound=Callable[..., object])

_KEY = "artemis.options"
FILE = click.Path(path_type=Path, dir_okay=False)
CONNECTION_VARIABLES = {
    "server": "ARTEMIS_SERVERS",
    "token_file": "ARTEMIS_TOKEN_FILE",
    "cacert": "ARTEMIS_CACERT",
    "cert": "ARTEMIS_CERT",
    "key": "ARTEMIS_KEY",
}
"""The options that name a server or a credential, and their variables."""


def seconds_or_zero(text: str) -> float:
    """Parse a duration option such as ``500ms``, ``2h`` or ``1h30m`` into seconds. Raises ``BadParameter``."""
    if (value := parse_duration_s(text)) is None:
        raise click.BadParameter(f"must be a duration such as 500ms, 30s, 5m, 2h or 7d, not {text!r}")
    return value


def seconds(text: str) -> float:
    """Parse a duration option that must not be 0. Raises ``BadParameter``."""
    if (value := seconds_or_zero(text)) < 0.001:
        raise click.BadParameter(f"must be at least 1ms, not {text!r}")
    return value


def not_blank(text: str) -> str:
    """Parse a text option that must have content. Raises ``BadParameter``."""
    if not text.strip():
        raise click.BadParameter("must not be empty")
    return text


def service_prefix(text: str) -> str:
    """Parse the prefix of service ids. Lists print it with a final ``*``, so people also type it that way."""
    return text.removesuffix("*") or text


def granted_prefix(text: str, exact_option: str = "") -> str:
    """Parse a prefix that grants access or ownership. ``exact_option`` is the one that takes a whole name instead."""
    try:
        return parse_prefix(text, exact_option)
    except ValueError as exc:
        raise click.BadParameter(str(exc)) from None


def force_fields(force: bool, values: Iterable[str]) -> dict[str, bool]:
    """The request fields for the ``--force`` of a token or an export with these prefixes, names and claim values.

    ``literal`` only repeats its default. But a node of 0.10.0, which lacks that guard, refuses the unknown field.
    """
    if not force and any(map(looks_like_pattern, values)):
        return {"force": False, "literal": False}
    return {"force": force}


def single_option(*names: str, strict: bool = False, **attributes: Any) -> Callable[[F], F]:
    """Define a single-valued option that detects repetition, where click would silently keep the last value.

    Different values cause only a warning, because scripts repeat an option to override their own default. With
    ``strict`` they are an error.
    """

    def last_value(_context: click.Context, option: click.Parameter, values: tuple[object, ...]) -> object:
        if len(set(values)) > 1:
            problem = f"{option.opts[0]} takes one value, but was given {len(values)} times"
            if strict:
                raise click.UsageError(problem)
            click.echo(f"warning: {problem}; the last one is used.", err=True)
        return values[-1] if values else None

    return click.option(*names, multiple=True, callback=last_value, **attributes)


def combine(*options: Callable[[F], F]) -> Callable[[F], F]:
    """Combine click decorators into one, for parameters that several commands share."""
    return lambda command: reduce(lambda built, add: add(built), reversed(options), command)


class Options(NamedTuple):
    """The values of the common options. To connect, use ``target``, which also considers contexts."""

    context: str | None = None
    server: tuple[str, ...] = ()
    token_file: Path | None = None
    cacert: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    timeout: float | None = None
    """In seconds. None leaves it to the command."""
    json: bool = False
    quiet: bool = False


def options() -> Options:
    """Return the common options of the running command."""
    return Options(**click.get_current_context().meta.get(_KEY, {}))


def given_flags() -> set[str]:
    """Return the names of the common options that are on the command line, before or after the command's name."""
    names: set[str] = set()
    context: click.Context | None = click.get_current_context()
    while context is not None:
        sources = {each.name or "": context.get_parameter_source(each.name or "") for each in _TOP_LEVEL}
        names.update(name for name, source in sources.items() if source is ParameterSource.COMMANDLINE)
        context = context.parent
    return names


def _remember(context: click.Context, option: click.Parameter, value: Any) -> None:
    if value:  # options after the command name are parsed last, so they win
        context.meta.setdefault(_KEY, {})[option.name] = value


def _common_options(*, top_level: bool) -> list[click.Option]:
    def option(*names: str, help: str, cls: type[click.Option] = click.Option, **kwargs: Any) -> click.Option:
        env = CONNECTION_VARIABLES.get(names[0].removeprefix("--").replace("-", "_"))
        # Only the top level reads the environment, so that a flag at any level overrides it.
        text, envvar = f"{help} [env: {env}]" if env else help, env if top_level else None
        return cls(names, envvar=envvar, help=text, expose_value=False, callback=_remember, **kwargs)

    context = "A saved context. This flag ignores the variables below. [env: ARTEMIS_CONTEXT]"
    server = "A node, as URL or HOST:PORT, or several separated by commas. [default: http://127.0.0.1:8080]"
    token = "File with an access token. Or set ARTEMIS_TOKEN to the token itself."
    timeout = "Timeout, including retries, such as 500ms, 30s or 5m. [default: 5s]"
    return [
        option("--context", metavar="NAME", type=not_blank, help=context),
        option("--server", metavar="URL", cls=RepeatableOption, help=server),
        option("--token-file", metavar="PATH", type=FILE, help=token),
        option("--cacert", metavar="PATH", type=FILE, help="CA of the nodes' certificates."),
        option("--cert", metavar="PATH", type=FILE, help="Client certificate."),
        option("--key", metavar="PATH", type=FILE, help="Client key, if it is in a separate file."),
        option("--timeout", metavar="TIME", type=seconds, help=timeout),
        option("--json", is_flag=True, help="Print results and errors as JSON, with the field names of the HTTP API."),
        option("--quiet", "-q", is_flag=True, help="Print only errors. The exit code gives the result."),
    ]


_TOP_LEVEL, _NESTED = _common_options(top_level=True), _common_options(top_level=False)


def warn_about_environment(context: click.Context | None) -> None:
    """Warn of carriage returns and quotes in the variables from which a command and its groups have taken options."""
    overridden: set[str | None] = set(CONNECTION_VARIABLES) if options().context else set()
    while context is not None:
        for option in context.command.get_params(context):
            source = context.get_parameter_source(option.name or "")
            if source is ParameterSource.COMMANDLINE:
                overridden.add(option.name)
            elif source is ParameterSource.ENVIRONMENT and option.name not in overridden:
                name = str(option.envvar)
                value = os.environ[name].strip() if option.multiple else os.environ[name]  # click splits at white space
                if (warning := env_file_warning(name, value)) and not options().quiet:
                    click.echo(f"warning: {warning}", err=True)
        context = context.parent


class CliCommand(click.Command):
    """A command that accepts the common options, and lists them in a separate section of its help."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # The backspace marker stops click from wrapping the example, so that it can be pasted.
        self.help = re.sub(r"(?m)^( *)Example:", "\\1\b\n\\1Example:", self.help or "")

    def invoke(self, ctx: click.Context) -> Any:
        # A group is invoked before the options of its subcommand are parsed, which may override the variables.
        if not isinstance(self, click.Group):
            warn_about_environment(ctx)
        return super().invoke(ctx)

    def get_short_help_str(self, limit: int = 0) -> str:
        """Return the summary untruncated; command lists wrap it instead."""
        return super().get_short_help_str(sys.maxsize)

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*super().get_params(ctx), *(_NESTED if ctx.parent else _TOP_LEVEL)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, params in (("Options", super().get_params(ctx)), ("Common options", _NESTED)):
            with formatter.section(title):
                records = [each.get_help_record(ctx) for each in params if isinstance(each, click.Option)]
                formatter.write_dl([row for row in records if row is not None])
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)


class CliGroup(CliCommand, click.Group):
    """A command group whose subcommands accept the common options."""

    command_class = CliCommand
    group_class = type
