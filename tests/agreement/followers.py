"""Clients that keep a copy up to date with blocking queries, deltas, watches or pushes.

A follower that misses a change disagrees with the rules. One that is woken without a change records that in ``faults``.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import httpx
import orjson
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryResponse

from artemis.api.load.limits import ResourceLimits
from artemis.api.protocols.xds.publisher import Publisher
from artemis.api.protocols.xds.resources import ENDPOINTS
from artemis.api.protocols.xds.streams import Stream, Topics
from artemis.client import AsyncArtemisClient
from artemis.client.runtime.base import Environment
from tests.agreement import expected, views
from tests.agreement.expected import Shares
from tests.agreement.rules import SERVING
from tests.support import xds

WAIT_S = 60
POLL_S = 2
PICKS = 200


class Follower:
    """Follows the services with these names. ``run`` never returns."""

    expect = staticmethod(expected.serving)

    def __init__(self, site, names):
        self.site, self.names = site, names
        self.faults = []
        self.updates = 0
        """The number of messages and responses that said that something has changed."""

    def __str__(self):
        return type(self).__name__

    async def poll(self):
        """Called during long steps, for a client that would otherwise miss changes."""

    def expected(self, region, name):
        return self.expect(region.table(name))


# Consul


async def blocking_query(follower, target):
    """Yield the first response, and each one that differs from the one before."""
    index, body, clock = 0, None, asyncio.get_running_loop().time
    while True:
        began = clock()
        response = await follower.site.send("GET", f"{target}&index={index}&wait={WAIT_S}s")
        assert response.status == 200, response
        former, index = index, int(response.headers[b"x-consul-index"])
        if response.body != body:
            if index <= former:
                follower.faults.append(f"{target} has changed, but its index went from {former} to {index}")
            body = response.body
            follower.updates += 1
            yield response.json()
        # As in Consul, a query may return for a change that the next one undoes at once, or that came before it.
        elif clock() - began < WAIT_S - 1 and (index == former or not follower.site.is_amid_changes()):
            follower.faults.append(f"{target} returned early without a change")
            await asyncio.sleep(1)


class ConsulQueries(Follower):
    """Blocks on each kind of read. The copy of each must equal a new read, which ``views`` compares with the rules."""

    def __init__(self, site, names):
        super().__init__(site, names)
        self._copies = {}

    def _targets(self, name):
        dc = f"dc={self.site.other}" if "@" in name else ""
        queries = [("health/service", query) for query in ("", "passing", "tag=green", "tag=primary")]
        queries += [("catalog/service", ""), ("health/checks", "")]
        lists = ["catalog/services", "catalog/nodes", "health/state/any", "health/state/critical"]
        of_service = [views.consul_target(path, name, query) for path, query in queries]
        return of_service + [f"/v1/{path}?{dc}" for path in lists if name.startswith("orders")]

    async def run(self):
        async def follow(target):
            async for found in blocking_query(self, target):
                self._copies[target] = found
                if "tag=primary" in target and len(found) > 1:
                    self.faults.append(f"{target} shows two primaries")

        await asyncio.gather(*(follow(target) for name in self.names for target in self._targets(name)))

    async def read(self, name):
        return [target for target in self._targets(name) if self._copies[target] != await self.site.get(target)]

    def expected(self, _region, _name):
        return []


class TraefikOnConsul(Follower):
    """Traefik's Consul provider with ``watch``: it reads the services again when one of two lists changes."""

    def __init__(self, site, names):
        super().__init__(site, names)
        self._entries = {}

    async def run(self):
        async def follow(path):
            async for _ in blocking_query(self, f"/v1/{path}?" + (f"dc={self.site.other}" * ("@" in self.names[0]))):
                for name in self.names:
                    self._entries[name] = await self.site.get(views.consul_target("health/service", name))

        await asyncio.gather(follow("catalog/services"), follow("health/state/any"))

    async def read(self, name):
        def weight(service):
            tags = [tag.partition(".loadbalancer.server.weight=")[2] for tag in service["Tags"]]
            return int(next(filter(None, tags), 1))

        return Shares({views.consul_address(each): weight(each) for each in views.usable(self._entries[name])})

    def expected(self, region, name):
        """Traefik ignores ``Weights``, so only a canary's tag gives an instance a weight."""
        rows = region.table(name)
        return expected.shares(rows) if name in region.canaries else Shares(dict.fromkeys(expected.called(rows), 1))


