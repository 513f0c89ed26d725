"""The client installs beside web frameworks of any age, without the packages of the server."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

UV = str(Path(sys.executable).with_name("uv"))
TIMEOUT_S = 120
SERVER_ONLY = ("pysyncobj", "orjson", "prometheus_client")

PROBE = f"""
import importlib.util
import artemis.client
assert not [name for name in {SERVER_ONLY!r} if importlib.util.find_spec(name)]
client = artemis.client.ArtemisClient(["http://127.0.0.1:9"], policy=artemis.client.RetryPolicy(budget_s=0.2))
try:
    client.lookup("orders")
except artemis.client.Unavailable:
    print("no node answers")
"""


def run(*command: str, cwd: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "beside",
    [("fastapi==0.110.0", "uvicorn==0.30.0"), ("fastapi", "uvicorn"), ("httpx==0.25.0", "msgspec==0.19.0")],
    ids=["old", "newest", "lowest"],
)
def test_the_client_installs_and_works_beside(
    beside: tuple[str, ...], package_index: dict[str, str], tmp_path: Path
) -> None:
    environment = tmp_path / "environment"
    run(UV, "venv", "--quiet", "--python", sys.executable, str(environment), cwd=tmp_path)
    python = str(environment / "bin" / "python")
    command = (UV, "pip", "install", "--quiet", "--python", python, str(ROOT), *beside)
    installed = run(*command, cwd=tmp_path, **package_index)
    if "error sending request" in installed.stderr or "dns error" in installed.stderr:
        pytest.skip("no package index is reachable")
    assert installed.returncode == 0, installed.stderr
    probed = run(python, "-c", PROBE, cwd=tmp_path)
    assert probed.returncode == 0, probed.stderr
    assert probed.stdout == "no node answers\n"
    if "fastapi" not in beside[0]:
        for program, extra in (("artemis-node", "server"), ("artemis", "cli")):
            done = run(str(environment / "bin" / program), cwd=tmp_path)
            assert done.returncode == 1
            assert done.stderr == f"{program} requires the extra '{extra}': pip install 'artemis-registry[{extra}]'\n"
