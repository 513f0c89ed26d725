"""The client under overload: its timeouts grow and it honours Retry-After, but not at the cost of a lease."""

from datetime import UTC, datetime

import pytest

from artemis.client.checks import Check
from artemis.client.connection.actions import Done, HttpResponse, SendRequest, TransportFailure
from artemis.client.connection.backpressure import parse_retry_after
from artemis.client.connection.call import Call, CallSpec
from artemis.client.connection.policy import RetryBudget, RetryPolicy
from artemis.client.connection.responses import make_parser
from artemis.client.connection.wire import UNCONDITIONAL, BaseResponse
from artemis.client.errors import ClusterUnavailable
from artemis.model import Instance
from tests.support.client_calls import Builders
from tests.support.client_responses import NODES, answer


class Client:
    """Drives calls in virtual time. ``respond(request)`` returns the seconds of an attempt and its result."""

    def __init__(self, respond, nodes=NODES, seed=1, policy=None):
        self.respond, self.now, self.sent = respond, 0.0, []
        self.core = Builders(nodes, seed=seed, policy=policy)
        self.rng = self.core.factory.rng
        self.shared = {"nodes": self.core.factory.nodes, "session": self.core.factory.session, "retries": RetryBudget()}

    def call(self, path="/x"):
        operation = CallSpec("x", path, b"{}", {}, make_parser(BaseResponse, lambda *_: None), changes=True)
        self.drive(Call(operation, policy=RetryPolicy(), rng=self.rng, token=self.core.factory.token, **self.shared))

    def drive(self, call):
        event = None
        while not isinstance(action := call.step(event, self.now), Done):
            if isinstance(action, SendRequest):
                self.sent.append((self.now, action))
                took_s, event = self.respond(action)
            else:
                took_s, event = action, None
            self.now += took_s

    def own(self, ttl_ms=20_000, **options):
        lease = self.core.registrations.new_lease(
            Instance(service_id="orders", instance_id=f"{ttl_ms}", url="u"), ttl_ms, **options
        )
        self.core.scheduler.add(lease, self.now)
        return lease

    def keep_leases(self, until):
        """Run the heartbeat loop, and fail if it loses a lease."""
        scheduler = self.core.scheduler
        while self.now < until:
            self.now += scheduler.delay_s(self.now) + 1e-9
            assert scheduler.expire(self.now) == []
            batch = scheduler.take(self.now)
            try:
                self.drive(call := self.core.registrations.heartbeat(batch))
            except ClusterUnavailable as error:
                scheduler.fail(batch, error, self.now)
            else:
                assert scheduler.expire(self.now) == []
                scheduler.complete(batch, (), call.applied_not_before, self.now)


def slow(connect_s, read_s):
    def respond(request):
        if request.timeouts.connect_s < connect_s:
            return request.timeouts.connect_s, TransportFailure("connect timeout", True)
        if request.timeouts.read_s < read_s:
            return connect_s + request.timeouts.read_s, TransportFailure("read timeout", False)
        return connect_s + read_s, answer()

    return respond


def hang(request):
    return request.timeouts.total_s, TransportFailure("read timeout", False)


def come_back_in(seconds):
    return 0.001, HttpResponse(status=503, headers={"retry-after": str(seconds)}, body=b"overloaded")


def refusing(times, **headers):
    responses = [HttpResponse(status=503, headers=headers, body=b"overloaded")] * times
    return lambda _request: (0.0, responses.pop() if responses else answer())


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("connect_s", "read_s"), [(1.5, 0.3), (0.1, 3.0), (1.2, 2.0)])
def test_a_lease_survives_nodes_that_are_slower_than_the_timeouts(connect_s, read_s, seed):
    client = Client(slow(connect_s, read_s), seed=seed)
    client.own()
    client.keep_leases(until=120)


@pytest.mark.sample(2)
@pytest.mark.parametrize("nodes", [NODES[:1], NODES])
@pytest.mark.parametrize("ttl_s", [1, 20, 300])
@pytest.mark.parametrize("policy", [RetryPolicy(), RetryPolicy(budget_s=600, backoff_base_s=500, backoff_max_s=500)])
def test_no_retry_after_costs_a_lease(nodes, ttl_s, policy):
    for seed in range(20):
        client = Client(None, nodes, seed, policy)
        client.respond = lambda _, client=client: come_back_in(30) if client.now < 0.85 * ttl_s else (0.001, answer())
        client.own(ttl_s * 1000)
        client.keep_leases(until=2 * ttl_s)
        assert len(client.sent) <= 15 * len(nodes), "it still backs off"


def test_a_heartbeat_honours_a_retry_after_that_its_lease_can_afford():
    client = Client(refusing(1, **{"retry-after": "2"}), NODES[:1])
    client.own()
    client.keep_leases(until=10)
    assert client.sent[1][0] - client.sent[0][0] >= 2


@pytest.mark.sample(11)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("failures", [1, 10])
def test_a_lease_reaches_the_one_node_that_works_whatever_the_client_has_learned(seed, failures):
    client = Client(lambda request: (0.001, answer()) if request.node == NODES[0] else hang(request), seed=seed)
    for _ in range(failures):
        client.core.factory.nodes.failed(NODES[0], 0.0)
    for node in NODES[1:]:
        client.core.factory.nodes.failed(node, -100.0)
    for reached in [True, False] * 4:
        client.core.factory.session.timeouts.failed(RetryPolicy().timeouts(5.0), 5.0, reached=reached)
    client.own(6_000)
    client.keep_leases(until=12)