class PrometheusOnConsul(Follower):
    """Prometheus watches the list of services, and each service for as long as that list has it."""

    expect = staticmethod(views.consul_statuses)

    def __init__(self, site, names):
        super().__init__(site, names)
        self._entries = {}

    async def run(self):
        async def follow(name):
            async for entries in blocking_query(self, views.consul_target("health/service", name)):
                self._entries[name] = entries

        tasks, (_, at, region) = {}, self.names[0].partition("@")
        async with asyncio.TaskGroup() as group:
            async for services in blocking_query(self, f"/v1/catalog/services?dc={region}"):
                names = {f"{service.lower()}{at}{region}" for service in services}.intersection(self.names)
                for name in tasks.keys() - names:
                    tasks.pop(name).cancel()
                    self._entries.pop(name, None)
                tasks |= {name: group.create_task(follow(name)) for name in names - tasks.keys()}

    async def read(self, name):
        return views.decode_statuses(self._entries.get(name, ()))


# Eureka


class EurekaDelta(Follower):
    """Fetches all applications once. After that, every delta must make its copy match the hash."""

    expect = staticmethod(expected.called)
    query = ""

    def __init__(self, site, names):
        super().__init__(site, names)
        self._copy = {}

    async def run(self):
        self._apply(await self.site.get(f"/eureka/apps?{self.query}"))
        await asyncio.Future()

    def _apply(self, found):
        for app in found["applications"]["application"]:
            for each in app["instance"]:
                key = app["name"].lower(), each["instanceId"]
                if each["actionType"] == "DELETED":
                    self._copy.pop(key, None)
                else:
                    self._copy[key] = each

    async def poll(self):
        delta = await self.site.get(f"/eureka/apps/delta?{self.query}")
        self._apply(delta)
        if (hashed := delta["applications"]["apps__hashcode"]) != views.eureka_hash(self._copy.values()):
            statuses = {key: each["status"] for key, each in self._copy.items()}
            self.faults.append(f"the hash is {hashed}, but the copy has {statuses}")

    async def read(self, name):
        if name == self.names[0]:
            await self.poll()
        return views.eureka_up(each for (app, _), each in self._copy.items() if app == name)


class EurekaDeltaWithRegions(EurekaDelta):
    @property
    def query(self):
        return f"regions={self.site.other}"

    def expected(self, region, name):
        return views.eureka_with_regions(region, name)


# The API of the Java and Rust servers, and watches


class ChangeFollower(Follower):
    """Applies changes in the Java dialect, and looks a service up again after a reload."""

    lookup_query = "rule=none"
    is_exact = True
    """Whether every change must alter the copy. A change that arrives after a lookup that included it does not."""

    def __init__(self, site, names):
        super().__init__(site, names)
        self._copy = {name: {} for name in names}
        self._repeats = Counter()

    async def reload(self, name):
        instances = await views.java_instances(self.site, name, self.lookup_query)
        self._copy[name] = {each["instanceId"]: _essentials(each) for each in instances}

    async def apply(self, change):
        instance, kind = change["instance"], change["changeType"]
        name = instance["serviceId"].lower()
        self.updates += 1
        if kind == "reload":
            await self.reload(name)
            return
        copy = self._copy[name]
        before = copy.pop(instance["instanceId"], None)
        if kind != "delete":
            copy[instance["instanceId"]] = _essentials(instance)
        if self.is_exact and before == copy.get(instance["instanceId"]):
            self._repeats[instance["instanceId"]] += 1
            if self._repeats[instance["instanceId"]] > self.site.catalog_reports[instance["instanceId"]]:
                self.faults.append(f"a change that changes nothing: {change}")
        if self.is_exact and sum("primary" in each["metadata"]["tags"].split(",") for each in copy.values()) > 1:
            self.faults.append(f"two primaries after {change}")

    async def read(self, name):
        return views.addresses_up(self._copy[name].values())


def _essentials(instance):
    return {key: instance.get(key) for key in ("serviceId", "ip", "port", "status", "groupId", "zoneId", "metadata")}


class WatchPoll(ChangeFollower):
    async def run(self):
        since, clock = 0, asyncio.get_running_loop().time
        while True:
            began = clock()
            query = f"services={','.join(self.names)}&since={since}&wait={WAIT_S * 1000}"
            found = await self.site.get(f"/artemis/api/watch?{query}")
            if not found["changes"] and clock() - began < WAIT_S - 1:
                self.faults.append("a watch returned early without a change")
                await asyncio.sleep(1)
            for change in found["changes"]:
                await self.apply(change)
            since = found["revision"]


class WatchStream(ChangeFollower):
    async def run(self):
        async with self.site.stream(f"/artemis/api/watch?since=0&services={','.join(self.names)}") as lines:
            async for line in lines:
                for change in orjson.loads(line)["changes"]:
                    await self.apply(change)


class WatchSocket(ChangeFollower):
    async def run(self):
        async with self.site.open(f"/artemis/api/watch?since=0&{views.origin(self.names[0])}") as socket:
            async for message in socket:
                for change in orjson.loads(message).get("changes", ()):
                    await self.apply(change)


