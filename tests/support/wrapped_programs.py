"""Observes the programs that ``artemis lock`` and ``artemis run`` start."""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

from jepsen_lite.waiting import until

ARTEMIS = Path(sys.executable).with_name("artemis")


def pid_in(path):
    """Wait until a program has written a line with its pid."""
    until(lambda: path.exists() and path.read_text().endswith("\n"), f"{path.name} is written")
    return int(path.read_text())


def with_default_signals(*command):
    """A command line that resets all signals. A test run in the background has SIGINT and SIGQUIT ignored."""
    return ["env", "--default-signal", *map(str, command)]


class Terminal:
    """An interactive bash in a pseudo-terminal."""

    def __init__(self, directory):
        self._ours, theirs = os.openpty()
        login = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"
        bash = with_default_signals("PS1=prompt>", "HISTFILE=", "bash", "--norc", "--noediting", "-i")
        self._shell = subprocess.Popen([sys.executable, "-S", "-c", login, *bash], stdin=theirs, cwd=directory)
        os.close(theirs)
        self._unread = ""
        self.expect("prompt>")
        self.type("stty -echo\n")
        self.expect("prompt>")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._shell.send_signal(signal.SIGHUP)  # bash passes it on to its jobs
        self._shell.wait(60)
        os.close(self._ours)

    def type(self, text):
        os.write(self._ours, text.encode())

    def expect(self, text):
        """Wait for ``text``, and return the output before it."""

        def is_shown():
            if select.select([self._ours], [], [], 0)[0]:
                self._unread += os.read(self._ours, 4096).decode()
            return text in self._unread

        try:
            until(is_shown, repr(text))
        except AssertionError as exc:
            raise AssertionError(f"{exc}; the terminal shows {self._unread!r}") from None
        before, _, self._unread = self._unread.partition(text)
        return before


def patched_watchdog(statement):
    """Python code that runs ``statement`` in the module ``watchdog``, both of the wrapper and of its helper process."""
    main = b'if __name__ == "__main__":'
    return (
        "from artemis.api.programs.cli.wrapper import helpers, watchdog\n"
        f"exec({statement!r}, vars(watchdog))\n"
        f"before, main, after = helpers.SOURCES['watchdog.py'].partition({main!r})\n"
        f"helpers.SOURCES['watchdog.py'] = before + {statement.encode()!r} + b'\\n' + main + after\n"
    )
