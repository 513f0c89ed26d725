"""One cluster for all files of this folder."""

import pytest

from artemis.client import ArtemisClient
from jepsen_lite.cluster import Cluster
from tests.cluster.calls import checked


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), arguments=["--check-networks=127.0.0.1"])) as cluster:
        yield cluster


@pytest.fixture
def client(cluster, monkeypatch):
    """A client of the cluster. Commands find the same nodes in ``ARTEMIS_SERVERS``."""
    urls = [address.url for address in cluster.addresses.values()]
    monkeypatch.setenv("ARTEMIS_SERVERS", ",".join(urls))
    with ArtemisClient(urls) as opened:
        yield opened
