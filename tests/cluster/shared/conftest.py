"""One cluster for all files of this folder."""

import pytest

from jepsen_lite.cluster import Cluster
from tests.cluster.calls import checked


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), arguments=["--check-networks=127.0.0.1"])) as cluster:
        yield cluster
