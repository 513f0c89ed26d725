"""Tells the crash of a program under ``artemis run`` from an orderly stop.

Many programs exit with 130 or 143, or even fail in their cleanup, when they are asked to stop. So an exit status alone
does not decide: what counts is which signals the wrapper has received.
"""

from __future__ import annotations

import signal
from collections.abc import Collection

from artemis.api.programs.cli.wrapper import programs
from artemis.api.programs.cli.wrapper.relay import ENDING, SignalRelay
from artemis.client import Registration
from artemis.client.registration.registrations import note_crash


def crash_of(return_code: int, received: Collection[int]) -> str | None:
    """The exit status or the name of the signal with which a program crashed. None if it stopped in an orderly way.

    ``return_code``: as in ``Popen``. ``received``: the signals that the wrapper got while the program ran.
    """
    if return_code == 0 or any(number in received for number in ENDING):
        return None
    # SIGHUP asks many programs to reload, so it excuses only a death from that very signal. A shell reports it as 129.
    if signal.SIGHUP in received and programs.shell_code(return_code) == 128 + signal.SIGHUP:
        return None
    if return_code > 0:
        return str(return_code)
    try:
        return signal.Signals(-return_code).name
    except ValueError:  # most real-time signals have no name
        return f"SIG{-return_code}"


def report_crash(registration: Registration, return_code: int, received: Collection[int], signals: SignalRelay) -> None:
    """If the program has crashed, make the coming unregistration say so. The arguments are as for ``crash_of``."""
    if crash_of(return_code, received) is None:
        return
    # A signal for the whole group may have ended the program before the wrapper has handled its own copy.
    if (crash := crash_of(return_code, {*received, *signals.unhandled()})) is not None:
        note_crash(registration, crash)
