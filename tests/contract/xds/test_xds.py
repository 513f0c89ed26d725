"""The xDS protocol, message by message. ``tests/cluster/xds/`` has the real clients."""

import asyncio
import contextlib
import random

import grpc
import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from artemis.api.config.addresses import Address
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.programs.cli import tools
from artemis.api.protocols.xds import alternatives, process, publisher, server, service, streams
from artemis.api.protocols.xds.messages import NAMES_MAX, SERVICE_CONFIG_KEY, TOKEN_KEY, TlsSettings
from artemis.api.protocols.xds.resources import CLUSTER, ENDPOINTS, LISTENER
from artemis.api.service.access import guard
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until_async
from tests.support.http import ADMIN, NOW_MS, Api, snake_instance, snake_key
from tests.support.identity import jwk, sign
from tests.support.loopback import LoopbackCluster
from tests.support.xds import AdsStream, certificate_pem, resources_of, weights_of, xds_server

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def quick_ticks(monkeypatch):
    monkeypatch.setattr(process, "TICK_S", 0.02)
    monkeypatch.setattr(publisher, "SWEEP_S", 0.02)


def instance(number, service_id="orders", weight=None, **fields):
    fields = {"ip": f"10.0.0.{number}", "port": 80, "url": "", **fields}
    fields["url"] = fields["url"] or f"grpc://{fields['ip']}"
    metadata = {} if weight is None else {"weight": str(weight)}
    return snake_instance(service_id, f"i{number}", **{"metadata": metadata, **fields})


class Site:
    """A node with its xDS server."""

    def __init__(self, stack):
        self._stack = stack
        self.cluster = LoopbackCluster("n1", "n2")
        self.node = self.cluster["n1"]

    async def start(self, host="127.0.0.1", **settings):
        self.app = Api(self.node, HttpSettings(**settings)).app
        client = httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://node.test", headers=ADMIN)
        self._http = await self._stack.enter_async_context(client)
        self.process, self.port = await self._stack.enter_async_context(xds_server(self.app, host))
        if self.node.ready:
            await self.listening()

    async def listening(self):
        await until_async(lambda: self.process.report.is_listening)

    def stream(self, agent="gRPC Python", token=None, host="127.0.0.1", **options):
        """A stream on a connection of its own."""
        options = [("grpc.use_local_subchannel_pool", 1), *options.items()]
        channel = self._stack.enter_context(grpc.insecure_channel(f"{host}:{self.port}", options))
        stream = AdsStream(channel, agent, None if token is None else [("authorization", f"Bearer {token}")])
        self._stack.callback(stream.close)
        return stream

    async def post(self, path, **body):
        response = await self._http.post(f"/api/{path}", json=body)
        assert response.status_code == 200, response.text
        assert not response.json().get("failed_instances"), response.text
        return response.json()

    async def register(self, *instances):
        await self.post("registry/register", instances=instances)

    async def unregister(self, *instances):
        await self.post("registry/unregister", instance_keys=[snake_key(each) for each in instances])


@pytest.fixture
async def unstarted():
    async with contextlib.AsyncExitStack() as stack:
        yield Site(stack)


@pytest.fixture
async def site(unstarted):
    await unstarted.start()
    return unstarted


async def test_a_service_may_appear_after_its_callers_and_in_another_case(site):
    stream = site.stream()
    assert list(await stream.ask(LISTENER, ["ORDERS"])) == ["ORDERS"]
    assert list(await stream.ask(CLUSTER, ["ORDERS"])) == ["ORDERS"]
    assert weights_of((await stream.ask(ENDPOINTS, ["ORDERS"]))["ORDERS"]) == []
    await site.register(instance(1, "Orders"))
    response = await stream.receive()
    assert response.version_info == str(site.node.registry.revision)
    assert weights_of(resources_of(response)["ORDERS"]) == [{"10.0.0.1:80": 1}]
    await site.unregister(instance(1, "Orders"))
    assert await stream.weights() == []