@pytest.mark.parametrize("ttl_s", [5, 20, 300])
def test_heartbeats_make_no_attempts_that_are_too_short_for_a_busy_node(ttl_s):
    """Each would cost the node a TLS handshake."""
    client = Client(lambda request: (request.timeouts.connect_s, TransportFailure("connect timeout", True)))
    lease = client.own(ttl_s * 1000)
    with pytest.raises(AssertionError, match="lost"):
        client.keep_leases(until=2 * ttl_s)
    assert min(request.timeouts.total_s for _, request in client.sent) >= 0.75 * min(3.5, lease.ttl_s / 6)


@pytest.mark.parametrize("field", ["connect_timeout_s", "read_timeout_s"])
def test_one_long_timeout_of_the_policy_leaves_a_heartbeat_the_other(field):
    client = Client(slow(0.5, 1.0), policy=RetryPolicy(budget_s=300.0, **{field: 120.0}))
    client.own()
    client.keep_leases(until=1)
    assert len(client.sent) == 1
    assert client.core.scheduler.leases[0].failures == 0


def test_one_hung_node_is_no_outage(caplog):
    client = Client(lambda request: hang(request) if len(client.sent) == 1 else (0.001, answer()))
    client.own()
    client.keep_leases(until=20)
    assert caplog.messages == []


def test_the_heartbeat_of_a_long_lease_does_not_hold_up_a_short_one():
    client = Client(lambda request: hang(request) if b'"60000"' in request.body else (0.001, answer()))
    short, long = client.own(2_000), client.own(60_000)
    long.due_at, short.due_at = 0.0, 0.6
    scheduler = client.core.scheduler
    with pytest.raises(ClusterUnavailable):
        client.drive(client.core.registrations.heartbeat(scheduler.take(0.0)))
    assert client.now < short.ttl_s / 2


def test_node_discovery_does_not_hold_up_a_short_lease():
    client = Client(hang, NODES[:1], policy=RetryPolicy(budget_s=1.0))
    lease = client.own(1_000)
    with pytest.raises(ClusterUnavailable):
        client.drive(client.core.factory.members(client.core.scheduler.time_left_s(0.0)))
    assert client.now <= lease.ttl_s / 2


def test_only_a_first_registration_waits_for_the_whole_retry_after():
    client = Client(refusing(1, **{"retry-after": "30"}), NODES[:1])
    lease = client.core.registrations.new_lease(Instance(service_id="orders", instance_id="o-1", url="u"), None)
    items = [(lease.instance, lease.ttl_ms, UNCONDITIONAL)]
    with pytest.raises(ClusterUnavailable, match="Retry-After"):
        client.drive(client.core.registrations.register(items, "registration", 5.0, [lease]))
    lease.state = "lost"
    client.drive(client.core.registrations.register(items, "registration", 5.0, [lease]))
    assert client.now < lease.ttl_s / 5


def test_no_retry_after_fails_a_ttl_check():
    client = Client(refusing(1, **{"retry-after": "30"}), NODES[:1])
    lease = client.own(checks=[Check(type="ttl", ttl_ms=6_000)])
    client.drive(client.core.registrations.report(lease, "passing", "", None))
    assert client.now < 2


def test_waiting_for_a_registration_does_not_use_up_its_lease():
    client = Client(refusing(1, **{"retry-after": "2", "x-artemis-outcome": "not-applied"}), NODES[:1])
    instance = Instance(service_id="orders", instance_id="o-1", url="u")
    client.drive(call := client.core.registrations.register([(instance, 1_000, UNCONDITIONAL)], "registration"))
    assert call.applied_not_before == client.sent[1][0] >= 2


def test_a_node_that_rejected_the_token_is_not_asked_again_during_a_retry_after():
    def respond(request):
        if request.node == NODES[0]:
            return 0.001, HttpResponse(status=401, headers={}, body=b"")
        return come_back_in(1) if client.now < 1 else (0.001, answer())

    client = Client(respond, NODES[:2])
    client.call()
    assert [request.node for _, request in client.sent].count(NODES[0]) == 1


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


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        (" 7 ", 7),
        ("9" * 400, float("inf")),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 37),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 37),
        ("Sun Nov  6 08:49:37 1994", 37),
        ("Sun, 06 Nov 1994 09:49:37 +0100", 37),
        ("Sun, 06 Nov 1994 08:49:60 GMT", 60),
        ("Sun, 06 Nov 1994 08:48:00 GMT", 0),
        ("Sun, 06 Nov 99999 08:49:37 GMT", 0),
        (f"Sun, 06 Nov 1994 {'9' * 400}:49:37 GMT", 0),
        ("+7", 0),
        (" ", 0),
    ],
)
def test_retry_after_is_a_number_of_seconds_or_any_form_of_http_date(value, seconds):
    sent_at = datetime(1994, 11, 6, 8, 49, tzinfo=UTC).timestamp()
    assert parse_retry_after(value, sent_at) == seconds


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
