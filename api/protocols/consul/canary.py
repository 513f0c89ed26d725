"""Exposes an instance's share of traffic, which a route rule assigns, to Consul's clients in three ways.

- ``Weights``, which consul-template and most client libraries can use.
- A tag for Traefik, which ignores ``Weights``.
- A check. It is critical at a share of 0, which hides the instance from clients that know no weights.

An instance whose own weight is 0 has a share of 0 while another serves, with or without a rule.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from artemis.api.common.foreign.consul import Check, Service
from artemis.api.service.discovery.routing import Share

NO_SHARE = Share(0, 0.0)
_LOAD_BALANCER = re.compile(r"traefik\.(?i:http\.services\.([^.=]+)\.loadbalancer\.)")
_WEIGHT = re.compile(r"traefik\.(?i:http\.services\.[^.=]+\.loadbalancer\.server\.weight)=")
_NOT_ALPHANUMERIC = re.compile(r"[\W_]+")


def with_share(service: Service, share: Share) -> Service:
    """Return ``service`` with the weights and tags for ``share``, or unchanged for weight 0, which Consul forbids."""
    if not share.weight:
        return service
    tags = [tag for tag in service.tags if not _WEIGHT.match(tag)]
    for name in _traefik_services(service):
        tags.append(f"traefik.http.services.{name}.loadbalancer.server.weight={share.weight}")
    return replace(service, tags=tuple(tags), weights=(share.weight, share.weight))


def share_check(service: Service, share: Share) -> Check:
    status = "passing" if share.weight else "critical"
    return Check(f"_route_share:{service.id}", "Route Share", "", "ttl", status, f"share: {share.fraction * 100:.4g}%")


def _traefik_services(service: Service) -> list[str]:
    """The names of the Traefik HTTP services that this instance is a server of.

    A weight tag with any other name would make Traefik create an additional service.
    """
    if named := [found[1] for tag in service.tags if (found := _LOAD_BALANCER.match(tag))]:
        return list(dict.fromkeys(named))
    tags = [tag.lower() for tag in service.tags]

    def any_tag(*prefixes: str) -> bool:
        return any(tag.startswith(prefixes) for tag in tags)

    is_http = any_tag("traefik.http.routers.", "traefik.http.middlewares.")
    if any_tag("traefik.tcp.", "traefik.udp.") and not is_http:
        return []
    if any_tag("traefik.http.services.", "traefik.consulcatalog.canary=true"):
        return []  # Traefik composes or names these services itself
    name = _NOT_ALPHANUMERIC.sub("-", service.name).strip("-")
    return [name] if name else []
