"""A token file that changes while its client holds a lock, against a node that enforces permissions."""

import orjson
import pytest

from artemis.client import ArtemisClient, Instance
from jepsen_lite.cluster import Cluster
from tests.cluster.calls import checked
from tests.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1, arguments=["--access=enforce"])) as cluster:
        yield cluster


def new_token(cluster, name):
    request = {"id": name, "right": "register", "locks": [""], "write_keys": [""], "read_keys": [""]}
    return orjson.loads(cluster.manage("/api/tokens/create", request))["token"]


def wait_for_renewals(lock):
    deadline = lock.deadline
    until(lambda: lock.deadline > deadline + 2 or not lock.held)
    assert lock.held


def test_a_lock_keeps_its_token_and_other_calls_use_the_new_one(cluster, tmp_path):
    path = tmp_path / "token"
    path.write_text(new_token(cluster, "old"))
    with ArtemisClient([cluster.addresses["n1"].url], token_file=path) as client:
        registration = client.register(Instance(service_id="orders", instance_id="1", url="http://a/"), ttl_ms=3000)
        with client.lock("job", ttl_ms=6000) as lock, client.session() as session:
            path.write_text(new_token(cluster, "new"))
            wait_for_renewals(lock)
            client.keys.put("owned", "", session=session, lock=lock)
        assert client.keys.get("owned") is None

        cluster.manage("/api/tokens/delete", {"id": "old"})
        with client.lock("job", timeout_s=0):
            renewed = registration.last_renewed
            until(lambda: registration.last_renewed > renewed)


def test_a_lock_survives_a_new_secret_for_its_token(cluster, tmp_path):
    path = tmp_path / "token"
    path.write_text(new_token(cluster, "replaced"))
    with ArtemisClient([cluster.addresses["n1"].url], token_file=path) as client:
        with client.lock("other", ttl_ms=6000) as lock:
            with client._parts.runtime.lock:  # the client sees the refusal only after the file has changed
                path.write_text(new_token(cluster, "replaced"))
            wait_for_renewals(lock)
