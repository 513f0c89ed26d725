"""Writes for a ``RecordingMember``. Their entries have the time of its wall clock, which may be wrong."""

from artemis.catalog.commands import Register, Registration, Unregister
from artemis.commands import Proposal, encode_entry, encode_proposal
from tests.support.linked_node import at

DAY_MS = 86_400_000


def apply(member, command, after_ms=10):
    cluster = member.cluster
    cluster.clock_ms += after_ms
    proposal = Proposal("tests", 1, len(cluster.log), None, cluster.clock_ms, command)
    cluster.log.append(encode_entry(cluster.clock_ms, (encode_proposal(proposal),), at_ms=member.now_ms()))
    member.node.catch_up()


def register(member, *instances, after_ms=10):
    apply(member, Register(tuple(Registration(each, 400 * DAY_MS) for each in instances)), after_ms)


def unregister(member, *instances, after_ms=10):
    apply(member, Unregister(tuple(each.key for each in instances)), after_ms)


async def outage(member, service_id):
    """An instance is removed, and returns."""
    register(member, at("lab", service_id))
    unregister(member, at("lab", service_id), after_ms=60_000)
    register(member, at("lab", service_id))
    await member.sync()


async def names(member, service_id, **fields):
    return [row.event.event for row in await member.rows(service_id, **fields)]
