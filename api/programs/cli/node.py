"""The command ``artemis-node``: its flags, which are generated from the settings table, and its exit codes."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.metadata import version

import click

from artemis.api.config.sources import LiveSettings, read
from artemis.api.config.table import ConfigError, Setting, advanced_settings, common_settings, settings
from artemis.api.node.process import run_node
from artemis.api.server.lifecycle import EXIT_FATAL, EXIT_REMOVED, EXIT_START, EXIT_USAGE, StartError

PROGRAM = "artemis-node"

ABOUT = """Run one node of an Artemis service registry.

Without --peers it is a cluster of one node. Flags override environment variables, which override the TOML file.
Relative paths in that file start at its directory, and others at the working directory."""

EXIT_CODES = f"""Exit codes: 0 stopped by a signal; {EXIT_START} could not start (address in use; data directory in
use, damaged or not writable); {EXIT_USAGE} invalid flag or setting; {EXIT_REMOVED} was removed from the
cluster; {EXIT_FATAL} stopped itself because its data is lost or damaged, or its state can no longer be trusted. SIGTERM
and SIGINT stop the node. A second signal terminates it immediately, with 128 + the signal's number. SIGHUP reloads
settings and certificates, but stops a node whose log goes to a terminal."""


def help_line(setting: Setting) -> str:
    return f"{setting.help} [default: {setting.default}; env: {setting.env}]"


class _GroupedCommand(click.Command):
    """A command whose help lists the general flags, then the common settings, then the advanced ones."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {param.name: param.get_help_record(ctx) for param in self.get_params(ctx)}
        sections = {"Options": [record for name, record in records.items() if name not in settings()]}
        for heading, members in common_settings().items():
            sections[heading] = [records[setting.key] for setting in members]
        for topic, members in advanced_settings().items():
            sections[f"Advanced ({topic})"] = [records[setting.key] for setting in members]

        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl([row for row in rows if row is not None])


def _options() -> list[click.Parameter]:
    options: list[click.Parameter] = []
    for setting in settings().values():
        if not setting.metavar:
            names = [f"{setting.flag}/--no-{setting.flag[2:]}", setting.key]
            options.append(click.Option(names, default=None, help=help_line(setting)))
        else:
            options.append(click.Option([setting.flag, setting.key], metavar=setting.metavar, help=help_line(setting)))
    help_text = "TOML file with settings. [default: none; env: ARTEMIS_CONFIG]"
    options.append(click.Option(["--config", "config_file"], metavar="PATH", help=help_text))
    # Deliberately not a setting: it applies to one start, and must not linger in a file or the environment.
    help_text = "For one start, if this member has lost its data: copy the state from the other members."
    options.append(click.Option(["--rejoin"], is_flag=True, help=help_text))
    return options


def _run(config_file: str | None, rejoin: bool, **flags: str | bool | None) -> int:
    live = LiveSettings(lambda: read(flags, os.environ, config_file))
    if rejoin and live.config.raft_listen is None:
        problem = "without peers and raft_listen, there is no other member to copy the state from"
        raise ConfigError(f"--rejoin: {problem}")
    return run_node(live, rejoin=rejoin)


def command() -> click.Command:
    built = _GroupedCommand(
        PROGRAM,
        callback=_run,
        params=_options(),
        help=ABOUT,
        epilog=EXIT_CODES,
        context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
    )
    return click.version_option(version("artemis-registry"), prog_name=PROGRAM)(built)


def main(args: Sequence[str] | None = None) -> int:
    """Run a node until it stops. Every failure becomes one line on stderr and an exit code."""
    try:
        result = command().main(args=args, prog_name=PROGRAM, standalone_mode=False)
    except (click.ClickException, ConfigError) as exc:
        return _fail(exc.format_message() if isinstance(exc, click.ClickException) else str(exc), EXIT_USAGE)
    except StartError as exc:
        return _fail(str(exc), EXIT_START)
    return result if isinstance(result, int) else 0


def _fail(message: str, code: int) -> int:
    print(f"{PROGRAM}: error: {' '.join(message.split())}", file=sys.stderr)  # noqa: T201
    return code
