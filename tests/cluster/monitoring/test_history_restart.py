"""A member that replays a long log continues its history where it had stopped."""

import httpx
import pytest

from artemis.api.service.history.recorder import QUEUE_BYTES_MAX
from artemis.api.service.history.session import OBSERVATION_BYTES
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import TRANSIENT, until
from tests.cluster.calls import checked

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NAMES = [str(number) for number in range(2_000)]


def test_a_replay_of_more_than_the_queue_holds_leaves_no_gap(tmp_path):
    with checked(Cluster(tmp_path, size=1, arguments=["--no-rate-limiting"])) as cluster:
        url = f"{cluster.addresses['n1'].url}/api"

        def register(*names, port=80):
            fields = {"service_id": "orders", "ip": "10.0.0.1", "port": port, "url": "http://a/", "status": "up"}
            body = {"instances": [{"instance_id": name, "lease_ttl_ms": 3_600_000, **fields} for name in names]}
            httpx.post(f"{url}/registry/register", json=body, timeout=60, trust_env=False).raise_for_status()

        def current(service="orders"):
            found = httpx.get(f"{url}/history?service={service}&limit=5", timeout=60, trust_env=False).json()
            return None if "degraded" in found else found

        for port in range(1, QUEUE_BYTES_MAX // OBSERVATION_BYTES // len(NAMES)):
            register(*NAMES, port=port)
            until(current)
        assert not list(cluster.data_dir("n1").glob("snapshot-*")), "the whole log is replayed"
        register("last")
        assert cluster.nodes["n1"].terminate(60) == 0
        cluster.heal()
        register("new")
        found = until(current, ignoring=TRANSIENT)
        assert [each["serving"] - len(NAMES) for each in found["events"]] == [2, 1, 0, 0, 0]
        assert "gaps" not in current("none")
        assert "the history gets a gap" not in cluster.nodes["n1"].log_path.read_text()