class RustPush(ChangeFollower):
    is_exact = False

    async def run(self):
        async with self.site.open("/ws") as socket:
            for name in self.names:
                await socket.send(orjson.dumps({"type": "subscribe", "service_id": name}).decode())
            async for message in socket:
                for change in orjson.loads(message).get("changes", ()):
                    await self.apply(change)


class JavaFollower(ChangeFollower):
    expect = staticmethod(expected.called)
    lookup_query = ""
    is_exact = False


class JavaDelta(JavaFollower):
    async def run(self):
        version, query = 0, views.origin(self.names[0])
        while True:
            response = await self.site.send(
                "POST", f"/artemis/api/discovery/services-delta.json?{query}", {"version": version}
            )
            if (delta := response.json()["delta"]) is not None:
                version = response.json()["version"]
                for change in [each for changes in delta.values() for each in changes]:
                    await self.apply(change)
            elif version:
                self.faults.append(f"no delta after {version}")
            else:  # the revision of an empty registry has no delta
                version = (await self.site.get(f"/artemis/api/discovery/services.json?{query}"))["version"]
                for name in self.names if version else ():
                    await self.reload(name)
            await asyncio.sleep(POLL_S)


class JavaPush(JavaFollower):
    async def run(self):
        async with self.site.open("/artemis/websocket/discovery/instance-change") as socket:
            for name in self.names:
                await socket.send(orjson.dumps({"serviceId": name}).decode())
            async for message in socket:
                await self.apply(orjson.loads(message))


class JavaPushOfAll(JavaFollower):
    async def run(self):
        async with self.site.open("/artemis/websocket/discovery/all-instance-change") as socket:
            async for message in socket:
                await self.apply(orjson.loads(message))


class PythonClient(Follower):
    """The real client. Its shares are counted from its choices, which rotate evenly."""

    expect = staticmethod(expected.shares)

    async def run(self):
        transport, runtime = (
            httpx.ASGITransport(self.site.region.app),
            Environment(clock=asyncio.get_running_loop().time),
        )
        nodes = [f"http://n{number}.test" for number in range(3)]
        async with AsyncArtemisClient(nodes, transport=transport, runtime=runtime) as client:
            self._views = {name: await client.follow(name) for name in self.names}
            await asyncio.Future()

    async def read(self, name):
        view = self._views[name]
        picked = [view.pick() for _ in range(PICKS if view.instances else 0)]
        return Shares(Counter(f"{each.ip}:{each.port}" for each in picked), tolerance=0.03)


# xDS


class XdsGrpc(Follower):
    """A stream of the xDS process, which is joined to the node's publisher without sockets."""

    agent = "gRPC Python"

    def __init__(self, site, names):
        super().__init__(site, [*names, *(f"primary.{name}" for name in names)])
        self._copies = {}

    async def run(self):
        async def send_update(update):
            topics.apply(update)

        def send_to_node(message):
            publisher.watch(message.name)

        state = self.site.region.app.state
        publisher = Publisher(state.deps.layer, state.views, None, send_update)
        topics = Topics(ResourceLimits(), send_to_node)
        stream = Stream(topics, None)
        stream.on_request(xds.request(ENDPOINTS, self.names, self.agent))
        await asyncio.gather(self._receive(stream), *publisher.jobs())

    async def _receive(self, stream):
        while True:
            await stream.wakeup.wait()
            stream.wakeup.clear()
            while response := stream.next_response():
                stream.mark_sent(response)
                self.updates += 1
                for name, assignment in xds.resources_of(DiscoveryResponse.FromString(response.encoded)).items():
                    self._copies[name] = xds.weights_of(assignment, as_envoy=self.agent == "envoy")
                    if name.startswith("primary.") and sum(map(len, self._copies[name])) > 1:
                        self.faults.append(f"{name} shows two primaries")

    async def read(self, name):
        return [Shares(tier) for tier in self._copies[name]]

    def expected(self, region, name):
        if not name.startswith("primary."):
            return views.envoy_priorities(region, name)
        rows = [row for row in region.table(name.removeprefix("primary.")) if not row.instance.has_host_name]
        return [Shares({row.address: 1}) for row in rows if row.is_primary and row.state in SERVING]


class XdsEnvoy(XdsGrpc):
    agent = "envoy"


def followers_of(site, services):
    imported = [f"{service}@{site.other}" for service in services]
    either = (ConsulQueries, TraefikOnConsul, PrometheusOnConsul, WatchSocket, JavaDelta)
    return [
        *(follower(site, names) for follower in either for names in (services, imported)),
        *(
            follower(site, [*services, *imported])
            for follower in (WatchPoll, WatchStream, RustPush, JavaPush, PythonClient, XdsGrpc, XdsEnvoy)
        ),
        *(follower(site, services) for follower in (EurekaDelta, EurekaDeltaWithRegions, JavaPushOfAll)),
    ]
