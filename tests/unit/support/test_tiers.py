"""Each case of a sampled test belongs to exactly one make target."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.tools

SAMPLED = """
import pytest

@pytest.mark.sample(1)
@pytest.mark.ci_sample(3)
@pytest.mark.parametrize("seed", range(7))
def test(seed): pass
"""


@pytest.mark.parametrize(("target", "seeds"), [("test", "0"), ("test-rest", "3 6"), ("test-repeats", "1 2 4 5")])
def test_a_target_selects_its_cases(target, seeds, tmp_path):
    selection = re.search(rf'^{target}:.*\n.* -m "(.*?)"', (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)[1]
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_sampled.py").write_text(SAMPLED)
    shutil.copy(ROOT / "tests" / "support" / "tiers.py", tmp_path / "conftest.py")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "xdist", "--collect-only", "-q"]
    done = subprocess.run([*command, "-m", selection], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert re.findall(r"::test\[(\d)\]", done.stdout) == seeds.split()
