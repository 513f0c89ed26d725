"""The client under overload: its timeouts grow, and it honours Retry-After."""

import random

import pytest

from artemis.client.actions import Done, HttpResponse, SendRequest, TransportFailure
from artemis.client.call import Call, ClientSession, Operation
from artemis.client.errors import ClusterUnavailable
from artemis.client.leases import HeartbeatScheduler, Lease
from artemis.client.nodes import NodeSelector
from artemis.client.policy import RetryBudget, RetryPolicy
from artemis.client.responses import make_parser
from artemis.client.wire import BaseResponse
from artemis.model import Instance
from tests.unit.test_client_call import NODES, answer


class Client:
    """Drives calls in virtual time. ``respond(request)`` returns the seconds of an attempt and its result."""

    def __init__(self, respond, nodes=NODES, seed=1):
        self.respond, self.now, self.sent = respond, 0.0, []
        self.rng = random.Random(seed)
        self.shared = {"nodes": NodeSelector(nodes, self.rng), "session": ClientSession(), "retries": RetryBudget()}

    def call(self, path="/x", budget_s=5.0):
        operation = Operation("x", path, b"{}", {}, make_parser(BaseResponse, lambda *_: None), changes=True)
        call = Call(operation, policy=RetryPolicy().within(budget_s), rng=self.rng, **self.shared)
        event = None
        while not isinstance(action := call.step(event, self.now), Done):
            if isinstance(action, SendRequest):
                self.sent.append((self.now, action))
                took_s, event = self.respond(action)
            else:
                took_s, event = action, None
            self.now += took_s


def slow(connect_s, read_s):
    def respond(request):
        if request.timeouts.connect_s < connect_s:
            return request.timeouts.connect_s, TransportFailure("connect timeout", True)
        if request.timeouts.read_s < read_s:
            return connect_s + request.timeouts.read_s, TransportFailure("read timeout", False)
        return connect_s + read_s, answer()

    return respond


def refusing(times, **headers):
    responses = [HttpResponse(status=503, headers=headers, body=b"overloaded")] * times
    return lambda _request: (0.0, responses.pop() if responses else answer())


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("connect_s", "read_s"), [(1.5, 0.3), (0.1, 3.0), (1.2, 2.0)])
def test_a_lease_survives_nodes_that_are_slower_than_the_timeouts(connect_s, read_s, seed):
    client = Client(slow(connect_s, read_s), seed=seed)
    scheduler = HeartbeatScheduler(client.rng)
    scheduler.add(Lease(instance=Instance(service_id="orders", instance_id="o-1"), ttl_ms=20_000), 0.0)
    while client.now < 120:
        client.now += scheduler.delay_s(client.now) + 1e-9
        assert scheduler.expire(client.now) == []
        batch = scheduler.take(client.now)
        try:
            client.call(budget_s=batch.budget_s)
        except ClusterUnavailable as error:
            scheduler.fail(batch, error, client.now)
        else:
            scheduler.complete(batch, (), client.sent[-1][0], client.now)


def test_timeouts_return_to_those_of_the_policy():
    client = Client(slow(1.2, 0.1))
    client.call()
    client.respond = slow(0.0, 0.01)
    for _ in range(5):
        client.call()
    assert client.sent[-1][1].timeouts == RetryPolicy().timeouts(5.0)


@pytest.mark.parametrize(
    "headers",
    [{"retry-after": "2"}, {"retry-after": "Sat, 26 Dec 2026 10:00:02 GMT", "date": "Sat, 26 Dec 2026 10:00:00 GMT"}],
)
def test_retry_after_is_honoured_with_jitter(headers):
    clients = [Client(refusing(1, **headers), NODES[:1], seed) for seed in range(5)]
    for client in clients:
        client.call()
    retried_at = {client.sent[1][0] for client in clients}
    assert len(retried_at) == 5
    assert 2.0 <= min(retried_at) <= max(retried_at) <= 3.0 + 1e-6


def test_another_node_is_tried_meanwhile():
    client = Client(refusing(1, **{"retry-after": "20"}))
    client.call()
    assert client.now < 1.0
    assert client.sent[0][1].node != client.sent[1][1].node


def test_retry_after_outlasts_the_call_but_concerns_one_path():
    client = Client(refusing(1, **{"retry-after": "9" * 400}), NODES[:1])
    for _ in range(2):
        with pytest.raises(ClusterUnavailable, match="Retry-After"):
            client.call("/lookup?service=a")
    assert len(client.sent) == 1
    client.call("/heartbeat")
    client.now += 45
    client.call("/lookup")


@pytest.mark.parametrize("value", ["", "-1", "soon", "1.5", "²", "Sat, 26 Dec 2026 10:00:02 GMT"])
def test_an_invalid_retry_after_means_ordinary_backoff(value):
    client = Client(refusing(1, **{"retry-after": value}), NODES[:1])
    client.call()
    assert client.now <= RetryPolicy().backoff_base_s
