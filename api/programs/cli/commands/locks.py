"""``artemis lock``, ``artemis locks`` and ``artemis primary``."""

from __future__ import annotations

import math
import random
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

import click

from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import REQUEST_ID, connect, read, warn_of_expiry, write
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.history import ACTOR, BEFORE, UNTIL, hint_extent, table_with_actors
from artemis.api.programs.cli.extras import require_unix
from artemis.api.programs.cli.options import CliCommand, CliGroup, seconds, seconds_or_zero
from artemis.api.programs.cli.output import (
    EXIT_NO,
    EXIT_USAGE,
    CommandError,
    hint,
    printable,
    show,
    table,
    time_of,
    to_command_error,
    warn,
)
from artemis.api.programs.cli.permissions import skip_denied_discovery
from artemis.api.programs.cli.removals import notice_of
from artemis.api.programs.cli.wrapper import flags
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, Lock

RETRY_S = 1.0
"""Average delay before another attempt to join the queue of a lock."""


@click.command(cls=CliCommand, short_help="Run a program while holding a lock.")
@click.argument("name")
@click.argument("command", metavar="-- COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    metavar="TIME",
    type=seconds,
    default="15s",
    show_default=True,
    help="How long the lock outlasts a holder that has died or is cut off.",
)
@click.option(
    "--wait", metavar="TIME", type=seconds_or_zero, help="Give up after this time; 0 tries once. [default: never]"
)
@click.option(
    "-E",
    "--conflict-exit-code",
    metavar="CODE",
    type=click.IntRange(0, 255),
    default=1,
    show_default=True,
    help="The exit code if the lock was not free within --wait. With 0, nothing is printed.",
)
@click.option(
    "--hold",
    metavar="TIME",
    type=seconds,
    help="If COMMAND succeeds, the cluster keeps the lock taken for this long after artemis lock has exited.",
)
@click.option(
    "--limit", type=click.IntRange(1), default=1, show_default=True, help="Maximum number of holders, for a semaphore."
)
@click.option(
    "--leftovers",
    type=flags.LEFTOVER_POLICIES,
    default="wait",
    show_default=True,
    help="What to do with the background jobs of COMMAND when it exits. Only wait-all also waits for daemons.",
)
@flags.SAME_JOB
def lock(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    conflict_exit_code: int,
    hold: float | None,
    limit: int,
    leftovers: flags.LeftoverPolicy,
    same_job: bool,
) -> int:
    """Wait for the lock NAME, run COMMAND, and release the lock.

    COMMAND gets the fencing token in ARTEMIS_LOCK_TOKEN. If the lock is lost or artemis lock is killed, all processes
    of COMMAND get SIGTERM, and then SIGKILL before anyone else can hold the lock. After COMMAND exits, the lock stays
    held while its background jobs run. Daemons keep running without the lock.

    The exit code is that of COMMAND, --conflict-exit-code if the lock was not free, or 75 if it was lost.

    Example: artemis lock reports/nightly -- ./report.sh
    """
    require_unix("lock", "use the locks of the Python client")
    from artemis.api.programs.cli.wrapper import programs
    from artemis.api.programs.cli.wrapper.guard import EXIT_LOCK_LOST, GuardedProgram
    from artemis.api.programs.cli.wrapper.leftovers import after_lock
    from artemis.api.programs.cli.wrapper.relay import SignalRelay
    from artemis.client import LockLost, LockTimeout, exit_on_sigterm

    with SignalRelay(is_same_job=same_job) as signals:
        exit_on_sigterm()  # so that a waiter leaves the queue
        if signal.SIGHUP not in signals.ignored:
            signal.signal(signal.SIGHUP, signal.getsignal(signal.SIGTERM))
        # Only a loss while the program ran counts, and ``reason`` has that.
        with connect() as client, suppress(LockLost), ExitStack() as stack:
            warn_of_expiry(client)
            programs.show_client_log()
            signals.ensure_witness()  # starts the helper process that detects Ctrl-C during the wait
            skip_denied_discovery(client)
            try:
                acquired = _wait_for_lock(client, stack, name, round(ttl * 1000), wait, limit)
            except LockTimeout as exc:
                if conflict_exit_code == 0:  # an expected skip, for which cron should send no mail
                    return 0
                state = f"was not free within {wait:g} s" if wait else "is taken"
                message = f"the lock {name!r} {state}; see artemis locks"
                raise CommandError(message, conflict_exit_code, "lock-timeout") from exc
            if hold is not None:
                _check_hold(acquired, hold)
            signals.start()
            with GuardedProgram(command, acquired, ttl, signals) as program:
                while program.is_running:
                    program.poll()
                after_lock(program, leftovers)
                reason = program.lost_reason
            if hold is not None and reason is None and program.exit_code == 0:
                _hold(acquired, hold)
        if reason is not None or program.exit_code is None:
            raise CommandError(f"lost the lock {name!r} while the command ran: {reason}", EXIT_LOCK_LOST, "lock-lost")
        return signals.finish(program.exit_code)


