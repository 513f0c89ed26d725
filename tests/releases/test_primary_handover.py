"""The current ``artemis run --primary`` against a node that cannot detach a lock from its instance."""

import pytest

from jepsen_lite.cluster import free_ports
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_leftovers_keep_the_lock_and_the_instance_stays_listed(comparisons, current, tmp_path):
    (old,) = [comparisons[release].old for release in releases() if release.version == "0.5.0"]
    leftover = "for n in $(seq 600); do grep -q 'stays listed' errors && break; sleep 0.1; done; artemis locks"
    script = 'artemis run orders --primary -- sh -c "artemis wait orders; ($0) &" 2> errors'
    with old.node(tmp_path, free_ports(2)) as node:
        done = current.run("sh", "-c", script, leftover, cwd=tmp_path, **node.cli_environment)
    errors = (tmp_path / "errors").read_text()
    assert ("requires version 0.6.0" in errors, "does not respond" in errors) == (True, False)
    assert (done.returncode, done.stdout.splitlines()[-1].split()[:2]) == (0, ["primary/orders", "held"])
