"""Which instances a view (an output format such as DNS, Envoy or Consul) cannot represent.

A view skips such instances, and the routing table divides the traffic among the rest. ``artemis why`` reports which
views skip an instance.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Literal

from artemis.api.common.endpoints import endpoint_of
from artemis.api.common.foreign.consul import decode
from artemis.api.common.foreign.eureka import stored_fields
from artemis.model import Instance, Record

SkipReason = Literal["no-host", "no-port", "host-name", "service-id"]
"""Why a view skips an instance: it has no usable host or port, a host name where an IP address is required, or a
service id that the view cannot express."""


class Requirement(Enum):
    """What a view requires of an instance."""

    NOTHING = auto()
    CONSUL_ADDRESS = auto()
    """A usable host, or a registration through Consul's API, which is returned as it was sent."""
    HOST_AND_PORT = auto()
    IP_AND_PORT = auto()

    def is_met_by(self, record: Record, instance: Instance) -> bool:
        """Whether the view can represent an instance. ``instance`` is ``record.instance``, already decoded."""
        if self is Requirement.NOTHING:
            return True
        address = endpoint_of(instance)
        if address is None:
            return self is Requirement.CONSUL_ADDRESS and record.source == "own" and decode(record.foreign) is not None
        _, is_name, port, _ = address
        return self.skip_reason(port, is_name=is_name) is None

    def skip_reason(self, port: int, *, is_name: bool) -> SkipReason | None:
        """Return why the view skips an instance that has a usable host, or None if it does not."""
        if not port and self in (Requirement.HOST_AND_PORT, Requirement.IP_AND_PORT):
            return "no-port"
        if is_name and self is Requirement.IP_AND_PORT:
            return "host-name"
        return None


def explain_omission(record: Record, instance: Instance, *, dns_resolves_hosts: bool) -> str | None:
    """Return which views omit an instance that is in traffic, and why. None if none does."""
    if not Requirement.HOST_AND_PORT.is_met_by(record, instance):
        views = ["DNS", "Envoy", "Prometheus", "Traefik"]
        if not Requirement.CONSUL_ADDRESS.is_met_by(record, instance):
            views.append("Consul")
        if stored_fields(record) is None:
            views.append("Eureka")
        missing = "host" if endpoint_of(instance) is None else "port"
        return f"{', '.join(sorted(views))} and xDS omit it, because it has no usable {missing}."
    if not Requirement.IP_AND_PORT.is_met_by(record, instance):
        text = "Envoy and xDS omit it, because it has a host name instead of an IP address."
        if dns_resolves_hosts:
            return f"{text} DNS has its addresses only if that name resolves."
        return (
            f"{text} So do DNS A and AAAA records while another instance has an IP address. Callers that query DNS"
            " through CoreDNS, dnsmasq, HAProxy or nginx cannot use it at all. Set dns_resolve_hosts to serve its"
            " addresses."
        )
    return None