async def test_only_new_names_and_changed_endpoints_are_sent(site, caplog):
    await site.register(instance(1), instance(2, "stock"))
    stream = site.stream()
    await stream.follow("orders")
    stream.send(ENDPOINTS, ["orders"], version_info="1", response_nonce="1")
    stream.send(ENDPOINTS, ["orders"], response_nonce="1", error_detail={"message": "no\nthanks"})
    await site.register(instance(1, metadata={"color": "red"}))
    await until_async(lambda: site.process.report.rejections == 1)
    assert "'tester' at 127.0.0.1: 'no\\nthanks'" in caplog.text
    assert list(await stream.ask(ENDPOINTS, ["orders", "stock"])) == ["stock"]
    stream.send(ENDPOINTS, ["stock"])
    assert list(await stream.ask(LISTENER, ["a"])) == ["a"]
    await site.register(instance(3))
    assert sorted(await stream.ask(LISTENER, ["a", "b"])) == ["a", "b"]
    await site.register(instance(4, "stock"))
    assert await stream.weights() == [{"10.0.0.2:80": 1, "10.0.0.4:80": 1}]


@pytest.mark.parametrize("agent", ["gRPC Go", "envoy"])
async def test_unusable_instances_are_left_out_and_counted(site, agent):
    await site.register(
        instance(1, weight=9),
        instance(2),
        instance(3, ip="10.0.0.2", weight=2, zone_id="elsewhere"),
        instance(4, ip="orders.example"),
        instance(5, port=0),
        instance(6, weight=0),
        instance(7, ip="fd00:0:0::7", url="grpc://[fd00::7]", zone_id="z" * 200),
        instance(8, status="down"),
    )
    stream = site.stream(agent)
    assert await stream.follow("orders") == [{"10.0.0.1:80": 9, "10.0.0.2:80": 3, "fd00::7:80": 1}]
    assert site.app.state.views.skipped.counts == {("xds", "host-name"): 1, ("xds", "no-port"): 1}


async def test_the_primary_has_a_name_unless_a_service_has_taken_it(site):
    await site.register(instance(1), instance(2, metadata={"tags": "blue,Primary"}))
    stream = site.stream()
    assert await stream.follow("primary.orders") == [{"10.0.0.2:80": 1}]
    await site.register(instance(3, "primary.orders"))
    assert await stream.weights() == [{"10.0.0.3:80": 1}]


async def test_a_name_with_a_port_is_a_service_of_its_own_and_is_reported_if_it_is_empty(site):
    await site.register(instance(1), instance(2, "orders:2"))
    assert await site.stream().follow("orders:50051") == []
    assert await site.stream().follow("orders:2") == [{"10.0.0.2:80": 1}]
    assert await site.stream().follow("stock") == []
    await until_async(lambda: site.process.report.responses == 3)
    (finding,) = site.process.findings()
    assert "'orders:50051', which has no instances; xds:/// targets take no port" in finding.message


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_an_endpoint_stays_in_its_locality_and_has_the_weight_that_envoy_gets(site, seed):
    rng = random.Random(seed)
    stream, envoy = site.stream(), site.stream("envoy")
    await site.register(instance(100), instance(101, group_id="beta"))  # the canary gives both groups a share
    localities = {}
    for number in range(1, 16):
        fields = {"group_id": rng.choice(["", "next", "beta"]), "zone_id": rng.choice("ab")}
        if number % 5 == 0:
            canary = {"group_id": "next", "percent": rng.randint(1, 99)}
            await site.post("rules/set", service_id="orders", rule="canary", canary=canary, by="ann", reason="test")
        await site.register(instance(number, weight=rng.randint(1, 3), **fields))
        assignments = []
        for each in (stream, envoy):
            found = await each.ask(ENDPOINTS, ["orders"])
            while f"10.0.0.{number}:80" not in weights_of(found["orders"])[0]:
                found = resources_of(await each.receive())
            assignments.append(found["orders"])
        assert weights_of(assignments[0]) == weights_of(assignments[1], as_envoy=True)
        for group in assignments[0].endpoints:
            for endpoint in group.lb_endpoints:
                assert (
                    localities.setdefault(endpoint.endpoint.address.socket_address.address, group.locality)
                    == group.locality
                )


