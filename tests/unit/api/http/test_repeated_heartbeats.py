"""A heartbeat that its client has sent before skips the handler, unnoticed. Time is virtual."""

import asyncio
import re
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from artemis.access.issuers import Issuer, PutIssuer
from artemis.access.tokens import ExtendedToken, PutExtendedToken, PutToken, Token
from artemis.api.common.access.jwks import parse_jwks
from artemis.api.config.settings import AccessSettings
from artemis.api.load.queue import ITEMS_PER_STEP, ITERATION_S, Account, WorkQueue
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.pacing import BEAT_MS, DELAY_S_MAX, GROUP_INTERVAL_MS, LEAD_MS
from artemis.model import key_of
from benchmarks.eureka_load import registration
from tests.support.identity import jwk, sign
from tests.support.open_connections import IDLE_S, LOOKUP, Server, heartbeat, virtual
from tests.support.replica import instance, register, unregister
from tests.support.virtual_time import run


def responses(connection):
    return connection.transport.written.count(b"HTTP/1.1 200")


@virtual
async def test_repeats_share_one_command_and_need_no_handler():
    server, names = Server(), [f"i{number}" for number in range(2 * ITEMS_PER_STEP + 5)]
    server.now_ms -= server.now_ms % BEAT_MS  # the next beat is a whole period away
    connections = await asyncio.gather(*(server.connect(heartbeat(name), name) for name in names))
    await server.begin_period()
    cycles = [connection.cycle for connection in connections]
    for name, connection in zip(names, connections, strict=True):
        connection.data_received(heartbeat(name))
        await asyncio.sleep(DELAY_S_MAX / 2 / len(names))
    assert not any(map(responses, connections))
    await asyncio.sleep(DELAY_S_MAX / 2)
    assert [responses(connection) for connection in connections] == [1] * len(names)
    assert [len(command.lease_ids) for command in server.node.proposed] == [len(names)]
    assert [connection.cycle for connection in connections] == cycles
    await server.close()


@pytest.mark.parametrize("can_wait", [True, False])
@virtual
async def test_a_large_batch_gets_its_responses_in_groups_unless_that_exceeds_their_patience(can_wait):
    server, names = Server(), [f"i{number}" for number in range(3 * ITEMS_PER_STEP)]
    ttl_ms = 20_000 if can_wait else 1_000 * IDLE_S + 1_000
    connections = await asyncio.gather(*(server.connect(heartbeat(name), name, ttl_ms=int(ttl_ms)) for name in names))
    await asyncio.sleep(IDLE_S)
    for name, connection in zip(names, connections, strict=True):
        connection.data_received(heartbeat(name))
    await asyncio.sleep(0.001)
    groups = []
    for _ in range(3):
        groups.append(sum(map(responses, connections)) / ITEMS_PER_STEP)
        await asyncio.sleep(GROUP_INTERVAL_MS / 1000)
    assert groups == ([1, 2, 3] if can_wait else [3, 3, 3])
    await server.close()


@pytest.mark.parametrize("headers", [b"", b"x-artemis-renewals: true\r\n"], ids=["plan", "handler"])
@virtual
async def test_a_response_tells_how_long_after_its_request_to_arrive_for_the_beat(headers):
    server, request = Server(), heartbeat("a", headers=headers)
    connection = await server.connect(request, "a")
    for _ in range(3):
        server.now_ms += 7_001
        response = await server.send(connection, request, IDLE_S)
        offset_ms = int(re.search(rb"\r\nx-artemis-beat: offset=(\d+), period=%d\r\n" % BEAT_MS, response)[1])
        assert (server.now_ms + offset_ms + LEAD_MS) % BEAT_MS == 0
    await server.close()


