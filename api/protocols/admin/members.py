"""``POST …/api/members/change``: membership changes. ``/api/status/report`` lists the members.

Every change that names its member is idempotent, so a request whose outcome is unknown can be repeated.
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
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.cluster import contacts_of
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.members import ChangeVerb, ConfigChange

_NODE_ID = rf"^{NAME}\Z"


class ChangeMember(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The requested change to one member. `add` needs an address."""

    id: (
        Annotated[
            str,
            Meta(
                pattern=_NODE_ID, description="Its `node_id`. Without one, `lead` chooses the healthiest other voter."
            ),
        ]
        | UnsetType
    ) = UNSET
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
    replaces: (
        Annotated[str, Meta(pattern=_NODE_ID, description="With `add`: first remove this member, which must be down.")]
        | UnsetType
    ) = UNSET
    dry_run: Annotated[bool, Meta(description="With `lead` and no `id`: only name the `successor`.")] = False
    force: Annotated[
        bool, Meta(description="With `move`, in a cluster of two voters: accept that writes fail until it has moved.")
    ] = False


class ChangedMembers(msgspec.Struct, kw_only=True):
    """The members after a change."""

    successor: Annotated[str, Meta(description="The member that `lead` without `id` has chosen.")] | UnsetType = UNSET
    warning: Annotated[str, Meta(description="The removal lets a held upgrade be finalized.")] | UnsetType = UNSET


def members_of(node: ReplicatedRegistry) -> dict[str, object]:
    """All members as ``node`` knows them, in order of their ids, and the ids of former ones."""
    status, found, announced = node.status(), node.members(), CatalogReads(node).members
    contacts = contacts_of(status)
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
                contact=contacts.get(member.node_id, "unknown"),
                behind=member.behind if status.known_leader else None,
                address=member.address,
                url=location.url if location else "",
                region_id=location.region_id if location else "",
                zone_id=location.zone_id if location else "",
            )
        )
    return to_fields(Members(members=rows, removed=list(found.removed)))


async def change_members(deps: Dependencies, deployment: Deployment, request: DialectRequest) -> ApiResponse:
    """Respond with the members once the change is committed."""
    body = await parse_body(request, deps.settings, ChangeMember)
    _check_fields(body)
    result = ChangedMembers()
    if body.id is UNSET:
        node_id = result.successor = deps.layer.cluster.successor(deployment.findings(deps, services=False))
    else:
        node_id = body.id
    change = ConfigChange(body.change, node_id, _address_of(body))
    audited: dict[str, object] = {"member": node_id, "change": body.change}
    request.audit_fields = audited.copy
    call = write_context(deps, request)
    if body.dry_run:
        audited["dry_run"] = True
    elif body.change == "move":
        await deps.layer.cluster.move_member(call, change, force=body.force)
    elif body.replaces is UNSET:
        result.warning = await deps.layer.cluster.change_members(call, change) or UNSET
    else:
        audited["replaces"] = body.replaces
        result.warning = await deps.layer.cluster.replace_member(call, body.replaces, change) or UNSET
    return respond(deps.node, request, members_of(deps.node) | to_fields(result))


def _check_fields(body: ChangeMember) -> None:
    if body.id is UNSET and body.change != "lead":
        raise bad_request("id: is required, except for lead")
    if (body.address is UNSET) == (body.change in ("add", "move")):
        raise bad_request("address: is required for add and move, and not allowed otherwise")
    if body.replaces is not UNSET and body.change != "add":
        raise bad_request("replaces: is allowed only for add")
    if body.force and body.change != "move":
        raise bad_request("force: is allowed only for move")
    if body.dry_run and body.id is not UNSET:
        raise bad_request("dry_run: is allowed only for lead without id")


def _address_of(body: ChangeMember) -> tuple[str, int] | None:
    if body.address is UNSET:
        return None
    try:
        address = Address(body.address)
    except ValueError as exc:
        raise bad_request(f"address: {exc}") from exc
    return address.host, address.port