@pytest.mark.slow
async def test_other_types_get_one_empty_response_and_a_finding(site):
    stream = site.stream("envoy")
    for number in range(streams.TYPES_MAX - len(streams.SERVED_TYPES)):
        assert await stream.ask(f"type.example/T{number}", ["layer"]) == {}
        stream.send(f"type.example/T{number}", ["layer"], response_nonce="1")
    assert await stream.follow("orders") == []
    await until_async(lambda: any("which is not served" in each.message for each in site.process.findings()))
    stream.send("type.example/Another", [])
    assert (await stream.status())[0] == "RESOURCE_EXHAUSTED"


@pytest.mark.slow
async def test_go_gets_the_endpoints_of_its_listener_and_again_when_it_requests_them(site):
    await site.register(instance(1))
    other, go = site.stream(), site.stream("gRPC Go")
    for stream in (other, go):
        await stream.ask(LISTENER, ["orders"])
        stream.send(LISTENER, ["orders"], response_nonce="1")
    assert await go.weights() == await go.follow("orders") == [{"10.0.0.1:80": 1}]
    assert list(await other.ask(CLUSTER, ["orders"])) == ["orders"]


async def test_a_service_config_applies_only_to_its_own_stream(site):
    config = '{"methodConfig": [{"name": [{"service": "Orders"}], "timeout": "1s"}]}'
    own = await site.stream().ask(LISTENER, ["a"], metadata={SERVICE_CONFIG_KEY: config})
    other = await site.stream().ask(LISTENER, ["a"], metadata={"team": {"name": "shop"}})
    assert [b"/Orders/" in each["a"].SerializeToString() for each in (own, other)] == [True, False]
    for invalid in ("{", "[" * 60_000, '{"retryThrottling":' + "[" * 60_000, config.replace("1s", "-1s"), 7):
        stream = site.stream()
        stream.send(LISTENER, ["a"], metadata={SERVICE_CONFIG_KEY: invalid})
        assert (await stream.status())[0] == "INVALID_ARGUMENT"


async def test_streams_are_listed_under_the_services_that_their_names_stand_for(site):
    for name in ("Orders", "primary.orders", "stock"):
        await site.stream().follow(name)
    assert (await site.process.list_watchers(""))[0] == 3
    count, rows = await site.process.list_watchers("orders")
    assert (count, [row.services for row in rows]) == (2, [["orders"], ["primary.orders"]])
    assert {(row.address, row.client_id, row.behind) for row in rows} == {("127.0.0.1", "tester", 0)}


async def test_a_primary_needs_no_weight(site):
    await site.register(instance(1), instance(2, metadata={"tags": "primary", "weight": "0"}))
    assert await site.stream().follow("primary.orders") == [{"10.0.0.2:80": 1}]


async def test_a_primary_needs_no_share(site):
    await site.register(instance(1, group_id="v2"), instance(2, group_id="v1", metadata={"tags": "primary"}))
    await site.post("rules/promote", service_id="orders", rule="canary", group_id="v2", by="ann", reason="test")
    assert await site.stream().follow("primary.orders") == [{"10.0.0.2:80": 1}]
    assert await site.stream().follow("orders") == [{"10.0.0.1:80": 1}]


async def test_a_weight_of_0_is_the_last_resort(site):
    await site.register(instance(1, weight=0))
    stream = site.stream()
    assert await stream.follow("orders") == [{"10.0.0.1:80": 1}]
    await site.register(instance(2))
    assert await stream.weights() == [{"10.0.0.2:80": 1}]


async def test_an_ipv4_mapped_address_is_sent_as_ipv4(site):
    await site.register(instance(1), instance(2, ip="::FFFF:10.0.0.1", url="grpc://10.0.0.1"))
    assert await site.stream().follow("orders") == [{"10.0.0.1:80": 2}]


@pytest.mark.slow
async def test_one_connection_carries_the_streams_of_many_targets(site):
    await site.register(instance(1))
    with grpc.insecure_channel(f"127.0.0.1:{site.port}") as channel, contextlib.ExitStack() as stack:
        for _ in range(110):
            stream = stack.enter_context(contextlib.closing(AdsStream(channel)))
            assert await stream.follow("orders") == [{"10.0.0.1:80": 1}]


