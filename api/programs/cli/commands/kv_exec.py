"""``artemis kv exec``: runs a program with settings from keys, without registering it."""

from __future__ import annotations

from typing import Any

import click

from artemis.api.programs.cli.api_client import connect, warn_of_expiry
from artemis.api.programs.cli.extras import require_unix
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.api.programs.cli.permissions import skip_denied_discovery
from artemis.api.programs.cli.wrapper import flags


@click.command("exec", cls=CliCommand, short_help="Run a program with keys as variables or files.")
@click.argument("command", metavar="-- COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
@flags.KEYS
@flags.SAME_JOB
def execute(command: tuple[str, ...], same_job: bool, **given: Any) -> int:
    """Run COMMAND with keys as environment variables or as files. Whoever may write the keys controls COMMAND.

    COMMAND does not start if a prefix is empty or denied, or if no node responds within --timeout. During an outage,
    --keys-dir starts from its last files. Signals are forwarded, and the exit code is that of COMMAND.

    Example: artemis kv exec --keys-env config/report/ -- ./report.sh
    """
    require_unix("kv exec", "use the keys of the Python client")
    from artemis.api.programs.cli.wrapper import programs
    from artemis.api.programs.cli.wrapper.relay import WAIT_S_MAX, SignalRelay
    from artemis.api.programs.cli.wrapper.settings import ProgramSettings

    keys = flags.key_options(given)
    if not keys.variables and not keys.directories:
        raise CommandError("give --keys-env or --keys-dir", EXIT_USAGE)
    with SignalRelay(is_same_job=same_job) as signals:
        with connect() as client:
            if keys.directories:
                warn_of_expiry(client)
            skip_denied_discovery(client)
            settings = ProgramSettings(client, keys)
            settings.load()
            signals.start()
            programs.show_client_log()
            child = programs.start(command, signals, settings.environment())
            while (code := child.poll()) is None:
                received = signals.receive(WAIT_S_MAX)
                if received is not None and not signals.ignores(received) and not received.has_reached(child.pid):
                    child.send_signal(received.number)
                if (number := settings.take_signal()) is not None:
                    child.send_signal(number)
        return signals.finish(programs.shell_code(code))
