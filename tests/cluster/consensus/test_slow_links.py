"""Real nodes with default settings elect a leader and serve requests over a slow link."""

import pytest

from jepsen_lite.cluster import READY_S
from jepsen_lite.proxy import ProxiedCluster
from jepsen_lite.waiting import eventually_async, until
from tests.cluster.calls import calls_on, checked, in_parallel, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.anyio]


@pytest.mark.parametrize("round_trip_s", [2.0, pytest.param(0.3, marks=pytest.mark.repetition)])
async def test_a_distant_follower_is_reported_and_completes_the_quorum(tmp_path, round_trip_s):
    with checked(ProxiedCluster(tmp_path)) as cluster:
        leader = cluster.leader()
        near, distant = cluster.followers()
        cluster.proxies.delay(distant, [leader, near], round_trip_s)
        until(lambda: 'artemis_finding{code="link-slow"' in cluster.text(leader, "/metrics", READY_S))
        async with calls_on(cluster) as calls:
            calls.timeout_s = READY_S

            async def serves(node):
                succeeded(await calls.register(node, "orders", [node]))
                assert node in await calls.ids(node, "orders")

            await serves(distant)
            cluster.kill(leader)
            elected = cluster.leader()
            await eventually_async(lambda: calls.ids(elected, "orders"), "the new leader has committed an entry")
            await in_parallel(serves, [near, distant], 2)
