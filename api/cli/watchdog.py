"""The watchdog of ``artemis lock`` and ``artemis run --primary`` processes of versions 0.4.0 and 0.5.0.

They start this file by its path when they get their lock, which may be long after an upgrade has replaced it. So it
must stay here, speak both protocols, and work under ``python -I -S``. Later versions use ``wrapper.helpers`` instead.
"""

import importlib
import os
import select
import signal
import sys
import time

GRACE_S = 1.0
"""Time between SIGTERM and SIGKILL after a wrapper of 0.4.0 has died."""


def serve_0_4(deadline: float) -> None:
    """Lead the program's process group, and kill it at the last ``time.monotonic()`` that has arrived on stdin."""
    # Signals for the program reach the whole group.
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_IGN)
    os.write(1, b"ready\n")
    while select.select([0], [], [], max(0.0, deadline - time.monotonic()))[0]:
        lines = os.read(0, 65536).split()
        if not lines:
            os.killpg(0, signal.SIGTERM)
            time.sleep(max(0.0, min(GRACE_S, deadline - time.monotonic())))
            break
        deadline = float(lines[-1])
    os.killpg(0, signal.SIGKILL)


def serve_0_5(descriptor: int) -> None:
    """Run the current watchdog, whose protocol extends that of 0.5.0."""
    sys.path.append(os.path.join(os.path.dirname(__file__), "wrapper"))
    importlib.import_module("watchdog").serve(descriptor)


if __name__ == "__main__":
    if sys.argv[1].isdigit():
        serve_0_5(int(sys.argv[1]))
    else:
        serve_0_4(float(sys.argv[1]))
