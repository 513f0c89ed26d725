"""In each of four languages, ``xds:///orders`` with the file that the command prints is as good as a direct channel."""

import itertools
import json
import threading
import time
from collections import Counter

import grpc
import pytest

from jepsen_lite.waiting import until
from tests.cluster.xds.scenario import HOSTS, metric, start_cluster
from tests.support import programs
from tests.support.grpc_callers import LANGUAGES

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CONCURRENT_CALLS = 1_500
RETRY_POLICY = {
    "maxAttempts": 9,
    "initialBackoff": "0.01s",
    "maxBackoff": "0.1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}
SERVICE_CONFIG = {
    "methodConfig": [
        {"name": [{"service": "Orders"}], "retryPolicy": RETRY_POLICY},
        {"name": [{"service": "Orders", "method": "Pay"}, {"service": "Orders", "method": "Meet"}]},
        {"name": [{"service": "Orders", "method": "Hang"}], "timeout": "0.5s"},
    ]
}


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("language", LANGUAGES[::-1])
def test_calls_have_the_same_outcomes_as_on_a_direct_channel(scenario, monkeypatch, language):
    everybody = threading.Barrier(CONCURRENT_CALLS)

    def meet(_request, _context):
        everybody.wait(50)
        return b""

    def fail_twice(_request, context):
        if dict(context.invocation_metadata()).get("grpc-previous-rpc-attempts") != "2":
            context.abort(grpc.StatusCode.UNAVAILABLE, "try again")
        return b""

    def hang(_request, context):
        """Succeeds after 20 s, which is within the callers' own deadline."""
        ended = threading.Event()
        context.add_callback(ended.set)
        ended.wait(20)
        return b""

    start_cluster(scenario, monkeypatch, size=1)
    methods = {"Meet": meet, "Get": fail_twice, "Pay": fail_twice, "Hang": hang}
    address = scenario.start_backend("a", methods=methods, threads=CONCURRENT_CALLS)
    scenario.artemis(f"register orders a --url grpc://{address}")
    path = scenario.directory / "service-config.json"
    path.write_text(json.dumps(SERVICE_CONFIG).replace("0.01s", "0.0005s"))  # must be rounded up
    bootstrap = scenario.artemis(f"xds-bootstrap --service-config {path}")
    with_retries = scenario.artemis("xds-bootstrap --retries 2 --call-timeout 50s")

    bursts = [json.dumps(SERVICE_CONFIG), f"Meet={CONCURRENT_CALLS}", "Get=20", "Pay=3", "Hang=1"]
    direct = scenario.failed_calls(language, address, bursts)
    assert direct == {"Pay 14": 3, "Hang 4": 1}
    assert scenario.failed_calls(language, "xds:///orders", bursts, bootstrap) == direct
    assert scenario.failed_calls(language, "xds:///orders", ["{}", "Pay=20"], with_retries) == {}


@pytest.mark.repetition
def test_unchanged_instances_keep_their_connections_and_groups_their_shares(scenario, monkeypatch):
    start_cluster(scenario, monkeypatch, size=1, arguments=["--readers=1"])
    scenario.preload_in_node(*programs.snippets("gRPC for Node"))
    scenario.deploy("a", "--group stable")
    scenario.deploy("next", "--group next")
    scenario.start_grpc_callers(scenario.artemis("xds-bootstrap --id billing"))
    scenario.expect(a=1, next=1)

    for number in range(3):
        scenario.artemis(f"register orders named-{number} --url grpc://localhost:{9 + number} --group stable")
    scenario.artemis("canary set orders next 10 --reason test --by ann")
    scenario.expect(a=90, next=10)
    scenario.deploy("b", "--group stable --metadata weight=2")
    scenario.expect(a=30, b=60, next=10)
    scenario.artemis("unregister orders b")
    scenario.artemis("canary set orders next 70 --reason test --by ann")
    scenario.expect(a=30, next=70)
    connections = Counter((caller, backend) for caller, backend, _ in scenario.connections.copy())
    assert connections == dict.fromkeys(itertools.product(LANGUAGES, ("a", "b", "next")), 1)
    assert scenario.failures() == []

    rows = json.loads(scenario.artemis("listeners orders --json"))["listeners"]
    assert [(row["client_id"], row["services"]) for row in rows] == [("billing", ["orders"])] * len(LANGUAGES)
    assert "billing (gRPC Go 1." in scenario.artemis("listeners")


@pytest.mark.repetition
def test_the_default_file_moves_to_another_member_or_says_what_to_use(scenario, monkeypatch):
    cluster = start_cluster(scenario, monkeypatch)
    scenario.deploy("a")
    bootstrap = scenario.artemis("xds-bootstrap")
    assert "In Go and Java" in scenario.stderr
    assert "Use --address" in scenario.stderr
    scenario.start_grpc_callers(bootstrap)
    scenario.expect(a=1)
    (first,) = (node for node, host in HOSTS.items() if f"ipv4:{host}:" in bootstrap)

    cluster.kill(first)
    scenario.deploy("b", "--timeout 30s")
    scenario.artemis("unregister orders a --timeout 30s")
    scenario.expect(["python", "node"], b=1)
    assert scenario.failures() == []
    scenario.stop_callers(LANGUAGES)

    # New callers skip the dead member. Go and Java return to it, and must still get changes there.
    scenario.start_grpc_callers(bootstrap, suffix="-new")
    scenario.expect(b=1)
    cluster.heal()
    listeners = f"listeners orders --server {cluster.addresses[first].url}"
    until(lambda: "gRPC Go" in scenario.artemis(listeners), equals=True, seconds=150)
    scenario.deploy("c")
    scenario.expect(b=1, c=1)
    scenario.artemis("unregister orders b")
    scenario.expect(c=1)
    assert scenario.failures() == []


@pytest.mark.repetition
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_new_channels_work_without_a_quorum(scenario, monkeypatch, fault):
    cluster = start_cluster(scenario, monkeypatch)
    scenario.deploy("a")
    bootstrap = scenario.artemis(f"xds-bootstrap --address {HOSTS['n3']}:{cluster.xds_port}")
    scenario.start_grpc_callers(bootstrap)
    scenario.expect(a=1)
    for node in ("n1", "n2"):
        getattr(cluster, fault)(node)
    end = time.monotonic() + 80  # covers two of the moments at which the member considers sending its clients away
    while time.monotonic() < end:
        for language in ("python", "go"):  # they start quickly enough to meet those moments
            assert scenario.failed_calls(language, "xds:///orders", ["{}", "Count=1"], bootstrap) == {}
    assert bool(metric(cluster, "n3", 'artemis_xds_refused_total{code="UNAVAILABLE"}')) == (fault == "pause")
    until(lambda: metric(cluster, "n3", "artemis_xds_streams"), equals=len(LANGUAGES))
    assert scenario.failures() == []
    cluster.heal()
