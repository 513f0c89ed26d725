"""Tells the crash of a program under ``artemis run`` from an orderly stop.

Many programs exit with 130 or 143, or even fail in their cleanup, when they are asked to stop. So an exit status alone
does not decide: what counts is which signals the wrapper has received.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Collection
from contextlib import suppress

from artemis.api.programs.cli.wrapper import programs
from artemis.api.programs.cli.wrapper.relay import ENDING, SignalRelay
from artemis.client import ArtemisClient, Instance
from artemis.client.registration.calls import CRASH_HEADER
from artemis.errors import ArtemisError

REPORT_S = 3.0
"""How long a registry outage may delay the exit after a crash, and with it the program's restart."""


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


def confirmed_crash(return_code: int, received: Collection[int], signals: SignalRelay) -> str | None:
    """As ``crash_of``, but also consider the signals that the wrapper has yet to handle."""
    if crash_of(return_code, received) is None:
        return None
    # A signal for the whole group may have ended the program before the wrapper has handled its own copy.
    return crash_of(return_code, {*received, *signals.unhandled()})


def report_unregistered(client: ArtemisClient, instance: Instance, crash: str) -> None:
    """Report the crash of a program that is not registered. The node decides whether that interrupts its service."""
    # The condition keeps the report from removing the instance of another run with the same id.
    body = {"instances": [{**instance.to_dict(), "expected_revision": 0}]}

    def send() -> None:
        with suppress(ArtemisError):  # the program's own failure is what its supervisor needs to see
            client.request("/api/registry/unregister.json", body=body, headers={CRASH_HEADER: crash})

    sender = threading.Thread(target=send, name="crash report", daemon=True)
    sender.start()
    sender.join(REPORT_S)
