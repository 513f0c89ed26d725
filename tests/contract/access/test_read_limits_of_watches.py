"""Sockets, streams, polls and clients with a read limit, also while it changes. They use a real server."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import grpc
import httpx
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from artemis.access.tokens import PutToken, Token
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http.routing import SocketRoute, walk
from artemis.api.programs.cli import tools
from artemis.api.protocols.xds.resources import CLUSTER, ENDPOINTS
from artemis.api.service.access.authenticator import digest_of
from artemis.client import AsyncArtemisClient, NoInstance, Refused
from artemis.client.discovery import service_cache
from artemis.cluster.members import Announce
from artemis.model import Member
from jepsen_lite.waiting import until_async
from tests.support.access import bearer
from tests.support.http import Api, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance
from tests.support.sockets import ALL_CHANGES, CHANGES, HEARTBEAT, Talk, brief, played, serving
from tests.support.xds import AdsStream, resources_of, weights_of, xds_server

SETTINGS = HttpSettings(consul=True, region_id="lab", access=AccessSettings(mode="enforce"))
SERVICES = ("payroll", "stock", "shop")
"""The token may not read the first, may read the second, and owns the third."""


class Team:
    async def start(self, stack):
        self.stack = stack
        self.node = LoopbackCluster("n1")["n1"]
        await self.node.propose(PutToken(Token("admin", digest_of(b"admin"), "admin")), timeout_ms=1_000)
        self.site = await stack.enter_async_context(serving(self.node, SETTINGS))
        self.feed = self.site.app.state.deps.layer.feed
        self.url = f"http://127.0.0.1:{self.site.port}"
        member = Member(node_id="n1", url=self.url, region_id="lab", zone_id="zone1")
        await self.node.propose(Announce(member), timeout_ms=1_000)
        client = httpx.AsyncClient(base_url=self.url, timeout=None, verify=False, trust_env=False)
        self.http = await stack.enter_async_context(client)
        limits = {"exact_services": ["shop"], "read_services": ["stock"]}
        self.secret = (await self.admin("tokens/create", id="team", right="operate", **limits))["token"]
        self.http.headers.update(bearer(self.secret))
        await self.register(1)

    async def admin(self, path, **body):
        response = await self.http.post(f"/api/{path}", json=body, headers=bearer("admin"))
        return response.raise_for_status().json()

    async def register(self, number, services=SERVICES):
        for service in services:
            place = {"ip": "127.0.0.1", "port": number, "url": f"http://127.0.0.1:{number}"}
            await self.admin("registry/register.json", instances=[camel_instance(service, f"i{number}", **place)])

    async def permit(self, *prefixes):
        await self.admin("tokens/update", id="team", read_services=prefixes, force=True)

    async def socket(self, path):
        opening = connect(self.url.replace("http", "ws") + path, additional_headers=bearer(self.secret), proxy=None)
        return Talk(await self.stack.enter_async_context(opening))

    async def watchers(self):
        response = await self.http.get("/api/status/listeners?members=all", headers=bearer("admin"))
        return [(row["token"], row["node_id"]) for row in response.json()["listeners"]]


@asynccontextmanager
async def limited_team():
    async with AsyncExitStack() as stack:
        team = Team()
        await team.start(stack)
        yield team


def test_every_call_that_lasts_is_covered():
    routes = [route for _, route in walk(Api(LoopbackCluster("n1")["n1"], SETTINGS).app.routes)]
    lasting = [each.operation for each in routes if isinstance(each, SocketRoute) or each.operation.waits]
    tested_here = {"watch", "java-changes", "java-heartbeat", "rust", "consul"}
    same_as_without_a_wait = {"acquire-lock", "watch-session"}
    assert {each.name for each in lasting if each.read_limit == "applied"} == tested_here | same_as_without_a_wait


@pytest.mark.slow
@played
async def test_a_watch_ends_only_if_it_loses_one_of_its_services():
    async with limited_team() as team:
        for query in ("", "&services=payroll", "&services=shop,unknown", "&services=shopping"):
            assert (await team.http.get(f"/api/watch?since=now{query}")).status_code == 403
            assert (await (await team.socket(f"/api/watch?since=now{query}")).hear())["type"] == "error"
        sockets, streams, polls = {}, {}, {}
        for name in ("shop", "stock"):
            path = f"/api/watch?since=now&services={name}"
            sockets[name] = await team.socket(path)
            await sockets[name].hear()
            streaming = team.http.stream("GET", path, headers={"x-artemis-stream": "60000"})
            streams[name] = (await team.stack.enter_async_context(streaming)).aiter_lines()
            await anext(streams[name])
            index = (await team.http.get(f"/v1/health/service/{name}")).headers["x-consul-index"]
            polls[name] = asyncio.gather(team.http.get(path), team.http.get(f"/v1/health/service/{name}?index={index}"))
        await until_async(lambda: team.feed.subscriptions == 8)
        assert await team.watchers() == [("team", "n1")] * 8

        await team.permit("other")
        await team.register(2)
        assert "i2" in str(await sockets["shop"].hear())
        assert "i2" in await anext(streams["shop"])
        assert all("i2" in each.text for each in await polls["shop"])
        with pytest.raises(ConnectionClosed, match=r"1008.*stock"):
            await sockets["stock"].hear()
        with pytest.raises(httpx.TransportError):
            await anext(streams["stock"])
        denials = [(each.status_code, each.headers["x-artemis-denied-service"]) for each in await polls["stock"]]
        assert denials == [(403, "stock")] * 2


@pytest.mark.slow
@played
async def test_a_blocking_list_has_the_limit_of_its_end_and_is_not_woken_by_other_services():
    async with limited_team() as team:
        path = "/v1/catalog/services"
        path += f"?index={(await team.http.get(path)).headers['x-consul-index']}"
        unlimited = asyncio.ensure_future(team.http.get(path, headers=bearer("admin")))
        await until_async(lambda: team.feed.subscriptions == 1)
        limited = asyncio.ensure_future(team.http.get(path))
        await until_async(lambda: team.feed.subscriptions == 2)
        await team.register(1, ["payroll-new"])
        assert "payroll-new" in (await unlimited).json()
        await until_async(lambda: team.feed.subscriptions == 1)
        await team.permit("cart")
        await team.register(1, ["cart"])
        assert set((await limited).json()) == {"shop", "cart"}


@pytest.mark.parametrize(("prefixes", "status"), [(["other"], 503), (["stock", "other"], 200)])
@played
async def test_a_read_is_not_sent_if_the_limit_has_narrowed_meanwhile(prefixes, status):
    async with limited_team() as team:
        barrier = team.node.barrier

        async def catch_up_with_an_update(**timeouts):
            team.node.barrier = barrier
            await team.permit(*prefixes)

        team.node.barrier = catch_up_with_an_update
        response = await team.http.get("/api/discovery/services?consistency=linearizable")
        assert (response.status_code, "stock" in response.text) == (status, status == 200)


@pytest.mark.slow
@played
async def test_java_clients_keep_their_other_services():
    async with limited_team() as team:
        with pytest.raises(InvalidStatus, match="403"):
            await team.socket(ALL_CHANGES)
        heartbeats = await team.socket(HEARTBEAT)
        known, unknown = [str(await heartbeats.ask({"instances": [camel_instance(n)]})) for n in ("payroll", "unknown")]
        assert known.replace("payroll", "unknown") == unknown

        body = {"regionId": "lab", "zoneId": "zone1", "discoveryConfigs": [{"serviceId": each} for each in SERVICES]}
        response = await team.http.post("/artemis/api/discovery/lookup.json", json=body)
        assert [bool(each["instances"]) for each in response.json()["services"]] == [False, True, True]
        assert "payroll" in response.headers["warning"]

        socket = await team.socket(CHANGES)
        await socket.say({"serviceId": "payroll"})
        for name in ("stock", "shop"):
            assert brief(await socket.subscribe(name))[:2] == ("reload", name)
        await team.register(2)
        assert [brief(await socket.hear())[1] for _ in range(2)] == ["stock", "shop"]
        assert await team.watchers() == [("team", "n1")]
        await team.permit("payroll")
        assert brief(await socket.hear())[:2] == ("reload", "payroll")
        await team.register(3)
        assert [brief(await socket.hear())[1] for _ in range(2)] == ["payroll", "shop"]
        assert "success" in str(await heartbeats.ask({"instances": [camel_instance("shop")]}))


@played
async def test_rust_clients_keep_their_other_services():
    async with limited_team() as team:
        socket = await team.socket("/ws")
        replies = [await socket.ask({"type": "subscribe", "service_id": name}) for name in SERVICES]
        assert [each["type"] for each in replies] == ["error", "subscribed", "subscribed"]
        assert await team.watchers() == [("team", "n1")]
        await team.permit("other")
        assert "stock" in (await socket.hear())["message"]
        await team.register(2)
        assert (await socket.hear())["service_id"] == "shop"


@pytest.mark.slow
@played
async def test_an_xds_stream_gets_only_permitted_clusters_and_endpoints():
    async def sizes(stream, count):
        """The number of endpoints of the next ``count`` assignments."""
        found = {}
        while len(found) < count:
            found |= resources_of(await stream.receive())
        return {name: sum(map(len, weights_of(each, as_envoy=True))) for name, each in found.items()}

    async with limited_team() as team, xds_server(team.site.app) as (process, port), AsyncExitStack() as stack:
        await team.register(1, ["primary.shop"])  # a service of another team, not the primary of ours
        await until_async(lambda: process.report.is_listening)
        channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}"))
        secrets = ("admin", team.secret, team.secret)
        unlimited, clusters, endpoints = [AdsStream(channel, "envoy", list(bearer(each).items())) for each in secrets]
        for stream in (unlimited, clusters, endpoints):
            stack.callback(stream.close)
        assert "payroll" in await unlimited.ask(CLUSTER, [])
        assert await unlimited.follow("payroll")
        assert set(await clusters.ask(CLUSTER, [])) == {"shop", "stock"}
        endpoints.send(ENDPOINTS, [*SERVICES, "unknown", "primary.shop"])
        assert await sizes(endpoints, 5) == {"payroll": 0, "stock": 1, "shop": 1, "unknown": 0, "primary.shop": 0}
        assert [row.token for row in (await process.list_watchers("shop"))[1]] == ["team"]

        await team.register(2, ["payroll-new", "payroll", "shop"])
        assert await sizes(endpoints, 1) == {"shop": 2}
        await team.permit("payroll")
        assert set(resources_of(await clusters.receive())) == {"shop", "payroll", "payroll-new"}
        assert await sizes(endpoints, 2) == {"payroll": 2, "stock": 0}
        await team.register(3, ["stock", "shop"])
        assert await sizes(endpoints, 1) == {"shop": 3}


@pytest.mark.slow
@played
async def test_the_python_client_keeps_following_its_other_services(monkeypatch):
    monkeypatch.setattr(service_cache, "DENIED_RETRY_S", 0.3)
    async with limited_team() as team, AsyncArtemisClient([team.url], token=team.secret, region_id="lab") as client:
        await client.register(instance("shop", "i1"))
        assert (await client.lookup("stock")).instances
        assert {each.service_id for each in await client.services()} == {"shop", "stock"}
        with pytest.raises(Refused, match=r"may not read.*payroll"):
            await client.lookup("payroll")
        with pytest.raises(Refused, match=r"may not read.*payroll"):
            await anext(client.watch("payroll"))

        payroll, stock, shop = [await client.follow(name) for name in SERVICES]
        with pytest.raises(NoInstance, match=r"may not read.*payroll"):
            payroll.pick()
        await team.register(2)
        await until_async(lambda: len(shop.instances) == len(stock.instances) == 2)
        assert (payroll.stale, stock.stale, shop.stale) == (True, False, False)

        await team.permit("payroll")
        await team.register(3)
        await until_async(lambda: len(shop.instances) == len(payroll.instances) == 3)
        assert (payroll.stale, stock.stale, shop.stale) == (False, True, False)
        assert len(stock.instances) == 2


@played
async def test_the_commands_work_for_the_own_services(capsys, monkeypatch):
    async with limited_team() as team:
        monkeypatch.setenv("ARTEMIS_TOKEN", team.secret)

        async def run(command):
            code = await asyncio.to_thread(tools.main, [*command.split(), "--server", team.url])
            return code, "".join(capsys.readouterr())

        await team.register(2)
        for command in (
            *("services", "instances shop", "describe shop", "describe shop i1", "history", "history shop", "why shop"),
            *(
                "machines",
                "find 127.0.0.1",
                "pull-out shop i1 --reason test",
                "traffic",
                "bring-back shop i1 --reason test",
            ),
            "wait shop",
            "status",
        ):
            code, output = await run(command)
            assert (code, "payroll" in output) == (0, False), f"{command}: {output}"
        for command in ("instances payroll", "history payroll", "why payroll", "describe payroll", "wait payroll"):
            code, output = await run(command)
            assert code != 0
            assert "may not read" in output, command
