"""What counts as an overload, and what does not."""

import msgspec
import pytest
from msgspec.structs import replace

from artemis.api.load.verdict import REPORT_SIZE_MAX, OverloadDetector, Pressure
from artemis.consensus.status import ServingStatus
from artemis.leases.evidence import Evidence, Renewal
from artemis.model import identity

HEALTHY = ServingStatus(node_id="n1", term=1, leader_id="n2", known_leader=True, apply_lag_ms=100, ready=True)
BEHIND = replace(HEALTHY, apply_lag_ms=6_000)
ISOLATED = replace(BEHIND, known_leader=False)


A = Renewal(identity("lab", "orders", "a"))
STARVED = [0.08] * 10
MANY = [bytes([number]) for number in range(5)]


def process(*, failed=(), delayed=(), pauses=(), busy=(), clients=()):
    pressure = Pressure()
    for renewal in failed:
        pressure.failed.add(renewal, 1)
    for renewal in delayed:
        pressure.delayed.add(renewal, 1)
    for seconds in pauses:
        pressure.on_lag(seconds, 0.0)
    for seconds in busy:
        pressure.on_lag(seconds, seconds)
    for client in clients:
        pressure.on_turned_away(client)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(pressure), type=Pressure)  # as from a worker


CASES = {
    "failures on a fast node": ([{"failed": [A]}], None),
    "a CPU limit that does no harm": ([{"pauses": STARVED}], None),
    "a CPU limit": ([{"failed": [A], "pauses": STARVED}], Evidence("cpu", (A,))),
    "a CPU limit on the consensus process": ([{"pauses": STARVED}, {"delayed": [A]}], Evidence("cpu", (A,))),
    "one pause of all processes": ([{"delayed": [A], "pauses": [30]}] * 3, None),
    "a throttled heartbeat": ([{"delayed": [A], "busy": [0.2] * 5}], Evidence("throttled", (A,))),
    "a fleet behind NAT": ([{"clients": [b"a"], "pauses": STARVED}], Evidence("cpu", origins=(97,))),
    "two addresses that flood": ([{"clients": [b"a", b"b"] * 99}] * 3, Evidence("throttled", origins=(97, 98))),
    "many addresses at different workers": ([{"clients": [each]} for each in MANY], Evidence("load", everything=True)),
    "one client behind a load balancer": ([{"clients": [None]}], None),
    "clients behind a load balancer": ([{"clients": [None, None]}], Evidence("load", everything=True)),
}


@pytest.mark.parametrize("case", CASES)
def test_only_the_slowness_of_the_node_is_an_overload(case):
    processes, evidence = CASES[case]
    detector = OverloadDetector()
    assert detector.evidence([process(**each) for each in processes], HEALTHY) == evidence
    assert [detector.evidence([process()], HEALTHY) for _ in range(3)] == [evidence, evidence, None]


def test_lasting_lag_is_an_overload_but_an_election_or_a_partition_is_not():
    detector = OverloadDetector()
    assert detector.evidence([process(delayed=[A])], ISOLATED) is None
    for status in ISOLATED, BEHIND, HEALTHY, BEHIND:
        assert detector.evidence([process(failed=[A])], status) is None
    assert detector.evidence([process(failed=[A])], BEHIND) == Evidence("lag", (A,))


@pytest.mark.parametrize(("origin", "origins"), [(7, (1, 7)), (None, ())], ids=["known", "unknown"])
def test_a_full_report_names_the_addresses_of_known_instances(origin, origins):
    pressure = process(pauses=STARVED)
    for number in range(10_000):
        pressure.failed.add(Renewal(identity("", "s", str(number))), origin)
    evidence = OverloadDetector().evidence([pressure, process(failed=[A])], HEALTHY)
    assert evidence.origins == origins
    assert (A in evidence.renewals) == (origin is None)
    assert len(msgspec.msgpack.encode(evidence)) < REPORT_SIZE_MAX
