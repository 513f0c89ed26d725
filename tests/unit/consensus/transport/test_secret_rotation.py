"""Members whose secret file changes at different times stay connected, and then drop the previous secret."""

from __future__ import annotations

import pytest

from artemis.consensus.transport.local_identity import RETIRING_MAX, LocalIdentity
from artemis.consensus.transport.settings import TransportSettings
from jepsen_lite.waiting import until_async
from tests.support.links import SECRET, Nodes, run_clean, uvloop_runner

NEW = b"the next secret of the tests"
QUICK = TransportSettings(stall_s=0.5, redial_max_s=0.05)


@pytest.mark.sample(1)
@pytest.mark.parametrize("restarts", [False, True])
def test_members_switch_one_by_one(restarts, caplog):
    async def scenario():
        async with Nodes("n1", "n2", "n3", settings=QUICK) as nodes:
            links = nodes.links
            await nodes.all_up()
            links["n1"].rotate_secrets([NEW])
            await nodes.all_up()
            assert links["n1"].rotation_laggards() == ["n2", "n3"]
            links["n2"].rotate_secrets([NEW])
            await until_async(lambda: links["n1"].rotation_laggards() == links["n2"].rotation_laggards() == ["n3"])
            await nodes.all_up()
            if restarts:
                await nodes.stop("n3")
                await nodes.start("n3", secret=NEW)
            else:
                links["n3"].rotate_secrets([NEW])
            await until_async(lambda: caplog.text.count("no longer accepted") == 3 - restarts)
            await nodes.all_up()

            await nodes.stop("n3")
            await nodes.start("n3", secret=SECRET)
            await until_async(lambda: links["n3"].counters.lost["proof"] >= 4)
            assert (links["n3"].counters.connects, links["n3"].counters.accepted) == (0, 0)

    caplog.set_level("INFO")
    run_clean(uvloop_runner, scenario)


def test_repeated_changes_keep_the_secret_that_the_others_have():
    identity = LocalIdentity(node_id="n1", cluster="lab", members=["n1"], secret=SECRET)
    for number in range(10):
        identity.rotate_secrets([NEW + bytes([number])])
    assert identity.dialing_secrets[:2] == (NEW + bytes([9]), SECRET)
    assert len(identity.accepted) == 1 + RETIRING_MAX
    identity.rotate_secrets([SECRET])
    identity.end_rotation()
    assert identity.accepted == (SECRET,)
