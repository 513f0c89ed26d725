"""The verdicts that nodes impose on their instances. ``artemis.nodes`` sets them, and the catalog applies them."""

from __future__ import annotations

from artemis.machines import machine_of
from artemis.model import Instance, NodeVerdict, canonical

Scope = tuple[str, ...]
"""Prefixes of canonical service ids, as in ``Token.services``. Empty: all services."""
Alarm = tuple[Scope, NodeVerdict]
END_OF_ID = "E"
"""Ends a prefix that matches only a whole id. A canonical id has no upper-case letters."""


def covers(scope: Scope, service_id: str) -> bool:
    """Whether a scope contains a service (canonical id)."""
    return not scope or (service_id + END_OF_ID).startswith(scope)


def node_name_of(instance: Instance) -> str:
    """The canonical name of the node of any instance: its machine name, or else its host."""
    return canonical(instance.machine_name) or machine_of(instance)


class Alarms(dict[str, tuple[Alarm, ...]]):
    """Alarms by canonical node name. A node that passes has no entry."""

    def verdict_of(self, instance: Instance, service_id: str) -> NodeVerdict | None:
        """The worst verdict of an instance's node that applies to its service."""
        verdicts = [verdict for scope, verdict in self.get(node_name_of(instance), ()) if covers(scope, service_id)]
        return "failing" if "failing" in verdicts else next(iter(verdicts), None)
