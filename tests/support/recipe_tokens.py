"""The tokens that the manual's recipes create, so that programs are tested with those permissions and no more."""

import os
import re
import subprocess

from tests.support.command_line import ARTEMIS
from tests.support.paths import ROOT


def command_line(page, start):
    """The only indented command on a page of the manual that begins with ``start``."""
    (command,) = re.findall(rf"^ +({re.escape(start)}.*)$", (ROOT / "docs" / page).read_text("utf-8"), re.M)
    return command


def recipe(page, name):
    """The command on a page of the manual that creates the token ``name``."""
    return command_line(page, f"artemis token create {name} ")


def create(variables, command):
    """Run a command that creates a token, in an operator's environment, and return the secret."""
    variables = variables | {"PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}"}
    done = subprocess.run(["sh", "-ec", command], env=variables, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
