"""An xDS server for an in-process application, and a client that speaks the protocol itself."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import socket
from collections import defaultdict
from datetime import UTC, datetime, timedelta

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from artemis.api.protocols.xds.messages import Port
from artemis.api.protocols.xds.process import XdsProcess
from artemis.api.protocols.xds.resources import CLUSTER, ENDPOINTS, LISTENER
from artemis.api.protocols.xds.server import serve
from jepsen_lite.cluster import free_ports

METHOD = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
TYPES = {LISTENER: Listener, CLUSTER: Cluster, ENDPOINTS: ClusterLoadAssignment}
WAIT_S = 30


def request(type_url, names, agent="gRPC Python", metadata=None, **fields):
    node = {"id": "tester", "user_agent_name": agent, "metadata": metadata}
    return DiscoveryRequest(node=node, type_url=type_url, resource_names=names, **fields)


def resources_of(response):
    """The decoded resources of a response, by name."""
    found = [TYPES[each.type_url].FromString(each.value) for each in response.resources]
    named = {getattr(each, "name", None) or each.cluster_name: each for each in found}
    assert len(named) == len(found), "a response repeats a resource"
    return named


def weights_of(assignment, *, as_envoy=False):
    """Return the effective weight of each address, per priority. Asserts the validity rules that gRPC enforces.

    Envoy and gRPC both pick a locality by weight. Within it, Envoy uses the endpoint weights, and gRPC round-robin.
    """
    tiers, addresses, localities = defaultdict(dict), [], []
    for group in assignment.endpoints:
        assert group.HasField("locality")
        localities.append((group.priority, group.locality.SerializeToString()))
        weights = [each.load_balancing_weight.value for each in group.lb_endpoints]
        assert min(weights) > 0
        for each, weight in zip(group.lb_endpoints, weights, strict=True):
            at = each.endpoint.address.socket_address
            addresses.append(f"{at.address}:{at.port_value}")
            part = weight / sum(weights) if as_envoy else 1 / len(weights)
            tiers[group.priority][addresses[-1]] = round(group.load_balancing_weight.value * part, 6)
    assert len(set(addresses)) == len(addresses)
    assert len(set(localities)) == len(localities)
    assert sorted(tiers) == list(range(len(tiers)))
    return [tiers[priority] for priority in sorted(tiers)]


class AdsStream:
    """One stream. It uses the blocking API, because ``grpc.aio`` hides the server's status if a write fails."""

    def __init__(self, channel, agent="gRPC Python", metadata=None):
        self._requests = queue.SimpleQueue()
        self.call = channel.stream_stream(METHOD)(iter(self._requests.get, None), metadata=metadata)
        self._agent = agent

    def close(self):
        self.call.cancel()
        self._requests.put(None)

    def send(self, type_url, names, **fields):
        self.send_bytes(request(type_url, names, self._agent, **fields).SerializeToString())

    def send_bytes(self, encoded):
        self._requests.put(encoded)

    async def receive(self):
        return DiscoveryResponse.FromString(await asyncio.wait_for(asyncio.to_thread(next, self.call, None), WAIT_S))

    async def ask(self, type_url, names, **fields):
        """Send a request, and return the resources of the next response, which must have the same type."""
        self.send(type_url, names, **fields)
        response = await self.receive()
        assert response.type_url == type_url
        return resources_of(response)

    async def weights(self):
        """The next response, which must have the endpoints of one name, as ``weights_of`` returns them."""
        (assignment,) = resources_of(await self.receive()).values()
        return weights_of(assignment, as_envoy=self._agent == "envoy")

    async def follow(self, name):
        """Subscribe to the endpoints of one name, and return them."""
        self.send(ENDPOINTS, [name])
        return await self.weights()

    async def status(self):
        """The code and message with which the server closes the stream. No response may come before."""
        try:
            response = await self.receive()
        except grpc.RpcError as error:
            return error.code().name, error.details()
        raise AssertionError(f"the stream is open, and has received {response!r}")


def first_weights(address, name):
    """The endpoints of a name as a new stream gets them, in the form of ``weights_of``."""
    with grpc.insecure_channel(address) as channel:
        requests = iter([request(ENDPOINTS, [name]).SerializeToString()])
        responses = channel.stream_stream(METHOD)(requests, timeout=WAIT_S, wait_for_ready=True)
        return weights_of(resources_of(DiscoveryResponse.FromString(next(responses)))[name])


@contextlib.asynccontextmanager
async def xds_server(app, host="127.0.0.1"):
    """Run the xDS server and the node's end of its IPC socket in this process.

    Yields the ``XdsProcess`` and its port immediately, possibly before the server is listening.
    """
    (port,) = free_ports(1)
    process = XdsProcess(app.state.deps, app.state.views, [Port("xds_listen", f"{host}:{port}")], None)
    near, far = socket.socketpair()
    server = asyncio.ensure_future(serve(process.setup(far.detach())))
    reader, writer = await asyncio.open_unix_connection(sock=near)
    node_side = asyncio.ensure_future(process.talk(reader, writer))
    try:
        yield process, port
    finally:
        node_side.cancel()
        await asyncio.gather(node_side, return_exceptions=True)
        writer.close()
        await server


def certificate_pem(name, key, issuer, issuer_key):
    """Issue a certificate for any kind of key."""
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=issuer,
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(hours=1),
        not_valid_after=now + timedelta(hours=1),
    )
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def key_pem(key):
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
