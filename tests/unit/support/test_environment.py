"""A test sees the same environment from every shell, and skips with a reason if the machine lacks something."""

import os
import re
import subprocess
import sys

import pytest

from jepsen_lite.environment import KEPT
from tests.support.environment import require
from tests.support.paths import ROOT

pytestmark = pytest.mark.tools

PROXY = "http://127.0.0.1:9"
VARIABLES = {
    "http_proxy": PROXY,
    "HTTPS_PROXY": PROXY,
    "ARTEMIS_TOKEN": "of-production",
    "LC_ALL": "POSIX",
    "TZ": "NPT-5:45",
    "CI": "true",
    "NOT_YET_INVENTED": "1",
}
INNER = f"""
import os, resource, signal, subprocess, time
from jepsen_lite.environment import download_environment

AT_IMPORT = dict(os.environ)

def test():
    assert not AT_IMPORT.items() & {VARIABLES}.items()
    assert download_environment()["HTTPS_PROXY"] == "{PROXY}"
    assert time.localtime().tm_gmtoff == 0
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
    assert os.umask(0) == 0o022
    assert subprocess.call(["sh", "-c", "kill -INT $$"]) == -signal.SIGINT
    os.environ["LEAKED"] = "1"

def test_next():
    assert "LEAKED" not in os.environ
"""


@pytest.mark.parametrize("workers", [0, 1])
def test_nothing_of_the_shell_reaches_a_test(tmp_path, workers):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_inner.py").write_text(INNER)
    shell = ["bash", "-c", 'ulimit -Sn 256; umask 077; trap "" INT; exec "$@"', "bash"]
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-pxdist", "-ptests.support.environment"]
    done = subprocess.run(
        [*shell, *command, f"-n{workers}"], cwd=tmp_path, env=os.environ | VARIABLES, capture_output=True, text=True
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_the_options_of_single_tests_are_kept():
    source = "".join(path.read_text("utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    options = set(re.findall(r'os\.environ\.get\("(\w+)"', source))
    assert "SYNC_SEEDS" in options
    assert not [name for name in options if not KEPT.fullmatch(name)]


@pytest.mark.parametrize(
    ("programs", "options", "reason"),
    [
        (["sh", "no-such-program"], {}, "needs no-such-program on PATH"),
        ([], {"address": "2001:db8::1"}, "needs the address 2001:db8::1"),
        ([], {"open_files": 2**40}, "ulimit -Hn"),
    ],
)
def test_a_missing_capability_is_a_skip_that_names_it(programs, options, reason):
    require("sh", address="127.0.0.1", open_files=100)
    with pytest.raises(pytest.skip.Exception, match=reason):
        require(*programs, **options)
