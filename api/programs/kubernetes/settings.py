"""The validated settings of the sync."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal

from artemis.api.common.endpoints import PORT_MAX
from artemis.model import canonical

DNS_LABEL = re.compile(r"[a-z0-9](?:[-a-z0-9]{0,61}[a-z0-9])?")
DNS_LABEL_RULE = "1 to 63 lower-case letters, digits and '-', with a letter or digit at each end"

Direction = Literal["import", "export"]
Family = Literal["IPv4", "IPv6"]


def is_service_name(name: str) -> bool:
    """Whether Kubernetes accepts ``name`` for a Service: a DNS label that begins with a letter."""
    return DNS_LABEL.fullmatch(name) is not None and name[0].isalpha()


@dataclass(frozen=True, slots=True)
class ExportRule:
    """One ``--export``: a service id or a prefix, and optionally the name and port of its Service."""

    service_id: str
    """In lower case. A final ``*`` makes it a prefix."""
    name: str | None = None
    port: int | None = None

    @classmethod
    def parse(cls, text: str) -> ExportRule:
        """Parse ``SERVICE[=[NAME][:PORT]]``. Raises ``ValueError``."""
        service_id, target = text.rsplit("=", 1) if "=" in text else (text, "")
        name, colon, port = target.strip().partition(":")
        service_id = canonical(service_id.strip())
        if not service_id or "," in service_id:
            raise ValueError("must name one service; repeat the option for more")
        if "*" in service_id[:-1]:
            raise ValueError("'*' is allowed only at the end of the service id")
        if name and service_id.endswith("*"):
            raise ValueError("several services cannot share one name")
        if name and not is_service_name(name):
            raise ValueError(f"the name must begin with a letter and have {DNS_LABEL_RULE}")
        if colon and not (re.fullmatch("[0-9]{1,5}", port) and 1 <= int(port) <= PORT_MAX):
            raise ValueError(f"the port must be 1 to {PORT_MAX}")
        return cls(service_id, name or None, int(port) if colon else None)

    @property
    def is_prefix(self) -> bool:
        return self.service_id.endswith("*")

    def matches(self, service_id: str) -> bool:
        """Whether the rule covers a service id in lower case."""
        return service_id.startswith(self.service_id[:-1]) if self.is_prefix else service_id == self.service_id


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """What to sync."""

    cluster: str
    """Name of this Kubernetes cluster, unique among those that sync with one registry."""
    import_namespaces: tuple[str, ...] = ()
    import_all: bool = False
    family: Family = "IPv4"
    region: str | None = None
    ttl_s: int = 120
    outage_limit_s: int = 600
    """How long leases are renewed while the API server does not respond."""
    export_namespace: str = ""
    exports: tuple[ExportRule, ...] = ()

    @property
    def directions(self) -> list[Direction]:
        configured: dict[Direction, object] = {"import": self.import_namespaces, "export": self.exports}
        return [direction for direction, sources in configured.items() if sources]

    def export_rule(self, service_id: str) -> ExportRule | None:
        """Return the most specific rule for a service id in lower case, or None if it is not exported."""
        matching = [rule for rule in self.exports if rule.matches(service_id)]
        return max(matching, key=lambda rule: (not rule.is_prefix, len(rule.service_id)), default=None)