@virtual
async def test_a_heartbeat_with_a_long_jwt_is_a_repeat_until_that_expires():
    server = Server(access=AccessSettings(mode="enforce"))
    await server.commit(PutIssuer(Issuer("k8s", "urn:k8s", ("a",), "sub", None, parse_jwks({"keys": [jwk("k1")]}))))
    await server.commit(PutExtendedToken(ExtendedToken("app", b"", "register", issuer="k8s", claims=(("sub", "pod"),))))
    text = sign({"iss": "urn:k8s", "aud": "a", "sub": "pod", "exp": server.now_ms // 1000 + 60, "more": "x" * 4_000})
    request = heartbeat("a", headers=f"authorization: Bearer {text}\r\n".encode())
    connection = await server.connect(request, "a")
    cycle = connection.cycle
    assert (await server.send(connection, request, IDLE_S)).startswith(b"HTTP/1.1 200")
    assert connection.cycle is cycle
    server.now_ms += 60_000
    assert (await server.send(connection, request, IDLE_S)).startswith(b"HTTP/1.1 401")
    await server.close()


@virtual
async def test_repeats_that_fail_together_each_get_the_status_that_they_ask_for():
    server = Server()
    requests = [heartbeat("a"), heartbeat("b", headers=b"x-artemis-http-errors: true\r\n"), heartbeat("c")]
    connections = [await server.connect(request, name) for request, name in zip(requests, "abc", strict=True)]
    await server.begin_period()
    cycles = [connection.cycle for connection in connections]
    server.node.cut_off = True
    sent = await asyncio.gather(*map(partial(server.send, idle_s=IDLE_S), connections, requests))
    assert [response[:12] for response in sent] == [b"HTTP/1.1 200", b"HTTP/1.1 503", b"HTTP/1.1 200"]
    assert [connection.cycle for connection in connections] == cycles
    await server.close()


@virtual
async def test_a_heartbeat_that_fell_back_to_its_handler_leaves_the_new_plan_to_the_next_one():
    server, request = Server(), heartbeat("a")
    connection = await server.connect(request, "a")
    await server.commit(register(instance("orders", "a", port=81)))  # a new lease
    handled = []
    for _ in range(3):
        cycle = connection.cycle
        assert b'"success"' in await server.send(connection, request, IDLE_S)
        handled.append(connection.cycle is not cycle)
    assert handled == [True, True, False]
    await server.close()


@virtual
async def test_a_plan_knows_of_a_renewal_that_its_handler_has_made():
    """Otherwise the lease would seem about to expire, and the next heartbeat would not wait for the beat."""
    server, request = Server(), heartbeat("a")
    connection = await server.connect(request, "a")
    plan = connection.plans.find(request)
    with patch.object(type(plan), "start", return_value=False):
        await server.send(connection, request, IDLE_S)
    assert connection.plans.find(request) is plan
    assert asyncio.get_running_loop().time() - plan.answered_at < IDLE_S / 2
    await server.close()


async def transcript(event, headers, fast_path):
    """What a client sees of four heartbeats, and the registry makes of them, with ``event`` after the first."""
    server = Server(fast_path=fast_path, rate_limits={"heartbeat": 3 if event.endswith("rate limit") else 1_000})
    token, instances = Token("app", digest_of(b"secret"), "register"), [instance("orders", name) for name in "ab"]
    await server.commit(PutToken(token))
    enforcing = replace(server.settings, access=AccessSettings(mode="enforce"))
    if event in ("token replaced", "token limited"):
        server.app.use(enforcing)
    request = heartbeat("a", "b", headers=headers, **({"colour": "red"} if event == "unknown field" else {}))
    connection, seen = await server.connect(request, "a", "b"), []
    for number in range(4):
        server.cluster.advance(500)
        response = await server.send(connection, request, idle_s=0.5)
        records = [server.node.registry.find(key_of(each)) for each in instances]
        seen.append((response, [record and record.deadline_ms for record in records]))
        if number:
            continue
        match event:
            case "one unregistered":
                await server.commit(unregister(instances[1]))
            case "registered again" | "registered again, rate limit":
                await server.commit(register(instances[0], ttl_ms=30_000))
            case "cut off":
                server.node.cut_off = True
            case "outcome lost":
                server.node.loses_answers = 1
            case "access enforced":
                server.app.use(enforcing)
            case "token replaced":
                await server.commit(PutToken(replace(token, digest=digest_of(b"other"))))
            case "token limited":
                await server.commit(PutToken(replace(token, services=("billing",))))
    counted = server.metrics.get_sample_value(
        "artemis_http_requests_total", {"operation": "heartbeat", "outcome": "success"}
    )
    await server.close()
    return seen, counted


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "headers", [b"", b"authorization: Bearer secret\r\n", b"x-artemis-renewals: true\r\n", b"origin: http://a\r\n"]
)
@pytest.mark.parametrize(
    "event",
    [
        *("nothing", "one unregistered", "registered again", "cut off", "outcome lost", "unknown field", "rate limit"),
        *("access enforced", "token replaced", "token limited", "registered again, rate limit"),
    ],
)
def test_a_repeat_has_the_response_and_the_effect_of_its_handler(event, headers):
    repeated, handled = (run(transcript(event, headers, fast_path)) for fast_path in (True, False))
    assert all(re.match(rb"HTTP/1.1 \d+", response) for response, _ in handled[0])
    assert repeated == handled


@pytest.mark.parametrize("case", ["other request", "short lease", "not idle", "quiet node"])
@virtual
async def test_a_request_that_cannot_wait_is_answered_at_once(case):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a", ttl_ms=8_000 if case == "short lease" else 20_000)
    await server.begin_period()
    if case == "not idle":
        connection.data_received(heartbeat("a"))
        await asyncio.sleep(DELAY_S_MAX)
    if case == "quiet node":
        await asyncio.sleep(DELAY_S_MAX)
    response = await server.send(connection, LOOKUP if case == "other request" else heartbeat("a"))
    assert (responses(connection), b'"instanceId":"a"' in response or b'"instance_id":"a"' in response) == (
        1,
        case == "other request",
    )
    await server.close()


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("event", ["pipelined request", "half-close", "shutdown", "another client is gone"])
@virtual
async def test_a_waiting_heartbeat_gets_its_response(event, is_registered):
    server = Server()
    gone, connection = await server.connect(heartbeat("b"), "b"), await server.connect(heartbeat("a"), "a")
    if not is_registered:
        await server.commit(unregister(instance("orders", "a")))
    await server.begin_period()
    gone.data_received(heartbeat("b"))
    connection.data_received(heartbeat("a"))
    if event == "pipelined request":
        connection.data_received(LOOKUP)
    elif event == "half-close":
        assert connection.eof_received()
    elif event == "shutdown":
        connection.shutdown()
    else:
        gone.transport.abort()
        gone.connection_lost(None)
        server.connections.remove(gone)
    await asyncio.sleep(0.01)
    assert (responses(connection), connection.transport.is_closing()) == (0, False)
    await asyncio.sleep(DELAY_S_MAX)
    first, *later = connection.transport.written.split(b"HTTP/1.1 200")[1:]
    assert (b"data-not-found" not in first, len(later)) == (is_registered, event == "pipelined request")
    assert connection.transport.is_closing() == (event in ("half-close", "shutdown"))
    await server.close()


@virtual
async def test_back_to_back_heartbeats_share_commits_and_are_charged_for_their_checks():
    server, names = Server(), [f"i{number}" for number in range(10)]
    connections = [await server.connect(heartbeat(name), name) for name in names]
    await asyncio.gather(*(server.send(each, heartbeat(name)) for name, each in zip(names, connections, strict=True)))
    cycles = [connection.cycle for connection in connections]
    server.node.delay_ms = 100
    server.node.proposed.clear()
    with patch.object(WorkQueue, "charge", autospec=True) as charge:
        for name, connection in zip(names, connections, strict=True):
            connection.transport.written = b""
            connection.data_received(heartbeat(name))
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.3)
    assert [responses(connection) for connection in connections] == [1] * len(names)
    assert [connection.cycle for connection in connections] == cycles
    assert len(server.node.proposed) == 2  # the first at once, and those that have waited for its commit
    assert [call.args[1].client for call in charge.call_args_list].count(connection.accounts.client) == 2 * len(names)
    await server.close()


