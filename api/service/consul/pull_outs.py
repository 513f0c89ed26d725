"""Reads of the pull-outs that Consul's clients see as maintenance mode."""

from __future__ import annotations

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.services import ServiceView
from artemis.model import Instance, Record
from artemis.traffic.model import TrafficOperation


class PullOutReads:
    """The pull-outs in the applied state, as they are now."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    def hiding(self, record: Record, instance: Instance) -> list[TrafficOperation]:
        """The pull-outs of an instance, on any target. ``instance`` is ``record.instance``."""
        return [each for row in self._node.registry.traffic.hiding(instance, record.key) for each in row.operations]

    def version(self) -> int:
        """A value that changes with any pull-out."""
        return self._node.registry.traffic.checksum

    def version_for(self, service: ServiceView | None) -> int | None:
        """As ``version``, if the service hides an instance.

        The revision of a service stays the same while one pull-out of an instance replaces another.
        """
        return self.version() if service is not None and service.hidden else None
