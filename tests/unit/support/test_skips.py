"""With ``--strict-skips``, every way to skip a test fails the run."""

import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.tools

FILES = {
    "test_module.py": "pytest.importorskip('no_such_module')",
    "test_marker.py": "@pytest.mark.skipif(True, reason='needs a program')\ndef test(): pass",
    "test_fixture.py": "@pytest.fixture\ndef program(): pytest.skip('missing')\ndef test(program): pass",
    "test_xfail.py": "@pytest.mark.xfail\ndef test(): assert False",
    "test_body.py": "def test(): pytest.skip('missing')",
}


@pytest.mark.parametrize(
    ("options", "exit_code", "summary"),
    [((), 0, "4 skipped, 1 xfailed"), (("--strict-skips",), 1, "1 failed, 1 xfailed, 3 errors")],
)
def test_every_skip_fails(options, exit_code, summary, tmp_path):
    (tmp_path / "pytest.ini").touch()
    shutil.copy(ROOT / "tests" / "support" / "skips.py", tmp_path / "strict_skips.py")
    for name, text in FILES.items():
        (tmp_path / name).write_text(f"import pytest\n{text}\n")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "strict_skips", "-q"]
    command += ["--continue-on-collection-errors", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    assert summary in done.stdout.splitlines()[-1]
