"""Entry point of ``artemis``, the command for users and operators of a cluster."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from artemis.api.programs.cli.apply.commands import apply, export
from artemis.api.programs.cli.commands.bridge import bridge
from artemis.api.programs.cli.commands.checks import checks
from artemis.api.programs.cli.commands.completion import completion
from artemis.api.programs.cli.commands.config import config
from artemis.api.programs.cli.commands.context import context
from artemis.api.programs.cli.commands.debug import debug
from artemis.api.programs.cli.commands.failover import failover
from artemis.api.programs.cli.commands.history import history, why
from artemis.api.programs.cli.commands.host import host
from artemis.api.programs.cli.commands.issuer import issuer
from artemis.api.programs.cli.commands.kv import kv
from artemis.api.programs.cli.commands.listeners import listeners
from artemis.api.programs.cli.commands.locks import lock, locks, primary
from artemis.api.programs.cli.commands.losses import dismiss, lost
from artemis.api.programs.cli.commands.member import leader, member
from artemis.api.programs.cli.commands.outages import outages
from artemis.api.programs.cli.commands.recover import recover
from artemis.api.programs.cli.commands.region import region
from artemis.api.programs.cli.commands.register import register, unregister
from artemis.api.programs.cli.commands.rules import canary, release, rule
from artemis.api.programs.cli.commands.run import run
from artemis.api.programs.cli.commands.services import describe, find, instances, machines, services
from artemis.api.programs.cli.commands.snapshots import snapshot
from artemis.api.programs.cli.commands.status import status
from artemis.api.programs.cli.commands.team import team
from artemis.api.programs.cli.commands.tls import tls
from artemis.api.programs.cli.commands.token import token, whoami
from artemis.api.programs.cli.commands.traffic import bring_back, pull_out, traffic
from artemis.api.programs.cli.commands.wait import wait
from artemis.api.programs.cli.commands.watch import watch
from artemis.api.programs.cli.convert.command import convert_config
from artemis.api.programs.cli.extras import CannotRun
from artemis.api.programs.cli.monitoring.command import monitoring
from artemis.api.programs.cli.options import CliGroup
from artemis.api.programs.cli.output import (
    EXIT_INTERRUPTED,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    CommandError,
    error_line,
    to_command_error,
)
from artemis.api.programs.cli.xds.command import xds_bootstrap
from artemis.errors import ArtemisError

PROGRAM = "artemis"
EXIT_CODES = """Exit codes: 0 success; 1 not healthy or not found; 2 invalid arguments or file; 3 no node responded,
or no leader; 4 permission denied; 5 unknown outcome, the change may still be applied; 130 interrupted by Ctrl-C."""

SECTIONS: dict[str, tuple[click.Command, ...]] = {
    "Inspect": (
        status,
        services,
        instances,
        machines,
        find,
        describe,
        why,
        history,
        outages,
        lost,
        checks,
        watch,
        wait,
        listeners,
    ),
    "Register": (run, register, unregister, dismiss),
    "Manage traffic": (traffic, pull_out, bring_back, canary, rule, release),
    "Keep definitions in files": (apply, export),
    "Coordinate": (lock, locks, primary, kv),
    "Manage the cluster": (member, leader, snapshot, recover, tls, debug),
    "Manage access": (token, issuer, whoami, team),
    "Regions": (region, failover),
    "Migrate": (bridge, host),
    "Configure": (context, config, convert_config, xds_bootstrap, monitoring, completion),
}
"""All commands, grouped and ordered as in the help."""


class _Program(CliGroup):
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section instead of alphabetically."""
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(each.name or "", each.get_short_help_str()) for each in commands])


@click.group(
    PROGRAM,
    cls=_Program,
    commands=[each for commands in SECTIONS.values() for each in commands],
    epilog=EXIT_CODES,
    context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
)
@click.version_option(package_name="artemis-registry", prog_name=PROGRAM)
def command() -> None:
    """Inspect and manage a cluster of Artemis, a service registry. To run a node, use artemis-node.

    The common options may come before or after the command.

    Example: artemis status --server http://10.0.0.1:8080
    """


def main(args: Sequence[str] | None = None) -> int:
    """Run a command. Every failure becomes one line on stderr and an exit code."""
    given = list(sys.argv[1:] if args is None else args)
    try:
        result = command.main(args=given, prog_name=PROGRAM, standalone_mode=False)
        return result if isinstance(result, int) else 0
    except click.Abort:
        return EXIT_INTERRUPTED
    except click.exceptions.NoArgsIsHelpError as exc:
        exc.show()
        return EXIT_USAGE
    except click.ClickException as exc:
        error = CommandError(exc.format_message(), EXIT_USAGE)
    except CannotRun as exc:
        error = CommandError(str(exc), EXIT_USAGE)
    except CommandError as exc:
        error = exc
    except ArtemisError as exc:
        error = to_command_error(exc)
    except MemoryError:  # as for a backup, whose size has no limit
        error = CommandError("out of memory: the command needs more than this process may use", EXIT_UNKNOWN)
    # Parsing may have stopped before it reached --json, so look for that flag directly.
    own = given[: given.index("--")] if "--" in given else given
    print(error_line(PROGRAM, error, as_json="--json" in own), file=sys.stderr)  # noqa: T201
    return error.exit_code
