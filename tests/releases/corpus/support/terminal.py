"""Usage: terminal.py ANSWER COMMAND…

Runs the command in a pseudo-terminal, and types ANSWER at its question. An empty ANSWER types nothing.
"""

import os
import pty
import select
import sys
from contextlib import suppress

SILENCE_S = 12

answer, *command = sys.argv[1:]
child, terminal = pty.fork()
if child == 0:
    os.execvp(command[0], command)
shown = b""
with suppress(OSError):  # the command has ended
    while select.select([terminal], [], [], SILENCE_S if shown.endswith(b": ") else None)[0]:
        shown += os.read(terminal, 4096)
        if answer and shown.endswith(b"to continue: "):
            os.write(terminal, f"{answer}\n".encode())
    sys.exit(124)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
