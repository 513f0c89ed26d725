from itertools import count

import pytest

from artemis.client import ArtemisClient, RetryPolicy
from jepsen_lite.cluster import Cluster
from tests.kubernetes.workloads import NODE, ZONE, Namespace
from tools.control_plane import ControlPlane, missing_programs
from tools.sync_process import SyncProcess

_numbers = count(1)


@pytest.fixture(scope="package")
def plane(tmp_path_factory):
    if missing := missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    with ControlPlane(tmp_path_factory.mktemp("control-plane")) as plane:
        plane.create(None, "nodes", {"metadata": {"name": NODE, "labels": {"topology.kubernetes.io/zone": ZONE}}})
        yield plane


@pytest.fixture
def new_namespace(plane):
    """Each test has namespaces of its own. They enforce the strictest pod security level."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    return lambda: Namespace(plane, plane.create_namespace(f"test-{next(_numbers)}", labels))


@pytest.fixture
def namespace(new_namespace):
    return new_namespace()


@pytest.fixture(scope="package")
def registry(plane, tmp_path_factory):
    """One node. Tests keep apart by their service ids and cluster names."""
    with Cluster(tmp_path_factory.mktemp("registry"), size=1) as cluster:
        yield cluster


@pytest.fixture
def server(registry):
    return registry.addresses[registry.ids[0]].url


@pytest.fixture
def client(server):
    with ArtemisClient([server], policy=RetryPolicy(budget_s=30, read_timeout_s=15), default_ttl_ms=600_000) as client:
        yield client


@pytest.fixture
def start_sync(plane, server, tmp_path):
    started = []

    def start(*flags, kubeconfig=plane.kubeconfig, server=server, wait=True):
        sync = SyncProcess(kubeconfig, [*([f"--server={server}"] if server else []), *flags], tmp_path)
        started.append(sync)
        (sync.start_ready if wait else sync.start)(plane.reaper)
        return sync

    yield start
    for sync in started:
        sync.close()
    for sync in started:
        log = sync.log_path.read_text()
        print(log)  # noqa: T201 - shown if the test fails
        assert "Traceback" not in log
