"""The client asks for a streamed watch, and falls back to long polls at the nodes of earlier releases."""

import pytest

from jepsen_lite.cluster import free_ports

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FOLLOW = """
import sys, time
from artemis.client import ArtemisClient, Instance
with ArtemisClient([sys.argv[1]]) as client:
    view, deadline = client.follow("followed"), time.monotonic() + 60
    for count in (1, 2, 3):
        time.sleep(0.3)
        client.register(Instance(service_id="followed", instance_id=str(count), url="http://10.0.0.1/"))
        while len(view.instances) < count:
            assert time.monotonic() < deadline, "the change does not arrive"
            time.sleep(0.02)
    assert not view.stale
"""


@pytest.mark.ci_sample(2)
def test_the_client_follows_a_service_at_a_node_that_does_not_stream(comparison, tmp_path):
    with comparison.old.node(tmp_path, free_ports(2)) as old_node:
        done = comparison.new.run("python", "-c", FOLLOW, old_node.url)
    assert done.returncode == 0, done.stderr