@pytest.mark.parametrize("load", ["throttled", "scarce CPU"])
@pytest.mark.parametrize("idle_s", [0.0, IDLE_S])
@virtual
async def test_under_load_only_paced_heartbeats_skip_the_work_queue(idle_s, load):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a")
    plan = connection.plans.find(heartbeat("a"))
    server.config.resources.queue.cpu_share.is_scarce = load == "scarce CPU"
    with patch.object(Account, "must_wait", load == "throttled"):
        assert await server.is_served_from_plan(connection, heartbeat("a"), idle_s) == bool(idle_s)
    assert connection.plans.find(heartbeat("a")) is plan
    await server.close()


@virtual
async def test_other_requests_between_heartbeats_do_not_hide_that_a_lease_is_about_to_expire():
    server = Server()
    connection = await server.connect(heartbeat("a"), "a", ttl_ms=2 * int(IDLE_S * 1000))
    await server.send(connection, LOOKUP, IDLE_S)
    await server.begin_period()
    cycle = connection.cycle
    assert (await server.send(connection, heartbeat("a"))).startswith(b"HTTP/1.1 200")
    assert connection.cycle is cycle
    await server.close()


@virtual
async def test_a_heartbeat_of_eureka_is_a_repeat_until_its_client_has_to_register_again():
    server = Server()
    body = registration("ORDERS", "a", "10.0.0.1", {})
    head = b"POST /eureka/apps/ORDERS HTTP/1.1\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n"
    operator = await server.connect(head % len(body) + body)
    request = b"PUT /eureka/apps/ORDERS/a HTTP/1.1\r\n\r\n"
    connection = await server.connect(request)
    cycle = connection.cycle
    assert (await server.send(connection, request, IDLE_S)).startswith(b"HTTP/1.1 200")
    assert connection.cycle is cycle
    await server.send(operator, request.replace(b"/a HTTP", b"/a/status?value=UNKNOWN HTTP"))
    assert (await server.send(connection, request, IDLE_S)).startswith(b"HTTP/1.1 404")
    await server.close()


