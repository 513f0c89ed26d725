"""Alarms: the ``warning`` or ``failing`` status that an unhealthy Consul node passes on to its instances.

``artemis.consul`` sets the alarms, and the catalog applies them to its records.
"""

from __future__ import annotations

from artemis.catalog.machines import machine_of
from artemis.model import Instance, NodeVerdict, canonical

Scope = tuple[str, ...]
"""Prefixes of canonical service ids, as in ``Token.services``. Empty: all services."""
Alarm = tuple[Scope, NodeVerdict]
END_OF_ID = "E"
"""Appended to a scope prefix to make it an exact match. Unambiguous, because canonical ids are in lower case."""


def covers(scope: Scope, service_id: str) -> bool:
    """Whether a scope contains a service (canonical id)."""
    return not scope or (service_id + END_OF_ID).startswith(scope)


def node_name_of(instance: Instance) -> str:
    """The canonical name of the node of any instance: its machine name, or else its host."""
    return canonical(instance.machine_name) or machine_of(instance)


class Alarms(dict[str, tuple[Alarm, ...]]):
    """Alarms by canonical node name. A healthy node has no entry."""

    def verdict_of(self, instance: Instance, service_id: str) -> NodeVerdict | None:
        """The worst verdict of an instance's node that applies to its service."""
        verdicts = [verdict for scope, verdict in self.get(node_name_of(instance), ()) if covers(scope, service_id)]
        return "failing" if "failing" in verdicts else next(iter(verdicts), None)