def _check_hold(acquired: Lock, hold_s: float) -> None:
    """Fail before the program runs if the cluster would refuse the hold, as it does during an upgrade."""
    from artemis.client.coordination.locks import put_on_hold
    from artemis.client.runtime.blocking import run_sync

    try:
        run_sync(put_on_hold(acquired, math.ceil(hold_s * 1000), dry_run=True))
    except ArtemisError as exc:
        error = to_command_error(exc)
        # Never the exit code 1, which a script takes for "another host runs the job".
        exit_code = EXIT_USAGE if error.exit_code == EXIT_NO else error.exit_code
        raise CommandError(f"cannot use --hold, so the command was not run: {error.message}", exit_code) from exc


def _hold(acquired: Lock, hold_s: float) -> None:
    """Put the lock on hold. A failure is only a warning: an exit code would make callers repeat work that is done."""
    from artemis.client.coordination.locks import put_on_hold
    from artemis.client.runtime.blocking import run_sync

    try:
        if run_sync(put_on_hold(acquired, math.ceil(hold_s * 1000))):
            return
        problem = "is not on hold (it was revoked or has expired)"
    except ArtemisError as exc:
        problem = f"{'is not' if exc.definite else 'may not be'} on hold ({exc.message})"
    warn(f"the command succeeded, but the lock {acquired.name!r} {problem}, so another host may run it again")


def _wait_for_lock(
    client: ArtemisClient, stack: ExitStack, name: str, ttl_ms: int, wait_s: float | None, limit: int
) -> Lock:
    """Acquire a lock, and hold it until ``stack`` is closed. Raises ``LockTimeout``.

    Unlike ``client.lock``, this retries while an outage or a full quota prevents joining the lock's queue.
    """
    from artemis.api.programs.cli.wrapper import programs
    from artemis.client import ClusterUnavailable, Refused

    give_up_at = time.monotonic() + (math.inf if wait_s is None else wait_s)
    timeout_s = wait_s
    is_first = True
    while True:
        try:
            return stack.enter_context(client.lock(name, ttl_ms=ttl_ms, timeout_s=timeout_s, limit=limit))
        except ArtemisError as exc:
            if not programs.is_temporary(exc) or time.monotonic() >= give_up_at:
                raise
            # Fail if the first attempt reached no node: the address may be wrong, and the wait would never end.
            is_unreachable = isinstance(exc, ClusterUnavailable) and not any(each.reached for each in exc.attempts)
            if is_unreachable and is_first and wait_s is None:
                raise
            if is_first and isinstance(exc, Refused):  # the client logs outages itself
                hint(f"artemis: waiting to join the queue: {printable(exc.message)}")
        is_first = False
        time.sleep(max(0.0, min(RETRY_S * random.uniform(0.5, 1.5), give_up_at - time.monotonic())))
        timeout_s = None if wait_s is None else max(0.0, give_up_at - time.monotonic())


@click.command(cls=CliCommand, short_help="List locks with their holders, or revoke one.")
@click.argument("prefix", default="")
@click.option("--history", is_flag=True, help="List the recent grants and releases instead.")
@UNTIL
@ACTOR
@BEFORE
@click.option("--revoke", is_flag=True, help="Tell the holders of the lock with exactly this name to stop.")
@click.option(
    "--holder", metavar="TOKEN", type=click.IntRange(1), help="With --revoke: only the holder with this fencing token."
)
@click.option("--force", is_flag=True, help="With --revoke: do not wait for the holder, which may still be working.")
@REQUEST_ID
def locks(
    prefix: str,
    history: bool,
    revoke: bool,
    holder: int | None,
    force: bool,
    request_id: str | None,
    **filters: str | int | None,
) -> None:
    """List the holders and waiters of the locks whose names begin with PREFIX.

    After --revoke, the next waiter starts when the holder releases the lock or its TTL has passed. A lock that is
    on-hold, after artemis lock --hold, is free at once.

    Example: artemis locks reports/
    """
    if not history and any(filters.values()):
        raise CommandError("--until, --actor and --before require --history", EXIT_USAGE)
    if revoke:
        if not prefix or history:
            raise CommandError("--revoke takes the name of one lock, and no --history", EXIT_USAGE)
        _revoke(prefix, holder, force, request_id)
    elif force or holder or request_id:
        raise CommandError("--force, --holder and --request-id require --revoke", EXIT_USAGE)
    elif history:
        result = read("locks/history", prefix=prefix, **filters)
        rows = [
            (time_of(each["at"]), each["lock"], each["type"], each["session_name"], each["token"], each["reason"])
            for each in result["events"]
        ]
        show(result, table_with_actors(("TIME", "LOCK", "EVENT", "OWNER", "TOKEN", "REASON"), rows, result["events"]))
        hint_extent(result)
    else:
        result = _read_all("locks", "name", prefix=prefix)
        rows = [row for each in result["locks"] for row in _claim_rows(each)]
        show(result, table(("LOCK", "STATE", "OWNER", "INSTANCE", "TOKEN", "FOR"), *rows))
        for each in result["locks"]:
            if hidden := each["waiter_count"] - len(each["waiters"]):
                hint(f"{printable(each['name'])} has {hidden} more waiters.")
            for claim in each["holders"]:
                if "hold_left_ms" in claim:
                    hint(f"{printable(each['name'])} is on hold for another {duration(claim['hold_left_ms'])}.")


