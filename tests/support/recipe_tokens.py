"""The tokens that the manual's recipes create, so that programs are tested with those permissions and no more."""

import os
import re
import subprocess

from tests.support.command_line import ARTEMIS
from tests.support.paths import ROOT


def recipe(page, name):
    """The command on a page of the manual that creates the token ``name``."""
    text = (ROOT / "docs" / page).read_text("utf-8")
    (command,) = re.findall(rf"^ +(artemis token create {re.escape(name)} .*)$", text, re.M)
    return command


def create(url, admin_token, command):
    """Run a command that creates a token, and return the secret."""
    variables = {"PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}", "ARTEMIS_SERVERS": url, "ARTEMIS_TOKEN": admin_token}
    done = subprocess.run(["sh", "-ec", command], env=variables, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
