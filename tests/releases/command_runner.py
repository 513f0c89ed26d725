"""Run several ``artemis`` command lines in one process, and print their exit codes and output as JSON.

It runs in the environment of a release. A process for each command would spend nearly all its time on imports.
"""

import io
import json
import sys
from contextlib import redirect_stderr, redirect_stdout
from importlib.metadata import entry_points


def run(line):
    (program,) = entry_points(group="console_scripts", name="artemis")
    sys.argv = ["artemis", *line.split()]
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        code = program.load()()
    return code, out.getvalue(), err.getvalue()


if __name__ == "__main__":
    json.dump([run(line) for line in sys.argv[1:]], sys.stdout)
