"""A caller whose watch is at a frozen node hears of no deploy, and still has to find the new instance."""

from contextlib import ExitStack
from functools import partial

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance
from artemis.client.discovery.followed import FRESH_S
from jepsen_lite.waiting import until
from tests.support.callers import CALLERS, Server

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("library", CALLERS)
def test_a_post_reaches_the_successor_of_the_only_known_instance(cluster, service, library):
    frozen = cluster.followers()[0]
    others = [address.url for node, address in cluster.addresses.items() if node != frozen]
    caller_type = CALLERS[library]
    client_type = AsyncArtemisClient if caller_type.is_async else ArtemisClient
    with ExitStack() as stack:
        deployer = stack.enter_context(ArtemisClient(others))
        old, new = Server("old"), Server("new")
        stack.callback(new.stop)
        registration = deployer.register(Instance(service_id=service, instance_id="old", url=old.url))
        # It discovers the other members, but stays with this one.
        caller = caller_type(stack, partial(client_type, [cluster.addresses[frozen].url]))
        assert caller.post(f"http://{service}/").text == "old"
        view = caller.run(caller.client.follow(service))
        until(lambda: view.age_s > FRESH_S)  # by now, the watch is open

        cluster.pause(frozen)
        stack.callback(cluster.resume, frozen)
        deployer.register(Instance(service_id=service, instance_id="new", url=new.url))
        registration.unregister()
        old.stop()
        until(lambda: view.age_s > FRESH_S)
        assert caller.post(f"http://{service}/").text == "new"
