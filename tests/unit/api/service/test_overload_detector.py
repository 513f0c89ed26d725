"""What counts as an overload, and what does not."""

import pytest
from msgspec.structs import replace

from artemis.api.service.overload import CpuShare, OverloadDetector, Pressure
from artemis.consensus.status import ServingStatus

HEALTHY = ServingStatus(node_id="n1", term=1, leader_id="n2", known_leader=True, apply_lag_ms=100, ready=True)
BEHIND = replace(HEALTHY, apply_lag_ms=6_000)
ISOLATED = replace(BEHIND, known_leader=False)


def process(*, failed=0, pauses=(), busy=(), clients=(), timeout_ms=1_800, **fields):
    pressure = Pressure(**fields)
    for _ in range(failed):
        pressure.on_heartbeat_failed(timeout_ms)
    for seconds in pauses:
        pressure.on_lag(seconds, 0.0)
    for seconds in busy:
        pressure.on_lag(seconds, seconds)
    for client in clients:
        pressure.on_turned_away(client)
    return pressure


CASES = {
    "tiny timeouts under a CPU limit": ([process(failed=99, timeout_ms=1, pauses=[0.08] * 10)], None),
    "too little CPU for a handshake": ([process(unserved_connections=1, cores=0.01, pauses=[0.3] * 3)], "cpu"),
    "a flood that reaches a CPU limit": ([process(unserved_connections=999, cores=0.25, pauses=[0.07] * 10)], None),
    "TCP probes of an idle node": ([process(unserved_connections=2, cores=0.01)], None),
    "failures on a fast node": ([process(failed=1_000)], None),
    "a CPU limit that does no harm": ([process(pauses=[0.08] * 10)], None),
    "a CPU limit": ([process(failed=1, pauses=[0.08] * 10)], "cpu"),
    "a CPU limit on the consensus process": ([process(pauses=[0.08] * 10), process(failed=1)], "cpu"),
    "one pause of all processes": ([process(failed=9, pauses=[30])] * 3, None),
    "a client that keeps the node busy": ([process(failed=9, busy=[0.2] * 5)], None),
    "one address that floods all workers": ([process(clients=[b"a"] * 99)] * 3, None),
    "two addresses at different workers": ([process(clients=[b"a"]), process(clients=[b"b"])], "load"),
    "clients behind a load balancer": ([process(clients=[None, None])], "load"),
}


@pytest.mark.parametrize("case", CASES)
def test_only_the_slowness_of_the_node_is_an_overload(case):
    processes, cause = CASES[case]
    assert OverloadDetector().cause(processes, HEALTHY) == cause


def test_lasting_lag_is_an_overload_but_an_election_or_a_partition_is_not():
    detector = OverloadDetector()
    statuses = [ISOLATED, ISOLATED, BEHIND, HEALTHY, BEHIND, BEHIND, HEALTHY]
    assert [detector.cause([process(failed=1)], each) for each in statuses] == [*[None] * 5, "lag", None]


@pytest.mark.parametrize(
    ("lags", "size"),
    [
        pytest.param([(0.002, 0.0001)] * 20, 16, id="idle"),
        pytest.param([(0.05, 0.05)] * 20, 16, id="busy"),
        pytest.param([(0.04, 0.02)] * 20, 8, id="half a core"),
        pytest.param([(0.09, 0.0045)] * 20, 1, id="a twentieth of a core"),
        pytest.param([(0.3, 0.0)] + [(0.001, 0.001)] * 30, 16, id="after a pause"),
    ],
)
def test_batches_follow_the_share_of_a_core_that_the_process_gets(lags, size):
    share = CpuShare()
    for late_s, worked_s in lags:
        share.on_lag(late_s, worked_s)
    assert share.scale(16) == size
