"""``…/api/mirror``: the routes with which ``artemis bridge`` and the Kubernetes sync copy instances.

They are not meant for applications.
"""

from __future__ import annotations

from base64 import b64encode
from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import asdict

from artemis.api.common.integers import INT32_MAX, INT32_MIN, INT64_MAX
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import NOT_APPLIED, ApiResponse
from artemis.api.protocols.admin.common import encode_cursor, report, wait_for_read, write_context
from artemis.api.protocols.admin.reports import inventory_query
from artemis.api.protocols.common.bodies import Fields, decode_body, to_fields
from artemis.api.protocols.dialects import DataMap
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.mirror import ITEMS_MAX, Change, MirroredRecord
from artemis.api.service.validation import Expected
from artemis.coordination.commands import HoldsLock
from artemis.model import ForeignRegistration, Instance

Number = Annotated[int, Meta(ge=0, le=INT64_MAX)]


class ForeignBody(Struct, frozen=True, forbid_unknown_fields=True):
    protocol: str
    data: bytes = b""
    drained: bool = False


class ChangeBody(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An instance to register, or with ``remove`` to unregister."""

    service_id: str
    instance_id: str
    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine_name: str | None = None
    ip: str | None = None
    port: Annotated[int, Meta(ge=INT32_MIN, le=INT32_MAX)] = 0
    protocol: str | None = None
    url: str | None = None
    health_check_url: str | None = None
    status: str | None = None
    metadata: dict[str, str | None] | None = None
    foreign: ForeignBody | None = field(default=None, name="native")
    lease_ttl_ms: Number | None = None
    expected_epoch: Expected = None
    remove: bool = False


class FenceBody(Struct, frozen=True, forbid_unknown_fields=True):
    lock: str
    token: Number


class WriteBody(Struct, frozen=True, forbid_unknown_fields=True):
    changes: list[ChangeBody]
    fence: FenceBody | None = None


async def instances(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List instances, each with its protocol-specific (foreign) registration and whether it gets traffic."""
    wanted = inventory_query(deps, request, (), "service")

    read = await wait_for_read(deps, request)
    page, cursor = await deps.layer.mirror.page(wanted)
    region_id = deps.layer.registration.region_id
    fields: Fields = {"instances": list(map(_row, page)), "next": encode_cursor(cursor), "regionId": region_id}
    return report(request, read, fields)


async def write(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Register and remove instances, each under its own condition, and all only while the lock ``fence`` is held."""
    refusal = "If-Match: is not supported here; set expected_epoch in each change"
    call = write_context(deps, request, if_conditional=refusal)
    body = decode_body((await request.read_json(deps.settings.body_bytes_max, ITEMS_MAX)).content, WriteBody)
    changes = [_change(each, position) for position, each in enumerate(body.changes)]
    fence = None if body.fence is None else HoldsLock(body.fence.lock, body.fence.token)
    results, revision = await deps.layer.mirror.write(call, changes, fence)
    fields: Fields = {"fenced": results is None, "results": [to_fields(each._asdict()) for each in results or ()]}
    is_applied = any(each.error is None for each in results or ())
    encoded, headers = request.dialect.encode_success(fields), () if is_applied else NOT_APPLIED
    return ApiResponse(encoded, "success", deps.node.status(), revision, "linearizable", headers)


def _change(sent: ChangeBody, position: int) -> Change:
    if sent.remove == (sent.lease_ttl_ms is not None):
        raise bad_request(f"changes[{position}]: must have either lease_ttl_ms or remove")
    instance = Instance(**{name: getattr(sent, name) for name in Instance.__struct_fields__})
    foreign = None if sent.foreign is None else ForeignRegistration(**asdict(sent.foreign))
    return Change(instance, sent.expected_epoch, sent.lease_ttl_ms, foreign)


def _row(row: MirroredRecord) -> Fields:
    record, instance = row.record, row.record.instance
    fields = to_fields(asdict(instance))
    fields["metadata"] = None if instance.metadata is None else DataMap(instance.metadata)
    fields |= {"state": row.state.value, "getsTraffic": row.gets_traffic}
    fields |= {"leaseEpoch": record.lease_id, "leaseTtlMs": record.ttl_ms}
    if row.foreign is not None:
        fields["native"] = {"protocol": row.foreign.protocol, "data": b64encode(row.foreign.data).decode()}
    return fields
