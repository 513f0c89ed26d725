"""One container network and one node for all files of this folder."""

import httpx
import pytest

from jepsen_lite.waiting import until
from tests.cluster.containers.sites import REGISTRY, Site
from tests.support.containers import MACHINE, container_network


@pytest.fixture(scope="package")
def network(tmp_path_factory):
    with container_network(tmp_path_factory.mktemp("containers")) as network:
        flags = [
            *("--listen=[::]:8080", f"--advertise={REGISTRY}", "--access=warn", "--data-dir=data", "--consul"),
            *("--check-networks=10.0.0.0/24", f"--dns-listen={MACHINE}:8600", "--dns-allowed=10.0.0.0/24"),
        ]
        node = network.run(["artemis-node", *flags], at=MACHINE)
        node.wait_until(lambda: network.request(f"{REGISTRY}/livez"), "is alive", 60)
        until(lambda: network.request(f"{REGISTRY}/readyz"), ignoring=(httpx.HTTPError,))
        yield network


@pytest.fixture
def site(network, service, tmp_path):
    earlier = len(network.containers)
    yield Site(network, service, tmp_path)
    for container in network.containers[earlier:]:
        container.remove()
