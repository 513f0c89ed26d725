"""Encodes xDS resources. Fields that are omitted here keep their defaults, which gRPC clients cannot override.

Concatenating two encoded protobuf messages merges them. So each resource is encoded as a ``DiscoveryResponse`` with
nothing else in it, and the endpoints of a service are encoded once for all streams and spellings of its name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_components_pb2 import Route
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import (
    HttpConnectionManager,
)
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryResponse

from artemis.api.protocols.xds.messages import Target
from artemis.api.protocols.xds.service_config import (
    ATTEMPTS_MAX,
    BACKOFF_NANOSECONDS_MIN,
    RETRYABLE_CODES,
    ServiceConfig,
    nanoseconds,
)

LISTENER = "type.googleapis.com/envoy.config.listener.v3.Listener"
CLUSTER = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

CALLS_IN_FLIGHT_MAX = 2**31 - 1
"""Effectively unlimited, as on a channel without xDS. By default, gRPC fails all calls beyond 1,024 (gRFC A32)."""
DEFAULT_ROUTE = Route(match={"prefix": ""})

_target_decoder = msgspec.json.Decoder(Target)


def response(type_url: str, revision: int, nonce: int, resources: Iterable[bytes]) -> bytes:
    """Encode a response from results of ``listener``, ``cluster`` or ``assignment``."""
    head = DiscoveryResponse(type_url=type_url, version_info=str(revision), nonce=str(nonce))
    return b"".join([head.SerializeToString(), *resources])


def routes(config: ServiceConfig) -> list[Route]:
    """Translate the retries and timeouts of a caller into routes without a cluster. The first that matches applies."""
    translated = []
    for name, method in config.by_method():
        route = Route(match={"path" if name.method else "prefix": name.path})
        if method.timeout is not None:
            route.route.max_stream_duration.max_stream_duration.FromNanoseconds(nanoseconds(method.timeout))
        policy = method.retry_policy
        if policy is not None and (codes := policy.code_names().intersection(RETRYABLE_CODES.values())):
            retries = route.route.retry_policy
            retries.retry_on = ",".join(sorted(codes)).lower().replace("_", "-")
            retries.num_retries.value = min(policy.max_attempts, ATTEMPTS_MAX) - 1
            backoff = retries.retry_back_off
            backoff.base_interval.FromNanoseconds(max(nanoseconds(policy.initial_backoff), BACKOFF_NANOSECONDS_MIN))
            backoff.max_interval.FromNanoseconds(max(nanoseconds(policy.max_backoff), BACKOFF_NANOSECONDS_MIN))
        translated.append(route)
    return [*translated, DEFAULT_ROUTE]


def listener(name: str, caller_routes: Sequence[Route]) -> bytes:
    """Encode the listener of the target ``xds:///name``, whose routes all lead to the cluster of that name."""
    manager = HttpConnectionManager()
    host = manager.route_config.virtual_hosts.add(domains=["*"], routes=caller_routes)
    for route in host.routes:
        route.route.cluster = name
    manager.http_filters.add(name="router").typed_config.Pack(Router())
    message = Listener(name=name)
    message.api_listener.api_listener.Pack(manager)
    return _resource(LISTENER, message.SerializeToString())


def cluster(name: str, *, for_envoy: bool) -> bytes:
    """Encode a cluster whose endpoints come over the same stream."""
    source = {"ads": {}, "resource_api_version": "V3"}
    message = Cluster(name=name, type="EDS", eds_cluster_config={"eds_config": source})
    if not for_envoy:  # Envoy keeps its own defaults, which a static cluster can override
        message.circuit_breakers.thresholds.add(max_requests={"value": CALLS_IN_FLIGHT_MAX})
    return _resource(CLUSTER, message.SerializeToString())


def assignment(name: str, encoded_localities: bytes) -> bytes:
    """Encode the endpoints of the cluster ``name`` from a result of ``localities``."""
    return _resource(ENDPOINTS, ClusterLoadAssignment(cluster_name=name).SerializeToString() + encoded_localities)


def localities(tiers: Iterable[bytes], *, for_envoy: bool) -> bytes:
    """Encode a ``ClusterLoadAssignment`` without a cluster name. Each tier is one priority's targets, as JSON lines."""
    message = ClusterLoadAssignment()
    for priority, targets in enumerate(_distinct(tiers)):
        groups: defaultdict[tuple[str, str, str], list[Target]] = defaultdict(list)
        for target in targets:
            # gRPC uses the weights of localities and ignores those of endpoints, so each class of equally weighted
            # targets gets its own locality. gRPC reconnects to an endpoint whose locality is renamed, so the name must
            # not contain the effective weight, which changes.
            sub_zone = "" if for_envoy else target.weight_class
            groups[target.region, target.zone, sub_zone].append(target)
        for (region, zone, sub_zone), members in groups.items():
            group = message.endpoints.add(
                priority=priority,
                locality={"region": region, "zone": zone, "sub_zone": sub_zone},
                load_balancing_weight={"value": sum(target.weight for target in members)},
            )
            for target in members:
                endpoint = group.lb_endpoints.add(health_status="HEALTHY")
                endpoint.load_balancing_weight.value = target.weight
                address = endpoint.endpoint.address.socket_address
                address.address = target.host
                address.port_value = target.port
    encoded: bytes = message.SerializeToString()
    return encoded


def _distinct(tiers: Iterable[bytes]) -> list[list[Target]]:
    """Decode the tiers, without the repeated addresses and the gaps between priorities that gRPC rejects.

    Instances of one tier that share an address get the sum of their weights. Lower tiers omit that address.
    """
    found: list[list[Target]] = []
    taken: set[tuple[str, int]] = set()
    for lines in tiers:
        targets: dict[tuple[str, int], Target] = {}
        for target in _target_decoder.decode_lines(lines):
            address = target.host, target.port
            if address in targets:
                first = targets[address]
                # All targets of a weight class must have the same weight, so the merged target gets its own class.
                targets[address] = msgspec.structs.replace(
                    first, weight=first.weight + target.weight, weight_class=f"{target.host}:{target.port}"
                )
            elif address not in taken:
                targets[address] = target
        taken.update(targets)
        if targets:
            found.append(list(targets.values()))
    return found


def _resource(type_url: str, value: bytes) -> bytes:
    encoded: bytes = DiscoveryResponse(resources=[{"type_url": type_url, "value": value}]).SerializeToString()
    return encoded