def _claim_rows(listed: Mapping[str, Any]) -> Iterator[tuple[Any, ...]]:
    for claim in (*listed["holders"], *listed["waiters"]):
        age = duration(max(0.0, time.time() * 1000 - claim["since_at"]))
        state = "on-hold" if "hold_left_ms" in claim else claim["state"]
        yield listed["name"], state, claim["session_name"], claim["instance_id"], claim["token"], age


def _read_all(path: str, name_field: str, **query: str | None) -> dict[str, Any]:
    """Read every page of a list that is sorted by ``name_field``."""
    result = page = read(path, **query)
    while page.pop("more", False):
        page = read(path, **query, after=page[path][-1][name_field])
        result[path] += page[path]
    return result


def _revoke(name: str, token: int | None, force: bool, request_id: str | None) -> None:
    body: dict[str, object] = {"name": name, "force": force}
    result = write("locks/revoke", body if token is None else {**body, "token": token}, request_id).content
    if not result["revoked"]:
        which = "no holder" if token is None else f"no holder with the token {token}"
        raise CommandError(f"the lock {name!r} has {which}; see artemis locks")
    tokens = ", ".join(map(str, result["revoked"]))
    when = "now" if force or result.get("ended") else "when the holder releases it or its TTL has passed"
    show(result, [f"revoked {printable(name)} (token {tokens}); the next waiter starts {when}"])
    if force:
        warn("The former holder may still be working. Only resources that check the fencing token are safe from it.")


@click.group(cls=CliGroup, short_help="Show, enable or move the primaries of services.")
def primary() -> None:
    """Manage primaries: the one instance of a service that has the tag primary.

    Instances compete through a lock (artemis run --primary), or the cluster chooses one (artemis primary enable).

    Example: artemis primary list
    """


@primary.command("list")
@click.argument("service", required=False, shell_complete=service_names)
def list_primaries(service: str | None) -> None:
    """List the primary of SERVICE, or of all services that have an election.

    Example: artemis primary list
    """
    result = _read_all("primaries", "service_id", service_id=service)
    if service is not None and not result["primaries"]:
        raise CommandError(f"the service {service!r} has no election; see artemis primary --help")
    rows = [
        (
            each["service_id"],
            each["instance_id"],
            each["kind"],
            each["token"],
            time_of(each["since_at"]),
            each["candidates"],
        )
        for each in result["primaries"]
    ]
    show(result, table(("SERVICE", "PRIMARY", "ELECTED_BY", "TOKEN", "SINCE", "CANDIDATES"), *rows))


@primary.command()
@click.argument("service", shell_complete=service_names)
def enable(service: str) -> None:
    """Let the cluster choose the primary of SERVICE among its serving instances, preferably one that is not held.

    This only steers traffic. It gives no mutual exclusion, because the instances take no part in the election.

    Example: artemis primary enable proxy
    """
    result = write("primaries/enable", {"service_id": service}).content
    chosen = result["primary"]["instance_id"]
    text = f"{chosen} is the primary of {service}" if chosen else f"{service} gets a primary once an instance serves"
    show(result, [printable(text)])


@primary.command()
@click.argument("service", shell_complete=service_names)
def disable(service: str) -> None:
    """Stop the cluster from choosing a primary of SERVICE.

    Example: artemis primary disable proxy
    """
    with notice_of("primaries", service) as notice:
        result = write("primaries/disable", {"service_id": service}).content
    text = f"{service} no longer has a primary" if result["existed"] else f"the cluster chose no primary of {service}"
    show(result, [printable(text)])
    if result["existed"]:
        notice.report()


@primary.command()
@click.argument("service", shell_complete=service_names)
@click.option("--to", metavar="INSTANCE", help="The successor. [default: the next candidate]")
@REQUEST_ID
def move(service: str, to: str | None, request_id: str | None) -> None:
    """Make another instance the primary of SERVICE.

    A primary that holds a lock is told to stop, and its successor starts once it has stopped.

    Example: artemis primary move orders --to orders-2
    """
    body = {"service_id": service} if to is None else {"service_id": service, "to": to}
    result = write("primaries/move", body, request_id).content
    chosen = result["primary"]["instance_id"]
    if chosen:
        text = f"{chosen} is the primary of {service}"
    else:
        text = f"the primary of {service} was told to stop; {to or 'the next candidate'} starts after it"
    show(result, [printable(text)])
