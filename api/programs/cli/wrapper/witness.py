"""A helper process that leads the program's process group, and tells ``job_control`` which signals that group gets.

All signals are blocked, so they stay pending until the wrapper asks. The response to each line on the socket is a line
of JSON: ``[[NUMBER, IS_FROM_TERMINAL], …]``. This file imports only the standard library.

The *wrapper* is the ``artemis run`` or ``artemis lock`` process that starts this helper and the program.
"""

import os
import signal
import sys
from contextlib import suppress

_SI_KERNEL = 0x80


def _take_pending() -> list[list[int]]:
    taken = []
    for number in sorted(signal.sigpending()):
        if sys.platform == "linux":
            info = signal.sigtimedwait([number], 0)
            if info is not None:  # SIGCONT discards pending stop signals
                taken.append([int(number), int(info.si_code == _SI_KERNEL)])
        else:
            signal.sigwait([number])  # macOS does not name the sender
            taken.append([int(number), int(number in (signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH))])
    return taken


def main(descriptor: int) -> None:
    job = os.getpgrp()
    os.setpgid(0, 0)
    _take_pending()  # discard the signals that arrived while we were in the wrapper's group
    with suppress(ConnectionError):
        os.write(descriptor, b"\n")
        while os.read(descriptor, 4096):
            os.write(descriptor, b"%r\n" % _take_pending())

    # The wrapper was killed, and the script that called it needs the terminal back.
    with suppress(OSError):
        terminal = os.open("/dev/tty", os.O_RDONLY)
        if os.tcgetpgrp(terminal) == os.getpid():
            os.tcsetpgrp(terminal, job)


if __name__ == "__main__":
    main(int(sys.argv[2]))
