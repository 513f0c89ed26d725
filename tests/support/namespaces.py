"""Runs a test in a new process, with mount and network namespaces of its own. Neither needs root."""

import asyncio
import importlib
import inspect
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.environment import require

TIMEOUT_S = 60
ROOT = Path(__file__).parents[2]


def run_in_namespaces(test, parameters, directory, setup, environment=None):
    """Run a test that was decorated with ``functools.wraps``. Its parameters must be JSON values.

    ``setup`` is a shell script in which ``$0`` is ``directory``. The test gets that from ``own_directory``.
    """
    require("unshare", "ip")
    script = f'{setup}\nip link set lo up && exec "$@"'
    prefix = ["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", script, directory]
    if subprocess.run([*prefix, "true"], check=False, timeout=TIMEOUT_S).returncode:
        pytest.skip("cannot create mount and network namespaces")
    module = ".".join(Path(test.__code__.co_filename).relative_to(ROOT).with_suffix("").parts)
    command = [*prefix, sys.executable, "-m", __name__, directory, module, test.__name__, json.dumps(parameters)]
    variables = os.environ | (environment or {})
    assert subprocess.run(command, check=False, cwd=ROOT, env=variables, timeout=600).returncode == 0


def own_directory():
    return Path(sys.argv[1])


if __name__ == "__main__":
    _, _, module_name, test_name, parameters_json = sys.argv
    result = getattr(importlib.import_module(module_name), test_name).__wrapped__(**json.loads(parameters_json))
    if inspect.iscoroutine(result):
        asyncio.run(result)
