"""The current ``artemis run`` and ``artemis dismiss`` against a node that knows no crashes."""

import pytest

from jepsen_lite.cluster import free_ports
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize("mode", ["--url=worker://127.0.0.1/", "--primary"])
def test_an_old_node_unregisters_a_crashed_program_at_once(comparisons, current, tmp_path, mode):
    (old,) = [comparisons[release].old for release in releases() if release.version == "0.8.0"]
    script = f"""
        artemis run orders --instance a {mode} --ttl 10m -- sh -c 'artemis wait orders >/dev/null; exit 3'
        echo "status $?"
        artemis why orders a
        artemis dismiss --prefix orders
    """
    with old.node(tmp_path, free_ports(2)) as node:
        done = current.run("sh", "-c", script, cwd=tmp_path, **node.cli_environment)
    assert "status 3" in done.stdout
    assert "It was unregistered" in done.stdout
    assert "crashed" not in done.stdout
    assert "no such service is reported as lost" in done.stderr
