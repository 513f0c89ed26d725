"""``artemis completion``: shell completion of commands, services and instances."""

from __future__ import annotations

import click

from artemis.api.programs.cli.api_client import connect
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, show
from artemis.errors import ArtemisError

NAMES_MAX = 100
TIMEOUT_S = 0.3
"""Short, because the user waits for it after each press of Tab."""


@click.command(cls=CliCommand, short_help="Print the completion script of a shell.")
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(shell: str) -> None:
    """Print a script that makes SHELL complete commands, options, and the names of services and instances.

    Example: artemis completion bash > /etc/bash_completion.d/artemis
    """
    from click.shell_completion import get_completion_class

    program = click.get_current_context().find_root()
    completion_class = get_completion_class(shell)
    if completion_class is None or program.info_name is None:
        raise CommandError(f"click has no completion for {shell}", EXIT_USAGE)
    script = completion_class(program.command, {}, program.info_name, f"_{program.info_name}_COMPLETE".upper()).source()
    show({"script": script}, [script])


def service_names(context: click.Context, _argument: click.Parameter, prefix: str) -> list[str]:
    """Complete a service name."""
    return _names(context, "services", "service_id", prefix)


def instance_names(context: click.Context, _argument: click.Parameter, prefix: str) -> list[str]:
    """Complete an instance name of the service given earlier on the command line."""
    return _names(context, "instances", "instance_id", prefix, service=context.params.get("service"))


def _names(context: click.Context, kind: str, field: str, prefix: str, **query: str | None) -> list[str]:
    query |= {"text": prefix, "limit": str(NAMES_MAX), "consistency": "stale"}
    try:
        with context.scope(cleanup=False), connect(budget_s=TIMEOUT_S, attempts=1) as client:
            rows = client.request(f"/api/{kind}", query).content[kind]
    except (ArtemisError, CommandError):
        return []  # an error message would garble the command line
    return [row[field] for row in rows if row[field].lower().startswith(prefix.lower())]