async def test_envoy_learns_all_clusters_and_keeps_one_for_a_while(site, monkeypatch):
    await site.register(instance(1), instance(2, "xdstp://a/b"), instance(3, "*"))
    stream = site.stream("envoy")
    assert list(await stream.ask(CLUSTER, [])) == ["orders"]
    assert site.app.state.views.skipped.counts == {("xds", "service-id"): 2}
    await site.unregister(instance(1))
    await site.register(instance(4, "Stock"))
    assert sorted(resources_of(await stream.receive())) == ["orders", "stock"]
    assert sorted(await stream.ask(CLUSTER, ["*", "stock", "stock@eu"])) == ["orders", "stock", "stock@eu"]
    monkeypatch.setattr(publisher, "LINGER_S", 0)
    assert sorted(resources_of(await stream.receive())) == ["stock", "stock@eu"]


async def test_no_names_mean_no_clusters_after_some_were_named(site):
    await site.register(instance(1))
    stream = site.stream()
    await stream.ask(CLUSTER, ["orders"])
    assert await stream.ask(CLUSTER, []) == {}


async def test_a_snapshot_reaches_open_streams(site):
    await site.register(instance(1))
    stream = site.stream()
    await stream.follow("orders")
    site.node.follows = False
    other = Api(site.cluster["n2"])
    await asyncio.to_thread(other.post, "/api/registry/register", {"instances": [instance(2)]})
    site.node.install_snapshot(site.cluster["n2"])
    assert await stream.weights() == [{"10.0.0.1:80": 1, "10.0.0.2:80": 1}]


# Readiness


async def test_a_node_that_is_not_ready_closes_its_port_and_sends_nothing(unstarted):
    site = unstarted
    site.node.ready = False
    await site.start()
    assert (await site.stream().status())[0] == "UNAVAILABLE"
    site.node.ready = True
    await site.listening()
    await site.register(instance(1))
    stream = site.stream()
    await stream.follow("orders")
    site.node.follows = False
    await asyncio.to_thread(Api(site.cluster["n2"]).post, "/api/registry/register", {"instances": [instance(2)]})
    site.node.ready = False
    site.node.catch_up()
    assert await stream.status() == ("UNAVAILABLE", "this node is not ready")


async def test_a_stalled_node_loses_its_streams(site, monkeypatch):
    stream = site.stream()
    await stream.follow("orders")
    monkeypatch.setattr(server, "TICK_S", 0.01)
    monkeypatch.setattr(process, "TICK_S", 3600)
    assert await stream.status() == ("UNAVAILABLE", "this node does not respond")


@pytest.mark.parametrize("is_current", [True, False])
async def test_only_a_current_node_replaces_a_newer_version(unstarted, is_current):
    """After a restore, clients have higher versions than the cluster."""
    site = unstarted
    site.node.apply_lag_ms = 0 if is_current else 60_000
    await site.start()
    await site.register(instance(1))
    assert await site.stream().follow("orders") == [{"10.0.0.1:80": 1}]
    stream = site.stream()
    stream.send(ENDPOINTS, ["orders"], version_info="1000")
    if is_current:
        assert await stream.weights() == [{"10.0.0.1:80": 1}]
    else:
        message = "this node may be out of date, and the client has a newer state"
        assert await stream.status() == ("UNAVAILABLE", message)


