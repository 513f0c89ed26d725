"""Outlier detection, with the real rules for calls against simulated instances on a virtual clock."""

import heapq
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from artemis.client import Instance
from artemis.client.adapters import service_calls
from artemis.client.adapters.service_calls import ERROR_STATUSES, ServiceCall, ServiceRouter
from artemis.client.discovery.outliers import AVOID_S_MAX
from artemis.client.discovery.service_cache import CachedService
from artemis.client.discovery.views import ServiceView
from tests.support.work import bytecodes

CANCELLED = None
HEALTHY = (0.02, 200)
HANGS = (1.0, CANCELLED)
FAILS = (0.001, 503)


class Simulation:
    def __init__(self):
        self.now = 0.0
        self.most_ejected = 0
        self.service = CachedService("orders")
        shard = SimpleNamespace(follower=SimpleNamespace(before_read=lambda: None))
        self.view = ServiceView(self.service, lambda _: shard, None, any_status=False, clock=lambda: self.now)

    def register(self, *weights):
        instances = [
            Instance(service_id="orders", instance_id=str(port), url=f"http://a:{port}", metadata={"weight": str(each)})
            for port, each in enumerate(weights, 1)
        ]
        self.service.replace_instances({each.key: each for each in instances}, 1, 0)

    def run(self, behavior, *, calls=1000, callers=1, strategy="round-robin"):
        """``behavior(port)`` returns the duration and the status of a call. Return calls and failures by port."""
        router = ServiceRouter(None, strategy, None, ERROR_STATUSES)
        sent, failed, in_flight = Counter(), Counter(), []
        while sent.total() < calls or in_flight:
            if sent.total() < calls and len(in_flight) < callers:
                call = ServiceCall(self.view, router, "http")
                duration_s, status = behavior(call.endpoint.port)
                heapq.heappush(in_flight, (self.now + duration_s, sent.total(), call, status))
                sent[call.endpoint.port] += 1
                continue
            self.now, _, call, status = heapq.heappop(in_flight)
            if status is CANCELLED:
                call.interrupted(BaseException())
            else:
                call.accept_response(status, {})
                call.completed()
            if status != 200:
                failed[call.endpoint.port] += 1
                ejected = [each for each in self.view.instances if self.view.failures.avoids(each, self.now)]
                self.most_ejected = max(self.most_ejected, len(ejected))
        return sent, failed


@pytest.fixture(params=range(3))
def simulation(request, monkeypatch):
    found = Simulation()
    found.random = random.Random(request.param)
    monkeypatch.setattr(service_calls, "monotonic", lambda: found.now)
    monkeypatch.setattr("artemis.client.discovery.balancer.random", found.random)
    monkeypatch.setattr("artemis.client.discovery.candidates.random", found.random)
    found.register(1, 1, 1, 1)
    return found


@pytest.mark.sample(2)
@pytest.mark.parametrize("fault", [HANGS, FAILS])
@pytest.mark.parametrize(
    ("strategy", "callers"), [("round-robin", 1), ("round-robin", 10), ("random", 4), ("least-requests", 50)]
)
def test_a_bad_instance_gets_few_calls_and_its_share_again_when_it_recovers(simulation, fault, strategy, callers):
    _, failed = simulation.run(lambda port: fault if port == 1 else HEALTHY, callers=callers, strategy=strategy)
    assert failed.total() < 20
    simulation.now += AVOID_S_MAX
    sent, _ = simulation.run(lambda port: HEALTHY, calls=400, callers=callers, strategy=strategy)
    assert sent[1] > 70


def test_an_instance_that_fails_every_other_call_is_ejected(simulation):
    _, failed = simulation.run(lambda port: FAILS if port == 1 and simulation.random.random() < 0.5 else HEALTHY)
    assert failed.total() < 20


@pytest.mark.parametrize("fault", [HANGS, FAILS])
def test_if_all_instances_fail_they_keep_their_shares(simulation, fault):
    sent, _ = simulation.run(lambda port: fault, callers=8)
    assert set(sent.values()) == {250}


def test_occasional_errors_eject_nothing(simulation):
    simulation.run(lambda port: FAILS if simulation.random.random() < 0.03 else HEALTHY)
    assert simulation.most_ejected == 0


def test_early_cancellations_eject_nothing(simulation):
    simulation.run(lambda port: (0.5, 200), calls=4)
    simulation.run(lambda port: (0.3, CANCELLED) if port == 1 else (0.5, 200))
    assert simulation.most_ejected == 0


@pytest.mark.sample(2)
@pytest.mark.parametrize(("count", "most"), [(1, 0), (2, 1), (3, 2), (10, 5)])
def test_errors_eject_at_most_half_of_the_addresses_rounded_up_and_never_all(simulation, count, most):
    simulation.register(*[1] * count)
    simulation.run(lambda port: HEALTHY if port == 2 else FAILS, calls=300)
    assert simulation.most_ejected == most


def test_an_ejected_instance_returns_when_the_other_one_fails(simulation):
    simulation.register(1, 1)
    simulation.run(lambda port: FAILS if port == 1 else HEALTHY)
    _, failed = simulation.run(lambda port: FAILS if port == 2 else HEALTHY)
    assert failed.total() < 25


@pytest.mark.sample(3)
@pytest.mark.parametrize("callers", [1, 40])
def test_least_requests_respects_weights(simulation, callers):
    simulation.register(1, 3, 0)
    sent, _ = simulation.run(lambda port: HEALTHY, callers=callers, strategy="least-requests")
    assert (sent[1], sent[3]) == (pytest.approx(250, abs=25), 0)


@pytest.mark.parametrize(
    "operation",
    [
        lambda found: found.view.instances,
        lambda found: found.view.primary,
        lambda found: found.view.report_failure(Instance(service_id="orders", instance_id="gone", url="http://b")),
    ],
    ids=["instances", "primary", "failure of an unlisted instance"],
)
def test_the_work_of_a_view_does_not_grow_with_a_service_that_stays_the_same(operation):
    def work_with(count):
        found = Simulation()
        found.register(*[1] * count)
        operation(found)
        return bytecodes(lambda: operation(found))

    assert work_with(100) <= work_with(2)
