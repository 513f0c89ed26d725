"""Run several ``artemis`` command lines in one process, and print their exit codes and output as JSON.

It runs in the environment of a release. A process for each command would spend nearly all its time on imports.
A line has the arguments of ``artemis``. If it begins with ``!``, the rest is for Bash instead.
"""

import io
import json
import shlex
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from importlib.metadata import entry_points


def run(line, artemis):
    if line.startswith("!"):
        done = subprocess.run(["bash", "-o", "pipefail", "-c", line[1:]], capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr
    sys.argv = ["artemis", *shlex.split(line, comments=True)]
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with redirect_stdout(out), redirect_stderr(err):
        code = artemis()
    return code, out.buffer.getvalue().decode(), err.buffer.getvalue().decode()


if __name__ == "__main__":
    (program,) = entry_points(group="console_scripts", name="artemis")
    json.dump([run(line, program.load()) for line in sys.argv[1:]], sys.stdout)