@pytest.mark.parametrize("alternative", ["ready", "unknown", "none"])
async def test_an_outdated_node_closes_its_port_only_if_another_member_is_ready(unstarted, monkeypatch, alternative):
    site, probes, stopped, stop = unstarted, [], [], server._stop

    async def find_alternative(_urls, _tls):
        probes.append(alternative)
        return alternative

    async def stop_and_record(servers):
        await stop(servers)
        stopped.append(servers)

    monkeypatch.setattr(server, "_stop", stop_and_record)
    monkeypatch.setattr(process, "find_alternative", find_alternative)
    monkeypatch.setattr(process, "PROBE_S", 0.02)
    monkeypatch.setattr(server, "MOVE_S", 3600 if alternative == "ready" else 0.3)
    site.node.apply_lag_ms = 60_000
    await site.start()
    stream = site.stream()
    await stream.follow("orders")
    await until_async(lambda: len(probes) > 5)
    monkeypatch.setattr(server, "OUTDATED_TICKS_MAX", 3)
    if alternative == "none":
        await until_async(lambda: len(probes) > 20)
        assert list(await stream.ask(LISTENER, ["a"])) == ["a"]
        return
    assert await stream.status() == ("UNAVAILABLE", "this node may be out of date; try another member")
    monkeypatch.setattr(server, "OUTDATED_TICKS_MAX", 10_000)
    # The kernel resets a connection that lands in the backlog of a listener that is just closing.
    await until_async(lambda: stopped)
    if alternative == "ready":
        assert (await site.stream().status())[0] in ("UNAVAILABLE", "CANCELLED")
    else:
        assert await site.stream().follow("orders") == []


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"HTTP/1.0 200 OK\r\nx-artemis-xds: on\r\n\r\n", "ready"),
        (b"HTTP/1.0 200 OK\r\n\r\n", "ready"),
        (b"HTTP/1.0 200 OK\r\nx-artemis-xds: off\r\n\r\n", "none"),
        (b"HTTP/1.0 503 Service Unavailable\r\n\r\n", "none"),
        (b"HTTP/1.0 403 Forbidden\r\n\r\n", "unknown"),
        (b"", "unknown"),
    ],
)
async def test_a_member_is_ruled_out_only_by_its_response_or_a_refused_connection(monkeypatch, response, expected):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    monkeypatch.setattr(alternatives, "TIMEOUT_S", 30)
    dead, alive = free_ports(2)
    async with await asyncio.start_server(respond, "127.0.0.1", alive):
        urls = [f"http://127.0.0.1:{port}" for port in (dead, alive, dead)]
        assert await alternatives.find_alternative(urls, None) == expected


async def test_two_nodes_do_not_share_a_port(site):
    with pytest.raises(OSError, match="in use"):
        server._require_unused(Address(f"127.0.0.1:{site.port}"))


# Access


async def test_a_token_may_come_in_the_node_metadata(unstarted, monkeypatch):
    site = unstarted
    await site.start(access=AccessSettings(mode="enforce"))
    reader = (await site.post("tokens/create", id="reader", right="read"))["token"]
    assert list(await site.stream().ask(LISTENER, ["a"], metadata={TOKEN_KEY: reader})) == ["a"]
    stream = site.stream()
    stream.send(LISTENER, ["a"], metadata={TOKEN_KEY: f"{reader}x"})
    assert (await stream.status())[0] == "UNAUTHENTICATED"
    await until_async(lambda: list(site.process.findings()))
    (finding,) = site.process.findings()
    assert finding.message.startswith("the xDS client 'tester' at 127.0.0.1 was refused with UNAUTHENTICATED")
    assert reader not in finding.message
    monkeypatch.setattr(service, "PROBLEM_S", 0)
    await until_async(lambda: not list(site.process.findings()))

    # A stream that sends nothing is judged by its headers.
    monkeypatch.setattr(service, "FIRST_REQUEST_S", 0.01)
    late = site.stream(token=reader)
    assert (await site.stream().status())[0] == "UNAUTHENTICATED"
    assert await late.follow("a") == []


@pytest.mark.slow
async def test_a_stream_needs_the_read_permission_for_as_long_as_it_lasts(unstarted):
    site = unstarted
    await site.start(access=AccessSettings(mode="enforce"))
    reader = (await site.post("tokens/create", id="reader", right="read"))["token"]
    locker = (await site.post("tokens/create", id="locker", right="none", locks=["a"]))["token"]
    for token, code in ((None, "UNAUTHENTICATED"), ("wrong", "UNAUTHENTICATED"), (locker, "PERMISSION_DENIED")):
        stream = site.stream(token=token)
        stream.send(LISTENER, ["orders"])
        assert (await stream.status())[0] == code
    stream = site.stream(token=reader)
    assert await stream.follow("orders") == []
    await site.post("tokens/delete", id="reader")
    await site.register(instance(1))
    assert (await stream.status())[0] == "UNAUTHENTICATED"
    await until_async(lambda: site.process.report.refused == {"UNAUTHENTICATED": 3, "PERMISSION_DENIED": 1})