@virtual
async def test_the_timeout_of_a_repeat_counts_from_its_arrival(monkeypatch):
    server, loop, request = (
        Server(),
        asyncio.get_running_loop(),
        heartbeat("a", headers=b"x-artemis-timeout-ms: 900\r\n"),
    )
    connection = await server.connect(request, "a")
    await server.begin_period()
    connection.data_received(request)
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 1)
    await asyncio.sleep(0.01)
    assert b"x-artemis-outcome: not-applied" in connection.transport.written
    assert server.node.proposed == []
    await server.close()


@pytest.mark.parametrize(("stall_s", "code"), [(0.5, b"success"), (2.0, b"service-unavailable")])
@virtual
async def test_a_stall_ages_a_repeat_but_does_not_send_it_to_the_handler(stall_s, code):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a")
    cycle = connection.cycle
    await asyncio.sleep(IDLE_S)
    server.config.age_tracker.rewind(server.config.age_tracker.now() - stall_s)
    assert b'"errorCode":"%b"' % code in await server.send(connection, heartbeat("a"))
    assert connection.cycle is cycle
    assert len(server.app.resources.pressure.delayed.renewals) == (0 if code == b"success" else 1)
    await server.close()


@pytest.mark.parametrize(("operation", "code"), [(b"heartbeat", b"success"), (b"unregister", b"service-unavailable")])
@virtual
async def test_only_a_heartbeat_outlasts_its_timeout_in_the_backlog(operation, code):
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    loop, queue = asyncio.get_running_loop(), server.config.resources.queue
    with patch.object(loop, "call_soon", partial(loop.call_later, 5)):  # the next iteration is that far away
        queue.spend(ITERATION_S)
    Account(queue, "renewal").start_later(lambda: None)  # otherwise the heartbeat would skip the queue
    connection.data_received(heartbeat("a").replace(b"heartbeat", operation))
    await asyncio.sleep(6)
    assert b'"errorCode":"%b"' % code in connection.transport.written
    await server.close()


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_scarce", [False, True])
@pytest.mark.parametrize("backlog_s", [1.4, 1.6])
@pytest.mark.parametrize("names_timeout", [False, True])
@virtual
async def test_repeats_beyond_the_capacity_of_a_starved_process_are_shed(names_timeout, backlog_s, is_scarce):
    server, headers = Server(), b"x-artemis-timeout-ms: 2000\r\n" if names_timeout else b""
    requests = {name: heartbeat(name, headers=headers) for name in "abcd"}
    connections = {name: await server.connect(request, name) for name, request in requests.items()}
    await server.begin_period()
    share, tracker = server.config.resources.queue.cpu_share, server.config.age_tracker
    share.value, share.is_scarce = 0.0012, is_scarce
    for name, request in requests.items():
        with patch.object(tracker, "stalled_s", return_value=backlog_s if name == "a" else 0.0):
            connections[name].data_received(request)
    await asyncio.sleep(3)
    is_shed = is_scarce and names_timeout and backlog_s > 1.5
    assert [responses(connections[name]) for name in "abc"] == [1] * 3
    assert connections["d"].transport.written.startswith(b"HTTP/1.1 503" if is_shed else b"HTTP/1.1 200")
    assert bool(server.config.resources.pressure.turned_away) == is_shed
    assert not server.app.state.repeater.heartbeats.unanswered
    await server.close()


@pytest.mark.parametrize(("is_scarce", "timeout_ms"), [(False, 300), (True, 1_800)])
@virtual
async def test_a_wait_for_scarce_cpu_does_not_shorten_the_timeout_of_a_repeat(is_scarce, timeout_ms):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a")
    await asyncio.sleep(IDLE_S)
    server.config.resources.queue.cpu_share.is_scarce = is_scarce
    server.config.age_tracker.rewind(server.config.age_tracker.now() - 1.5)
    with patch.object(server.node, "propose", wraps=server.node.propose) as propose:
        await server.send(connection, heartbeat("a"))
    assert propose.call_args.kwargs["timeout_ms"] == pytest.approx(timeout_ms, abs=10)
    await server.close()
