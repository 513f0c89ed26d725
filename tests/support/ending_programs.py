"""Programs under ``artemis run`` that end in a chosen way."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

from jepsen_lite.waiting import until
from tests.support.wrapped_programs import ARTEMIS, pid_in, with_default_signals

# With the argument "traps", it exits like a shell or a JVM after a signal to stop, and reloads after SIGHUP. It exits
# with the status that it finds in the file NAME.exit. With "leftover", it starts a child that outlives it.
PROGRAM = """
import os, pathlib, resource, signal, sys, time
name, *traits = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
if "leftover" in traits and not os.fork():
    time.sleep(600)
signal.signal(signal.SIGINT, signal.SIG_DFL)
if "traps" in traits:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    signal.signal(signal.SIGHUP, lambda *_: pathlib.Path(f"{name}.reloaded").touch())
pathlib.Path(f"{name}.pid").write_text(f"{os.getpid()}\\n")
order = pathlib.Path(f"{name}.exit")
for _ in range(30_000):
    if order.exists() and order.read_text():
        os._exit(int(order.read_text()))
    time.sleep(0.02)
"""


class Wrapped:
    """``artemis run`` in a process group of its own, with a program that has no port."""

    def __init__(self, stack: ExitStack, directory, servers, service, *options, name="a", traits=("traps",)):
        self._stem = directory / f"{service}-{name}"
        options = (f"--server={servers}", f"--instance={name}", *options)
        if "--primary" not in options:
            options += ("--url=worker://127.0.0.1/", "--drain=0s")
        program = [sys.executable, "-S", "-c", PROGRAM, self._stem, *traits]
        command = with_default_signals(ARTEMIS, "run", service, *options, "--", *program)
        self.wrapper = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True))
        stack.callback(until, lambda: self.wrapper.terminate() or self.wrapper.poll() is not None)

    @property
    def pid(self):
        """The program's pid, once it runs."""
        return pid_in(self._stem.with_suffix(".pid"))

    def send(self, number, to="wrapper"):
        """Signal the ``wrapper``, its process ``group`` or the ``program``."""
        program_pid = self.pid
        os.kill({"wrapper": self.wrapper.pid, "group": -self.wrapper.pid, "program": program_pid}[to], number)

    def reload(self):
        self.send(signal.SIGHUP)
        until(self._stem.with_suffix(".reloaded").exists)

    def exit(self, status):
        self._stem.with_suffix(".exit").write_text(str(status))

    def wait(self):
        """The wrapper's exit code in the shell's convention."""
        code = self.wrapper.wait(60)
        return code if code >= 0 else 128 - code
