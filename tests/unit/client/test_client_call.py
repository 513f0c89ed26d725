"""One operation with its retries, as a pure structure: budgets, request ids, and what an error may claim."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.client import traffic
from artemis.client.connection import responses
from artemis.client.connection.actions import AttemptResult, Done, HttpResponse, SendRequest, TransportFailure
from artemis.client.connection.call import Call, CallSpec, ClientSession
from artemis.client.connection.nodes import NodeSelector
from artemis.client.connection.policy import RetryBudget, RetryPolicy
from artemis.client.connection.responses import make_parser
from artemis.client.connection.tokens import AccessToken
from artemis.client.connection.wire import UNCONDITIONAL, BaseResponse
from artemis.client.errors import ClusterUnavailable, Refused
from artemis.client.registration.leases import BatchKind, HeartbeatBatch, Lease
from artemis.errors import ArtemisError, InvalidInput, RequestIdReused
from artemis.model import Instance
from tests.support.client_calls import Builders
from tests.support.client_responses import NODES, SUCCESS, answer


def failed(code: str, message: str = "", **headers: str) -> HttpResponse:
    return answer({"status": "fail", "errorCode": code, "message": message}, http=200, **headers)


def new_call(
    *, changes: bool = True, policy: RetryPolicy | None = None, seed: int = 1, session: ClientSession | None = None
) -> Call[str]:
    rng = random.Random(seed)
    operation = CallSpec(
        what="x",
        path="/x",
        body=b"{}",
        headers={"x-artemis-request-id": "id-1"},
        parse=make_parser(BaseResponse, lambda *_: "value"),
        changes=changes,
    )
    return Call(
        operation,
        policy=policy or RetryPolicy(),
        nodes=NodeSelector(NODES, rng),
        retries=RetryBudget(),
        session=session or ClientSession(),
        rng=rng,
        token=AccessToken(None, None),
    )


def error_of(call: Call[str], event: AttemptResult, now: float) -> ArtemisError:
    with pytest.raises(ArtemisError) as caught:
        call.step(event, now)
    return caught.value


# --- any course of events


@dataclass
class Course:
    """What happened to one attempt: the event, and after which share of its time-out."""

    event: HttpResponse | TransportFailure
    share: float

    @property
    def definite(self) -> bool:
        if isinstance(self.event, TransportFailure):
            return self.event.definite
        return self.event.headers.get("x-artemis-outcome") == "not-applied"


TROUBLES: list[HttpResponse | TransportFailure] = [
    TransportFailure("refused", definite=True),
    TransportFailure("reset", definite=False),
    failed("service-unavailable", outcome="not-applied"),
    failed("service-unavailable", outcome="unknown"),
    failed("rate-limited"),
    answer(http=503),
    HttpResponse(status=200, headers={}, body=b"<html>"),
    HttpResponse(status=200, headers={}, body=b"\xff{"),
    HttpResponse(status=200, headers={}, body=b'{"failedInstances":null}'),
]
courses = st.lists(st.builds(Course, st.sampled_from(TROUBLES), st.floats(0, 1)), min_size=1, max_size=60)
policies = st.builds(
    RetryPolicy,
    budget_s=st.floats(0.05, 20),
    attempts_max=st.integers(1, 12),
    connect_timeout_s=st.floats(0.01, 3),
    read_timeout_s=st.floats(0.01, 10),
    backoff_base_s=st.floats(0.001, 1),
    backoff_max_s=st.floats(0.001, 5),
)


@given(courses, policies, st.booleans(), st.integers(0, 2**32))
def test_no_course_of_failures_breaks_a_budget_or_a_claim(
    course: list[Course], policy: RetryPolicy, changes: bool, seed: int
) -> None:
    call = new_call(changes=changes, policy=policy, seed=seed)
    began = now = 50.0
    sent: list[SendRequest] = []
    happened: list[Course] = []
    event: AttemptResult | None = None
    while True:
        try:
            action = call.step(event, now)
        except ClusterUnavailable as exc:
            error = exc
            break
        if isinstance(action, SendRequest):
            assert now < began + policy.budget_s
            assert now + action.timeouts.total_s <= began + policy.budget_s + 1e-6
            sent.append(action)
            happened.append(course[(len(sent) - 1) % len(course)])
            now += action.timeouts.total_s * happened[-1].share
            event = happened[-1].event
        else:
            assert isinstance(action, float)
            assert 0 <= action <= policy.backoff_max_s
            now += action
            event = None
    assert now <= began + policy.budget_s + 1e-6
    assert len(sent) <= policy.attempts_max
    assert {send.headers["x-artemis-request-id"] for send in sent} == {"id-1"}
    assert len({send.body for send in sent}) == 1
    assert error.definite == (not changes or all(one.definite for one in happened))
    assert [attempt.node for attempt in error.attempts] == [send.node for send in sent]
    assert all(0 < int(send.headers["x-artemis-timeout-ms"]) <= max(1, 1000 * send.timeouts.read_s) for send in sent)


@given(st.integers(0, 2**32))
def test_three_failures_in_a_row_meet_three_nodes(seed: int) -> None:
    call = new_call(seed=seed)
    now, action = 0.0, call.step(None, 0.0)
    nodes: list[str] = []
    while len(nodes) < 3:
        assert isinstance(action, SendRequest)
        nodes.append(action.node)
        wait = call.step(TransportFailure("refused", definite=True), now)
        assert isinstance(wait, float)
        now += wait
        action = call.step(None, now)
    assert set(nodes) == set(NODES)


def test_a_hanging_node_leaves_time_for_another() -> None:
    call = new_call()
    first = call.step(None, 0.0)
    assert isinstance(first, SendRequest)
    assert (first.timeouts.connect_s, first.timeouts.read_s) == (1.0, 2.5)
    wait = call.step(TransportFailure("timed out", definite=False), first.timeouts.total_s)
    assert isinstance(wait, float)
    second = call.step(None, first.timeouts.total_s + wait)
    assert isinstance(second, SendRequest)
    assert second.node != first.node
    assert second.timeouts.total_s > 1.0


def outcome_with(events: tuple[AttemptResult, ...], seed: int, attempts: int = 10) -> tuple[object, list[str]]:
    """The end of a write if each node always does the same, and the nodes that were asked."""
    call, asked = new_call(seed=seed, policy=RetryPolicy(attempts_max=attempts)), list[str]()
    try:
        action = call.step(None, 0.0)
        while not isinstance(action, Done):
            asked += [action.node] if isinstance(action, SendRequest) else []
            action = call.step(events[NODES.index(action.node)] if isinstance(action, SendRequest) else None, 0.0)
    except ArtemisError as exc:
        return (getattr(exc, "code", "unavailable"), exc.definite), asked
    return action.value, asked


@pytest.mark.parametrize(
    ("third", "attempts", "outcome"),
    [
        (answer(), 1, "value"),
        (answer(http=401), 1, ("http-401", True)),
        (TransportFailure("refused", definite=True), 10, ("http-401", True)),
        (TransportFailure("reset", definite=False), 10, ("unavailable", False)),
        (failed("service-unavailable", outcome="not-applied"), 10, ("unavailable", True)),
    ],
)
def test_nodes_that_refuse_a_token_do_not_decide_for_another(
    third: AttemptResult, attempts: int, outcome: object
) -> None:
    for seed in range(20):
        found, asked = outcome_with((answer(http=401), answer(http=401), third), seed, attempts)
        assert found == outcome
        assert max(map(asked.count, NODES[:2])) <= 1


# --- what answers mean


@pytest.mark.parametrize(
    ("event", "error_type", "text"),
    [
        (failed("bad-request", "request.instances is null or empty."), InvalidInput, "request.instances is null"),
        (failed("no-permission", "regionId is not the same"), Refused, "no-permission: regionId"),
        (failed("data-not-found", "Delta is not found."), Refused, "data-not-found"),
        (
            failed("request-id-reused", "x-artemis-request-id: it belongs to another"),
            RequestIdReused,
            "belongs to another",
        ),
        (failed("a-later-code"), Refused, "a-later-code"),
        (HttpResponse(status=404, headers={}, body=b'{"message":"no such path"}'), Refused, "http-404: no such path"),
        (HttpResponse(status=413, headers={}, body=b'{"message":"body: at most 9 bytes"}'), Refused, "http-413"),
        (HttpResponse(status=400, headers={}, body=b'{"message":"body: is empty"}'), InvalidInput, "body: is empty"),
        (HttpResponse(status=400, headers={}, body=b"<html>no</html>"), InvalidInput, "request: <html>no"),
        (
            HttpResponse(status=422, headers={}, body=b'{"message":"port: an integer"}'),
            InvalidInput,
            "port: an integer",
        ),
        (HttpResponse(status=302, headers={"location": "/login"}, body=b""), Refused, "http-302"),
    ],
)
def test_an_answer_about_the_request_ends_the_call(
    event: HttpResponse, error_type: type[ArtemisError], text: str
) -> None:
    call = new_call()
    call.step(None, 0.0)
    error = error_of(call, event, 0.1)
    assert type(error) is error_type
    assert text in error.message
    assert error.definite


@pytest.mark.parametrize(
    "name", ["parse_services", "parse_members", "parse_poll", "parse_effect", "parse_history", "parse_reasons"]
)
def test_every_answer_may_be_a_reason_or_unreadable(name: str) -> None:
    parse = {**vars(responses), **vars(traffic)}[name]
    reason = parse(failed("service-unavailable", "no leader"), "")
    assert reason == responses.Retryable("service-unavailable: no leader")
    fields = dict.fromkeys(("failedInstances", "services", "nodes", "changes", "events", "reasons"), 5)
    body = json.dumps({"responseStatus": SUCCESS, **fields}).encode()
    unreadable = parse(HttpResponse(status=200, headers={}, body=body), "")
    assert isinstance(unreadable, responses.Retryable)


def test_a_refusal_that_says_unknown_is_not_definite() -> None:
    call = new_call()
    call.step(None, 0.0)
    assert not error_of(call, failed("no-permission", outcome="unknown"), 0.1).definite


@pytest.mark.parametrize("event", TROUBLES)
def test_trouble_of_one_node_leads_to_another(event: HttpResponse | TransportFailure) -> None:
    call = new_call()
    first = call.step(None, 0.0)
    wait = call.step(event, 0.1)
    assert isinstance(wait, float)
    second = call.step(None, 0.1 + wait)
    assert isinstance(first, SendRequest)
    assert isinstance(second, SendRequest)
    assert first.node != second.node
    assert call.step(answer(), 0.5) == Done("value")


def test_the_error_repeats_the_reason_of_a_node_and_not_its_whole_status() -> None:
    status = "{ node: lab/zone1/http://n1:8081, status: up, canServiceRegistry: false, canServiceDiscovery: true }"
    message = f"Serivce registry is not in up state. Current status: {status} no leader could be reached in time"
    call = new_call(policy=RetryPolicy(attempts_max=1))
    call.step(None, 0.0)
    error = error_of(call, failed("service-unavailable", message), 1.0)
    assert "(service-unavailable: no leader could be reached in time, 1 attempt in 1.0 s)" in str(error)


def test_an_abandoned_call_ends_without_another_attempt() -> None:
    call = new_call()
    call.step(None, 0.0)
    call.step(TransportFailure("reset", definite=False), 0.1)
    error = call.error("the client is closing", 0.2)
    assert "the client is closing" in error.__notes__[0]
    assert not error.definite


# --- sessions


@pytest.mark.parametrize(
    ("changes", "consistency", "retried", "expected"),
    [
        (False, "linearizable", False, 5),
        (True, "linearizable", False, 5),
        # A repeated write is answered with its first outcome, and a stale read shows the past by its nature.
        (True, "linearizable", True, 9),
        (True, "none", False, 9),
        (False, "stale", False, 9),
        (False, "session", False, 9),
    ],
)
def test_only_a_current_answer_can_prove_that_history_was_lost(
    changes: bool, consistency: str, retried: bool, expected: int
) -> None:
    session, rng = ClientSession(), random.Random(1)
    session.revision = 9
    parse = make_parser(BaseResponse, lambda *_: "value")
    call = Call(
        CallSpec(what="x", path="/x", body=b"", headers={}, parse=parse, changes=changes),
        policy=RetryPolicy(),
        nodes=NodeSelector(NODES, rng),
        retries=RetryBudget(),
        session=session,
        rng=rng,
        token=AccessToken(None, None),
    )
    call.step(None, 0.0)
    if retried:
        call.step(TransportFailure("reset", definite=False), 0.1)
        call.step(None, 0.3)
    call.step(answer(revision="5", consistency=consistency), 0.4)
    assert session.revision == expected


def test_an_answer_that_was_overtaken_proves_nothing() -> None:
    """Two reads at once: the one that began first is answered last and shows less. That is no lost history."""
    core = new_core()
    early = core.services.lookup("s", "linearizable", None)
    early.step(None, 0.0)
    late = core.services.lookup("s", "linearizable", None)
    late.step(None, 0.1)
    late.step(answer(revision="8", consistency="linearizable"), 0.2)
    early.step(answer(revision="7", consistency="linearizable"), 0.3)
    assert core.factory.session.revision == 8


# --- what the core asks


def new_core(new_request_id: Callable[[], str] = lambda: "id") -> Builders:
    return Builders(NODES, seed=3, new_request_id=new_request_id)


def test_the_request_id_is_drawn_once_per_operation_and_not_for_reads() -> None:
    drawn = iter(range(100))
    core = new_core(lambda: f"id-{next(drawn)}")
    lease = Lease(instance=Instance(service_id="s", instance_id="i", url="u"), ttl_ms=1000)
    ids = []
    for call in (
        core.registrations.register([(lease.instance, 1000, UNCONDITIONAL)], "registration"),
        core.services.lookup("s", "stale", None),
        core.registrations.unregister([lease]),
        core.factory.members(),
    ):
        send = call.step(None, 0.0)
        assert isinstance(send, SendRequest)
        ids.append(send.headers.get("x-artemis-request-id"))
    assert ids == ["id-0", None, "id-1", None]


def test_absent_fields_are_not_sent() -> None:
    lease = Lease(instance=Instance(service_id="s", instance_id="i", url="u"), ttl_ms=1000)
    send = new_core().registrations.register([(lease.instance, 1000, UNCONDITIONAL)], "registration").step(None, 0.0)
    assert isinstance(send, SendRequest)
    expected = {"serviceId": "s", "instanceId": "i", "url": "u", "port": 0, "leaseTtlMs": 1000}
    assert json.loads(send.body) == {"instances": [expected]}


def test_a_node_is_not_asked_for_more_time_than_nodes_allow() -> None:
    send = new_call(policy=RetryPolicy(budget_s=300.0, read_timeout_s=120.0)).step(None, 0.0)
    assert isinstance(send, SendRequest)
    assert send.headers["x-artemis-timeout-ms"] == "30000"


def test_a_failure_beside_an_old_revision_is_no_lost_history() -> None:
    """A lagging node refuses an instance by itself, without asking the log: its revision proves nothing."""
    core = new_core()
    core.factory.session.revision = 9
    lease = core.registrations.new_lease(Instance(service_id="s", instance_id="i", url="u"), None)
    call = core.registrations.heartbeat(HeartbeatBatch("renew", (lease,), 1.0))
    call.step(None, 0.0)
    failure = {"instance": {"serviceId": "s", "instanceId": "i"}, "errorCode": "no-permission", "errorMessage": "?"}
    status = {"status": "partial_fail", "errorCode": "partial_fail", "message": ""}
    body = json.dumps({"failedInstances": [failure], "responseStatus": status}).encode()
    headers = {"x-artemis-revision": "5", "x-artemis-consistency": "linearizable"}
    done = call.step(HttpResponse(status=200, headers=headers, body=body), 0.1)
    assert isinstance(done, Done)
    assert [failed.code for failed in done.value.failed] == ["no-permission"]
    assert core.factory.session.revision == 9


def test_a_call_that_began_in_an_outage_and_fails_after_it_begins_no_other(caplog: pytest.LogCaptureFixture) -> None:
    session, silence = ClientSession(), TransportFailure("no answer", definite=False)
    first, late, good, later = (new_call(policy=RetryPolicy(attempts_max=1), session=session) for _ in range(4))
    first.step(None, 0.0)
    error_of(first, silence, 1.0)
    late.step(None, 2.0)
    good.step(None, 2.0)
    good.step(answer(), 3.0)
    error_of(late, silence, 4.0)
    assert len(caplog.messages) == 2
    later.step(None, 4.0)
    error_of(later, silence, 5.0)
    assert len(caplog.messages) == 3


def test_lookups_that_retry_through_an_outage_leave_the_heartbeats_their_retries() -> None:
    core = new_core()
    lease = core.registrations.new_lease(Instance(service_id="s", instance_id="i", url="u"), None)
    refused = TransportFailure("refused", definite=True)

    def retries_once(call: Call[Any]) -> bool:
        call.step(None, 0.0)
        try:
            return isinstance(call.step(refused, 0.0), float)
        except ClusterUnavailable:
            return False

    assert not all(retries_once(core.services.lookup("s", "stale", None)) for _ in range(100))
    assert retries_once(core.registrations.heartbeat(HeartbeatBatch("renew", (lease,), 1.0)))


@pytest.mark.parametrize(("kind", "renewed_at"), [("renew", 100.5), ("register", 100.0)])
def test_a_lease_runs_from_the_attempt_that_may_have_set_it(kind: BatchKind, renewed_at: float) -> None:
    """A retried registration gets the outcome of the first attempt, so its TTL may have started then.

    A retried renewal is executed again, so its TTL starts at the retry.
    """
    core = new_core()
    lease = core.registrations.new_lease(Instance(service_id="s", instance_id="i", url="u"), None)
    registration = core.registrations.register([(lease.instance, 1000, UNCONDITIONAL)], "registration")
    call = registration if kind == "register" else core.registrations.heartbeat(HeartbeatBatch(kind, (lease,), 3.0))
    call.step(None, 100.0)
    call.step(TransportFailure("reset", definite=False), 100.1)
    call.step(None, 100.5)
    done = call.step(answer(), 100.9)
    assert isinstance(done, Done)
    assert call.applied_not_before == renewed_at
