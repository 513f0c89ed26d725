"""``artemis run``: keeps a program registered while it runs.

The program behaves as if it had been started directly: it keeps the terminal, receives signals, and its exit code is
passed on. A registry outage neither stops nor delays it, unless it runs as the primary or needs keys.
"""

from __future__ import annotations

import math
from typing import Any
from urllib.parse import urlsplit

import click

from artemis.api.programs.cli.api_client import connect, servers, warn_of_expiry
from artemis.api.programs.cli.commands.checks import check_fields, check_options
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.register import instance_fields, instance_options
from artemis.api.programs.cli.extras import require_unix
from artemis.api.programs.cli.options import CliCommand, seconds, seconds_or_zero, single_option
from artemis.api.programs.cli.output import EXIT_UNAVAILABLE, EXIT_USAGE, CommandError
from artemis.api.programs.cli.removals import registration_notice
from artemis.api.programs.cli.wrapper import flags
from artemis.model import Instance


@click.command(cls=CliCommand, short_help="Run a program and keep it registered.")
@click.argument("service", shell_complete=service_names)
@click.argument("command", metavar="-- COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--instance",
    metavar="NAME",
    default="",
    help="The instance id. [default: HOSTNAME-PORT; HOSTNAME-ADDRESS-PORT with --ip or --url; HOSTNAME-PID without a"
    " port or URL]",
)
@instance_options
@single_option(
    "--listen-port",
    type=click.IntRange(1, 65_535),
    help="The port on which COMMAND listens, behind a proxy or a published port. Callers and checks use --port or"
    " --url.",
)
@check_options
@click.option("--ttl", metavar="TIME", type=seconds, default="20s", show_default=True, help="Lease TTL.")
@click.option(
    "--drain",
    metavar="TIME",
    type=seconds_or_zero,
    default="5s",
    show_default=True,
    help="Delay between unregistering and forwarding SIGTERM, so that clients can move away.",
)
@click.option("--primary", is_flag=True, help="Compete to be the primary of SERVICE, and run COMMAND only while it is.")
@click.option(
    "--leftovers",
    type=flags.LEFTOVER_POLICIES,
    help="With --primary: what to do with the other processes of COMMAND when it exits. wait stops them within a"
    " minute; with wait-all, the instance stays the primary until all have ended. [default: wait if COMMAND succeeded]",
)
@click.option(
    "--start-timeout",
    metavar="TIME",
    type=seconds,
    help="With --primary: if COMMAND does not listen and pass its checks this long after the election, stop it and"
    " resign, so that a standby takes over. [default: no limit]",
)
@click.option(
    "--no-crash-report",
    is_flag=True,
    help="Do not report a failure of COMMAND as a crash, which fires an alert if no other instance serves. For jobs.",
)
@flags.KEYS
@flags.SAME_JOB
def run(
    service: str,
    command: tuple[str, ...],
    instance: str,
    listen_port: int | None,
    ttl: float,
    drain: float,
    primary: bool,
    leftovers: flags.LeftoverPolicy | None,
    start_timeout: float | None,
    no_crash_report: bool,
    same_job: bool,
    **given: Any,
) -> int:
    """Run COMMAND, and keep it registered as an instance of SERVICE once it accepts connections at its address.

    After SIGTERM, the instance is unregistered first. The exit code is that of COMMAND, or 128 + the number of the
    signal that ended it. The program keeps running if no node responds. If it fails without having been asked to stop,
    that is reported as a crash, even before it is registered.

    With --primary, COMMAND starts when the instance is elected, with the fencing token in ARTEMIS_LOCK_TOKEN. COMMAND
    is stopped before another instance can be elected. It is also stopped if no node responds for most of --ttl. The
    instance then competes again. No port is required, so this can also run a scheduler on exactly one of several
    machines.

    --keys-env and --keys-dir work as in artemis kv exec.

    Example: artemis run orders --port 8080 -- gunicorn orders:app
    """
    require_unix("run", "use artemis register, or register from the program with the Python client")
    # Imported here, so that other commands start faster. Importing any later is unsafe, because an upgrade may replace
    # the files while this command runs.
    from artemis.api.programs.cli.wrapper import crashes, programs
    from artemis.api.programs.cli.wrapper.candidate import Candidate
    from artemis.api.programs.cli.wrapper.readiness import Readiness, program_port
    from artemis.api.programs.cli.wrapper.registered import RegisteredProcess
    from artemis.api.programs.cli.wrapper.relay import SignalRelay
    from artemis.api.programs.cli.wrapper.settings import ProgramSettings
    from artemis.client import Check

    keys = flags.key_options(given)
    if leftovers is not None and not primary:
        raise CommandError("--leftovers requires --primary: without a lock, they are left running", EXIT_USAGE)
    if start_timeout is not None and not primary:
        raise CommandError(
            "--start-timeout requires --primary: without a lock, nothing waits for the program", EXIT_USAGE
        )
    if primary and click.get_current_context().get_parameter_source("drain") != click.core.ParameterSource.DEFAULT:
        raise CommandError(
            "--drain cannot be combined with --primary: the successor starts after the program", EXIT_USAGE
        )
    fields = instance_fields(service, instance, given, needs_address=not primary)
    if listen_port is not None:
        _require_published_port(given["port"], given["url"])
    checks = [Check(**check) for check in check_fields(given, fields["url"])]
    has_address = given["port"] or given["url"]
    probes_instance = any(each.type != "ttl" and each.url in (None, "/") and not each.address for each in checks)
    if probes_instance and not has_address:
        # The cluster would refuse the registration, and --primary would wait for ever to be elected.
        raise CommandError("--check needs --port, or an address of its own such as tcp=HOST:PORT", EXIT_USAGE)
    ttl_ms = round(ttl * 1000)
    described = Instance(**fields)
    is_ip_detected = not given["ip"] and given["url"] is None
    port = program_port(described, listen_port, servers(), is_ip_detected=is_ip_detected)

    def announce() -> None:
        notice = registration_notice(service, described.instance_id, described.region_id)
        notice.report_if_defined("This will replace")

    if primary:
        announce()
    reports_crash = not no_crash_report
    with SignalRelay(is_same_job=same_job) as signals:
        with connect() as client:  # first, so that a bad option does not leave the program running unsupervised
            warn_of_expiry(client)
            settings = ProgramSettings(client, keys)
            try:
                settings.load()  # before signals are queued, so that they end the wait for the cluster
            except CommandError as exc:
                if reports_crash and exc.exit_code != EXIT_UNAVAILABLE:
                    crashes.report_unregistered(client, described, str(exc.exit_code))
                raise
            signals.start()
            programs.show_client_log()
            try:
                if primary:
                    timeout_s = start_timeout or math.inf
                    code = Candidate(
                        command,
                        signals,
                        client,
                        described,
                        port,
                        ttl_ms,
                        settings,
                        checks,
                        leftovers,
                        reports_crash,
                        timeout_s,
                    ).run()
                else:
                    readiness = Readiness(described, command, port)  # before the program can open its port
                    child = programs.start(command, signals, settings.environment())
                    process = RegisteredProcess(
                        child, signals, client, described, ttl_ms, drain, announce, settings, checks, reports_crash
                    )
                    code = process.wait(readiness)
            except CommandError as exc:
                if reports_crash and exc.code == "not-started":
                    crashes.report_unregistered(client, described, str(exc.exit_code))
                raise
        return signals.finish(code)


def _require_published_port(port: int | None, url: str | None) -> None:
    """Refuse ``--listen-port`` unless the other options name exactly one port for callers."""
    parts = urlsplit(url or "")
    try:
        url_port = parts.port or {"http": 80, "https": 443}.get(parts.scheme)
    except ValueError as exc:
        raise CommandError(f"--url is invalid: {exc}", EXIT_USAGE) from exc
    if not port and not url_port:
        raise CommandError("--listen-port requires the port that callers use, in --port or --url", EXIT_USAGE)
    if port and url_port and port != url_port:  # some APIs give callers the port, and others the URL
        raise CommandError(
            f"with --listen-port, --port and --url must both have the port that callers use, not {port} and {url_port}",
            EXIT_USAGE,
        )
