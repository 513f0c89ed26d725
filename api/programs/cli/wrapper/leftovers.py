"""Decides what happens to the *leftovers*: the processes that still run when a program under a lock has exited.

Some finish the program's work, such as ``>(gzip)``, and stopping them loses output. Others never end, and waiting for
them blocks the next holder of the lock. ``--leftovers`` lets the user say which kind they are.
A *daemon* is a leftover with a session of its own.
"""

from __future__ import annotations

import math
import signal

from artemis.api.programs.cli.output import warn
from artemis.api.programs.cli.wrapper.flags import LeftoverPolicy
from artemis.api.programs.cli.wrapper.guard import GuardedProgram, is_daemon, names
from artemis.client.runtime import clock

SCAN_S = 0.25
"""Interval at which the leftovers are listed."""
DETACH_S = 0.25
"""Time for a daemon to create its session, which it may do after its parent has exited."""
SETTLE_S = 2.0
"""How long leftovers may run before a warning names them, or before SIGTERM if the program was interrupted."""
WARNING_INTERVAL_S = 60.0
CRASH_WAIT_S = 60.0
"""How long the daemons of a crashed program hold its lock."""
HANDOVER_TERMINATE_S = 55.0
HANDOVER_KILL_S = 58.0
"""When the leftovers of a primary get SIGTERM and SIGKILL at the latest, so that it hands over within a minute."""
CRASH_CODES = [128 + number for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)]


def after_lock(program: GuardedProgram, policy: LeftoverPolicy) -> None:
    """Deal with the leftovers of ``artemis lock``. Those that are not spared are stopped when ``program`` closes."""
    if not program.has_leftovers:
        return
    if _was_interrupted(program):
        _settle(program)
        return
    if policy == "wait" and program.exit_code in CRASH_CODES:
        # The crashed program may have been waiting for a worker in another session, as under ``setsid --wait``. So wait
        # for daemons too.
        _wait(program, limit_s=CRASH_WAIT_S)
        if not program.has_leftovers or program.ending_signal is not None:
            return
    if policy != "wait-all":
        program.spare_daemons()
    if policy == "leave":
        program.spare_all()
    elif policy == "stop":
        _wait(program, limit_s=DETACH_S)
    else:
        _wait(program)
    _announce_stop(program)


def after_primary(program: GuardedProgram, policy: LeftoverPolicy | None) -> None:
    """Like ``after_lock``, for ``artemis run --primary``. Daemons are not spared, since they may be serving."""
    program.kill_within(HANDOVER_KILL_S)
    if policy == "wait-all" and program.ending_signal is not None:
        # With wait-all, the leftovers were serving until this signal, so the exit code reports it.
        program.exit_code = program.exit_code or 128 + program.ending_signal
    if _was_interrupted(program) or (policy is None and program.exit_code != 0):
        _settle(program)
        return
    if policy == "leave":
        program.spare_all()
    elif policy != "stop":
        _wait(program, limit_s=HANDOVER_TERMINATE_S)
    _announce_stop(program)


def _was_interrupted(program: GuardedProgram) -> bool:
    """Whether the program has exited because of a signal to the wrapper, and not by itself."""
    if signal.SIGTERM in program.received or _died_alone(program):
        return True
    return program.exit_code != 0 and program.ending_signal is not None


def _died_alone(program: GuardedProgram) -> bool:
    """Whether the program died of a signal that its group did not get, such as a shell whose worker still runs."""
    return program.exit_code is not None and program.received.get(program.exit_code - 128) is False


def _settle(program: GuardedProgram) -> None:
    """Give leftovers that are already ending a moment to finish."""
    if _died_alone(program):
        return
    give_up_at = clock.now() + SETTLE_S
    while program.has_leftovers and clock.now() < give_up_at:
        program.poll()
    _announce_stop(program)


def _wait(program: GuardedProgram, *, limit_s: float = math.inf) -> None:
    """Hold the lock until the leftovers have ended, a limit is reached, a signal ends the wait, or the lock is lost.

    If the program was given a marker pipe to inherit, the wait also ends once only daemons remain and all have closed
    it.
    """
    program.received.clear()  # the program has survived the earlier signals, so they must not end the wait
    began = clock.now()
    scan_at = began
    warn_at = began + SETTLE_S
    while program.has_leftovers:
        if program.ending_signal is not None:
            program.exit_code = 128 + program.ending_signal  # the work is incomplete, whatever the program has reported
            break
        now = clock.now()
        if now >= began + limit_s:
            break
        if now >= scan_at:
            scan_at = now + SCAN_S
            left = program.leftovers()
            if left and all(map(is_daemon, left)) and program.is_marker_closed():
                break
            if now >= warn_at:
                warn_at = now + WARNING_INTERVAL_S
                held = f"the lock {program.lock_name!r} is held for {names(left)}"
                warn(f"the program has exited, but {held}; see --leftovers")
        program.poll()


def _announce_stop(program: GuardedProgram) -> None:
    if program.has_leftovers and (left := program.leftovers()):
        warn(f"stopping what the program has left behind: {names(left)}")
