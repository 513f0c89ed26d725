"""Arguments for direct calls of the service layer."""

from __future__ import annotations

from artemis.api.config.settings import HttpSettings
from artemis.api.service.context import CallContext, Deadline
from artemis.api.service.discovery.consistency import ReadOptions
from artemis.api.service.layer import ServiceLayer
from artemis.api.service.validation import InstanceSpec, WritePolicy
from artemis.model import identity

POLICY = WritePolicy()
LINEARIZABLE = ReadOptions("linearizable", 0, None, Deadline(1_000))
KEY = identity("lab", "orders", "i1")


def layer_of(node, **settings):
    return ServiceLayer(node, HttpSettings(**settings), lambda: 1_700_000_000_000)


def call(**fields):
    return CallContext(Deadline(1_000), **fields)


def spec(instance_id="i1", **fields):
    return InstanceSpec(**{"region_id": "lab", "service_id": "orders", "instance_id": instance_id, **fields})


async def listed(layer):
    _, services = await layer.discovery.lookup(LINEARIZABLE, ["orders"], None, None)
    return [record.instance_id for service in services.values() for record in service.records]