@pytest.mark.parametrize("cause", ["renewed", "not renewed", "token deleted", "token expired"])
async def test_the_end_of_a_jwt_is_reported_only_if_the_client_is_refused(unstarted, monkeypatch, caplog, cause):
    site, day_s = unstarted, 86_400
    monkeypatch.setattr(guard, "SWEEP_MS", 10)
    await site.start(access=AccessSettings(mode="enforce"))
    await site.post("issuers/add", name="k8s", url="urn:k8s", audiences=["artemis"], jwks={"keys": [jwk("k1")]})
    await site.post(
        "tokens/create", id="pods", right="read", days=1, issuer="k8s", claims=[{"name": "sub", "value": "a"}]
    )

    def jwt(seconds):
        return sign({"iss": "urn:k8s", "aud": "artemis", "sub": "a", "exp": NOW_MS // 1000 + seconds})

    def advance(seconds):
        authorizer = site.app.state.deps.layer.authorizer
        monkeypatch.setattr(authorizer, "now_ms", lambda: NOW_MS + seconds * 1000)
        monkeypatch.setattr(authorizer.authenticator, "_now_ms", authorizer.now_ms)

    lifetime_s = 2 * day_s if cause == "token expired" else 600
    stream = site.stream(token=jwt(lifetime_s))
    assert await stream.follow("orders") == []
    if cause == "token deleted":
        await site.post("tokens/delete", id="pods")
    else:
        advance(min(lifetime_s, day_s))
    assert (await stream.status())[0] == ("PERMISSION_DENIED" if cause == "token deleted" else "UNAUTHENTICATED")
    if cause == "renewed":
        assert await site.stream(token=jwt(1_200)).follow("orders") == []
    elif cause == "not renewed":
        stream = site.stream(token=jwt(lifetime_s))
        stream.send(LISTENER, ["orders"])
        assert (await stream.status())[0] == "UNAUTHENTICATED"
    await until_async(lambda: sum(site.process.report.refused.values()) == 1 + (cause == "not renewed"))
    is_reported = any("was refused" in each.message for each in site.process.findings())
    is_logged = any(record.levelname == "WARNING" for record in caplog.records)
    assert is_reported == is_logged == (cause != "renewed")


@pytest.mark.needs(address="::1")
async def test_anonymous_read_follows_a_reload(unstarted):
    site = unstarted
    await site.start("[::1]", access=AccessSettings(mode="enforce", anonymous_read=("::1/128",)))
    stream = site.stream(host="[::1]")
    assert await stream.follow("orders") == []
    site.app.use(HttpSettings(access=AccessSettings(mode="enforce")))
    assert (await stream.status())[0] == "UNAUTHENTICATED"


@pytest.mark.needs(address="::1")
async def test_the_wildcard_of_ipv4_serves_no_client_of_ipv6(unstarted):
    await unstarted.start("0.0.0.0")
    assert await unstarted.stream().follow("orders") == []
    assert (await unstarted.stream(host="[::1]").status())[0] == "UNAVAILABLE"


# Limits


@pytest.mark.slow
async def test_bad_requests_are_refused_with_the_reason(site):
    for type_url, names, code, reason in (
        ("", ["orders"], "INVALID_ARGUMENT", "the type '' must have"),
        (LISTENER, [""], "INVALID_ARGUMENT", "must have 1 to 255 bytes"),
        (CLUSTER, ["é" * 128], "INVALID_ARGUMENT", "must have 1 to 255 bytes"),
        (ENDPOINTS, ["*"], "INVALID_ARGUMENT", "neither be *"),
        (ENDPOINTS, list(map(str, range(NAMES_MAX + 1))), "RESOURCE_EXHAUSTED", "may have 10000 resource names"),
        (ENDPOINTS, ["x" * server.REQUEST_BYTES_MAX], "RESOURCE_EXHAUSTED", "larger than max"),
    ):
        stream = site.stream()
        stream.send(type_url, names)
        status = await stream.status()
        assert (status[0], reason in status[1]) == (code, True), status
    stream = site.stream()
    stream.send_bytes(b"\xff\xff")
    assert await stream.status() == ("INVALID_ARGUMENT", "the message is not a DiscoveryRequest")
    await until_async(lambda: site.process.report.streams == 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "limit", "title"),
    [
        (service, "STREAMS_MAX", "xDS streams"),
        (streams, "SUBSCRIPTIONS_MAX", "xDS subscriptions"),
        (streams, "TOPICS_MAX", "distinct xDS names"),
    ],
)
async def test_a_client_gets_its_share_of_each_limit_and_gives_it_back(unstarted, monkeypatch, module, limit, title):
    site = unstarted
    monkeypatch.setattr(module, limit, 4)
    await site.start()
    first, second = site.stream(), site.stream()
    await first.follow("a")
    await second.follow("b")
    third = site.stream()
    third.send(ENDPOINTS, ["c"])
    message = f"this client has reached its limit: 2 of {title} = 4; see client_percent_max"
    assert await third.status() == ("RESOURCE_EXHAUSTED", message)
    await until_async(lambda: site.process.report.refused)
    first.close()
    await until_async(lambda: site.process.report.streams == 1)
    assert await site.stream().follow("c") == []


async def test_responses_are_split_and_an_oversized_one_is_refused(site, monkeypatch):
    monkeypatch.setattr(streams, "RESPONSE_BYTES_MAX", 1_000)
    names = [f"service-{number}" for number in range(30)]
    await site.register(*(instance(1, name) for name in names), *(instance(number) for number in range(100)))
    stream = site.stream()
    received = list(await stream.ask(ENDPOINTS, names))
    while len(received) < len(names):
        received += resources_of(await stream.receive())
    assert sorted(received) == sorted(names)
    stream.send(ENDPOINTS, ["orders"])
    assert await stream.status() == ("RESOURCE_EXHAUSTED", "the response for 'orders' exceeds 1000 bytes")


@pytest.mark.slow
async def test_a_slow_reader_delays_nobody_and_skips_to_the_newest_state(site):
    await site.register(*(instance(number, port=1 + number, ip="10.1.0.1") for number in range(1_000, 2_000)))
    slow, fast = site.stream(**{"grpc.http2.bdp_probe": 0}), site.stream()
    await slow.follow("orders")
    await fast.follow("orders")
    changes = 10
    for number in range(1, changes + 1):
        await site.register(instance(number))
        assert f"10.0.0.{number}:80" in (await fast.weights())[0]
    responses = 1
    while f"10.0.0.{changes}:80" not in (await slow.weights())[0]:
        responses += 1
    assert responses < changes


async def test_responses_wait_for_room_instead_of_being_dropped(unstarted, monkeypatch):
    monkeypatch.setattr(service, "UNREAD_BYTES_MAX", 100)
    await unstarted.start()
    followers = [unstarted.stream() for _ in range(3)]
    for stream in followers:
        await stream.follow("orders")
    await unstarted.register(instance(1))
    assert [await stream.weights() for stream in followers] == [[{"10.0.0.1:80": 1}]] * 3


@pytest.mark.parametrize(
    ("new_key", "is_supported"),
    [
        (lambda: ec.generate_private_key(ec.SECP384R1()), True),
        (lambda: ec.generate_private_key(ec.SECP521R1()), False),
        (ed25519.Ed25519PrivateKey.generate, False),
    ],
)
def test_a_key_that_grpcio_cannot_use_is_logged(new_key, is_supported, caplog):
    issuer = x509.Name.from_rfc4514_string("CN=authority")
    certificate = certificate_pem("n1", new_key(), issuer, ec.generate_private_key(ec.SECP256R1()))
    process._check_key(TlsSettings(certificate, b"", None, b""))
    assert ("every xDS handshake will fail" not in caplog.text) == is_supported


@pytest.mark.parametrize("address", ["8502", "xds.example", "http://xds.example:8502", " "])
def test_the_bootstrap_command_refuses_what_is_no_target(address, capsys):
    assert tools.main(["xds-bootstrap", "--address", address]) == 2
    assert "must be HOST:PORT" in capsys.readouterr().err
