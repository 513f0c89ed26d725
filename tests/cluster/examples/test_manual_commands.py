"""Commands as a reader pastes them from the manual, against real nodes."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient
from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until
from tests.support.paths import ROOT
from tests.support.processes import signal_group_unless_gone

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

EXAMPLE = re.compile(r"^    \$ artemis (.*)\n((?:    [^$\n].*\n)*)", re.MULTILINE)
PICKS = 10_000
CANARY_PERCENT = {"version 2": 10, "no errors": 25, "after lunch": 25, "approved": 50, "error rate": 0}
CANARY_PERCENT |= {"version 3": 10, "a day without errors": 100}
"""What callers must get of the new version after each command of the page that has this reason."""


def test_a_canary_goes_from_creation_to_rollback_and_promotion(cluster: Cluster, capsys, monkeypatch) -> None:
    page, url = (ROOT / "docs/canary.md").read_text("utf-8"), next(iter(cluster.addresses.values())).url
    monkeypatch.setenv("ARTEMIS_SERVERS", url.removeprefix("http://"))

    def words(text: str) -> list[str]:
        return re.sub(r"revision \d+", "revision", text).split()

    checked = []
    with ArtemisClient([url]) as client:
        orders = client.follow("orders")
        for command, output in EXAMPLE.findall(page):
            arguments = shlex.split(command)
            assert tools.main(arguments) == 0
            printed = capsys.readouterr()
            assert words(printed.out + printed.err) == words(output), command
            if "--reason" not in arguments:
                continue
            checked.append(reason := arguments[arguments.index("--reason") + 1])
            expected = pytest.approx(CANARY_PERCENT[reason], abs=3 if CANARY_PERCENT[reason] else 0)

            def percent() -> float:
                picks = [orders.pick() for _ in range(PICKS if orders.instances else 0)]
                return 100 * sum(each.group_id != "v1" for each in picks) / PICKS

            until(lambda expected=expected: percent() == expected)
            if reason == "version 2":
                exec(page.partition("```python\n")[2].partition("```")[0].replace("http://127.0.0.1:8081", url), {})
                assert 40 < int(capsys.readouterr().out) < 180
            if reason == "error rate":
                assert [each.instance_id for each in client.lookup("orders").instances] == ["orders-1"]
    (recipe,) = re.findall(r"'https://10.0.0.1:8443(/api/discovery/.*)'", (ROOT / "docs/clients.md").read_text("utf-8"))
    found = httpx.get(url + recipe, trust_env=False).json()["service"]["instances"]
    assert [each["instance_id"] for each in found] == ["orders-3"]
    assert checked == list(CANARY_PERCENT)


def test_the_three_nodes_of_the_readme_form_a_cluster(tmp_path: Path) -> None:
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
    (script,) = [block for block in blocks if "--peers" in block]
    # The ports are 808$n and 908$n. Free ones need not be consecutive, so they come from shell arrays.
    ports = dict(zip([f"{kind}08{n}" for kind in "89" for n in "123"], free_ports(6), strict=True))
    arrays = "".join(f"p{kind}=(0 {' '.join(str(ports[f'{kind}08{n}']) for n in '123')})\n" for kind in "89")
    script = re.sub(r":([89])08(\$n|\d)", r":${p\1[\2]}", script)
    environ = dict(os.environ)
    environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"
    with (tmp_path / "output").open("wb") as output:
        shell = subprocess.Popen(
            ["bash", "-c", arrays + script],
            cwd=tmp_path,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        assert shell.wait(180) == 0
        assert "healthy: 3 of 3 members are ready" in (tmp_path / "output").read_text()
        assert tools.main(["register", "orders", "a", "--port=80", f"--server=127.0.0.1:{ports['8081']}"]) == 0
        with ArtemisClient([f"http://127.0.0.1:{ports['8083']}"]) as client:
            assert [each.instance_id for each in client.lookup("orders").instances] == ["a"]
    finally:
        signal_group_unless_gone(shell.pid)  # the nodes outlive the shell, in its process group
        shell.wait()
