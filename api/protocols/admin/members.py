"""``POST …/api/members/change``: membership changes. ``/api/status/report`` lists the members.

Every change is idempotent, so a request whose outcome is unknown can be repeated.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from artemis.api.config.addresses import NAME, Address
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import write_context
from artemis.api.protocols.admin.schemas import ClusterMember, Members
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.members import ChangeVerb, ConfigChange


class ChangeMember(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The requested change to one member. `add` needs an address."""

    id: Annotated[str, Meta(pattern=rf"^{NAME}\Z", description="Its `node_id`.")]
    change: Annotated[
        ChangeVerb,
        Meta(
            description="`add` the member as a learner, `promote` it to voter, `move` it to another address, "
            "`remove` it, or transfer leadership to it (`lead`).",
        ),
    ]
    address: (
        Annotated[str, Meta(max_length=300, description="The member's Raft address, as host:port.")] | UnsetType
    ) = UNSET


def members_of(node: ReplicatedRegistry) -> dict[str, object]:
    """All members as ``node`` knows them, in order of their ids, and the ids of former ones."""
    status, found, announced = node.status(), node.members(), CatalogReads(node).members
    rows = []
    for member in found.members:
        location = announced.get(member.node_id)
        rows.append(
            ClusterMember(
                node_id=member.node_id,
                incarnation=member.incarnation,
                votes=member.votes,
                leads=status.known_leader and member.node_id == status.leader_id,
                connected=member.connected,
                behind=member.behind,
                address=member.address,
                url=location.url if location else "",
                region_id=location.region_id if location else "",
                zone_id=location.zone_id if location else "",
            )
        )
    return to_fields(Members(members=rows, removed=list(found.removed)))


async def change_members(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Respond with the members once the change is committed."""
    change = _change_of(await parse_body(request, deps.settings, ChangeMember))
    request.audit_fields = lambda: {"member": change.node_id, "change": change.verb}
    await deps.layer.cluster.change_members(write_context(deps, request), change)
    return respond(deps.node, request, members_of(deps.node))


def _change_of(wanted: ChangeMember) -> ConfigChange:
    if (wanted.address is UNSET) == (wanted.change in ("add", "move")):
        raise bad_request("address: is required for add and move, and not allowed otherwise")
    if wanted.address is UNSET:
        return ConfigChange(wanted.change, wanted.id)
    try:
        address = Address(wanted.address)
    except ValueError as exc:
        raise bad_request(f"address: {exc}") from exc
    return ConfigChange(wanted.change, wanted.id, (address.host, address.port))
