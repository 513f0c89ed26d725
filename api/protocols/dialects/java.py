"""The JSON format of the Java server: camelCase with nulls and sorted keys (``java-http.md`` 2 to 4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from operator import itemgetter

import msgspec
import orjson

from artemis.api.http.cache import ListInstances, ServiceEncoder, framed, list_at_once
from artemis.api.http.responses import Code
from artemis.api.protocols.dialects import FAILURE_CODES, DataMap, Dialect, ResponseKind
from artemis.api.service.clock import time_of
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.validation import InstanceRef, InstanceSpec, ItemFailure
from artemis.changes import Change, encoded_wire_instance
from artemis.model import Instance, Record
from artemis.outcomes import Conflict
from artemis.traffic.routes import Route, Routes

_STATUS = {"success": "success", "partial_fail": "partial_fail"}
_SUCCESS = b'"responseStatus":{"errorCode":"success","message":"","status":"success"}'
_WRITTEN = b'{"failedInstances":null,' + _SUCCESS + b"}"

_KEYS_FAILED: dict[ResponseKind, str] = {
    "heartbeat": "Some heartbeats failed",
    "unregister": "Some unregistrations failed",
}

_EMPTY_PAYLOAD: dict[ResponseKind, dict[str, object]] = {
    "register": {"failedInstances": None},
    "heartbeat": {"failedInstances": None},
    "unregister": {"failedInstances": None},
    "lookup": {"services": None},
    "service": {"service": None},
    "services": {"services": None, "version": 0},
    "delta": {"delta": None, "version": 0},
    "watch": {"changes": None},
    "nodes": {"nodes": None},
    "node-status": {"nodeStatus": None},
    "cluster-status": {"nodeCount": 0, "nodesStatus": None},
    "leases": {
        "isSafe": False,
        "isSafeCheckEnabled": False,
        "leaseCount": 0,
        "leaseUpdateCountLastTimeWindow": 0,
        "leaseUpdateMaxCount": 0,
        "leaseUpdateMaxCountLastUpdateTime": 0,
        "leases": None,
    },
    "config": {"properties": None, "sources": None},
    "deployment": {
        "appId": None,
        "ip": None,
        "machineName": None,
        "path": None,
        "port": 0,
        "properties": None,
        "protocol": None,
        "regionId": None,
        "sources": None,
        "zoneId": None,
    },
}


class Java(Dialect):
    strict = False
    success = _SUCCESS

    def __init__(self) -> None:
        self.service = self.listed_service = ServiceEncoder(_rows, _service)
        self.revised_service = self.revised_listed_service = ServiceEncoder(_revised_rows, _service)

    def encode_error(self, kind: ResponseKind, code: Code, message: str) -> bytes:
        return _dump({**_EMPTY_PAYLOAD.get(kind, {}), "responseStatus": response_status(code, message)})

    def encode_write_result(self, kind: ResponseKind, failures: Sequence[ItemFailure], *, by_key: bool) -> bytes:
        if not failures:
            return _WRITTEN
        response: dict[str, object] = {
            "failedInstances": [
                {
                    "errorCode": FAILURE_CODES[failure.reason],
                    "errorMessage": f"{instance_text(failure.item)}: {failure.message}",
                    "instance": instance_fields(failure.item),
                    **_conflict_fields(failure.conflict),
                }
                for failure in failures
                if isinstance(failure.item, InstanceSpec)
            ]
            or None,
            "responseStatus": response_status("partial_fail", ""),
        }
        if by_key:
            response["failedInstanceKeys"] = [
                _failed_key(each) for each in failures if isinstance(each.item, InstanceRef)
            ]
            response["responseStatus"] = {
                "errorCode": "bad-request",
                "errorMessage": _KEYS_FAILED[kind],
                "message": _KEYS_FAILED[kind],
                "status": "partial_fail",
            }
        return _dump(response)

    def unknown_service(self, service_id: str) -> bytes:
        return _service(service_id, None, None, list_at_once)

    async def encode_whole(self, service_id: str, parts: Sequence[bytes], routes: Routes | None) -> bytes:
        """Encode a service from ``parts``, chunks of encoded instances. Without parts, ``instances`` is null."""
        return await framed(_service if parts else _service_without_instances, service_id, parts, routes)

    def encode_delta(self, delta: DataMap, version: int) -> bytes:
        return b'{"delta":%b,%b,"version":%d}' % (_dump(delta), _SUCCESS, version)

    def encode_delta_entry(self, change: Change, epoch_offset_ms: int) -> bytes:
        return _dump(_change_fields(change, epoch_offset_ms))

    def encode_change(self, change: Change, epoch_offset_ms: int) -> bytes:
        because = {} if change.because is None else {"because": change.because}
        return _dump({**_change_fields(change, epoch_offset_ms), "revision": change.revision, **because})

    def encode_fields(self, fields: Mapping[str, object]) -> bytes:
        return _dump(fields)

    def encode_success(self, fields: Mapping[str, object]) -> bytes:
        return _dump({**fields, "responseStatus": response_status("success", "")})


def _change_fields(change: Change, epoch_offset_ms: int) -> dict[str, object]:
    instance = orjson.Fragment(_row(encoded_wire_instance(change)))
    return {"changeTime": time_of(change, epoch_offset_ms), "changeType": change.type, "instance": instance}


def _service(service_id: str, rows: bytes | None, routes: Routes | None, listed: ListInstances) -> bytes:
    return _dump(
        {
            "instances": None if rows is None else orjson.Fragment(b"[%b]" % rows),
            "logicInstances": None if routes is None else listed(routes.logical, _instance),
            "metadata": None,
            "routeRules": None if routes is None else [_route(rule, listed) for rule in routes.rules],
            "serviceId": service_id,
        }
    )


def _service_without_instances(service_id: str, _rows: bytes, routes: Routes | None, listed: ListInstances) -> bytes:
    return _service(service_id, None, routes, listed)


def _instance(instance: Instance) -> bytes:
    return _dump(instance_fields(instance))


def _route(rule: Route, listed: ListInstances) -> dict[str, object]:
    """A route rule with its groups, as the Java client reads them."""
    groups = [
        {
            "groupKey": group.key.path,
            "instanceIds": group.instance_ids,
            "instances": None if group.instances is None else listed(group.instances, _instance),
            "metadata": group.tags,
            "weight": group.weight,
        }
        for group in rule.groups
    ]
    by_name = {"byName": True} if rule.needs_marking else {}
    return {**by_name, "groups": groups, "routeId": rule.name, "strategy": rule.strategy}


def _record_fields(record: Record, held: Set[int]) -> dict[str, object]:
    fields = instance_fields(record.instance)
    if record.lease_id in held:
        fields["held"] = True
    return fields


_NAMES = sorted(Instance.__struct_fields__)
_Row = msgspec.defstruct("_Row", _NAMES, rename="camel", gc=False)
_in_order = itemgetter(*map(Instance.__struct_fields__.index, _NAMES))
_decode_values = msgspec.msgpack.Decoder(list).decode
_encode_row = msgspec.json.Encoder(order="deterministic").encode


def _row(encoded: bytes) -> bytes:
    """Encode a stored instance like ``instance_fields``, but three times as fast as through an ``Instance``."""
    return _encode_row(_Row(*_in_order(_decode_values(encoded))))


def _rows(records: Iterable[Record], table: RoutingTable) -> bytes:
    records, held = table.without_excluded(records), table.service.held
    return b",".join(
        [_dump(_record_fields(each, held)) if each.lease_id in held else _row(each.encoded) for each in records]
    )


def _revised_rows(records: Iterable[Record], table: RoutingTable) -> bytes:
    records, held = table.without_excluded(records), table.service.held
    return b",".join(
        [
            _dump(_record_fields(each, held) | {"leaseEpoch": each.lease_id, "revision": each.revision})
            for each in records
        ]
    )


def instance_fields(instance: Instance | InstanceSpec) -> dict[str, object]:
    """The JSON fields of an instance in alphabetical order, as the Java server wrote them."""
    return {
        "groupId": instance.group_id,
        "healthCheckUrl": instance.health_check_url,
        "instanceId": instance.instance_id,
        "ip": instance.ip,
        "machineName": instance.machine_name,
        "metadata": instance.metadata,
        "port": instance.port,
        "protocol": instance.protocol,
        "regionId": instance.region_id,
        "serviceId": instance.service_id,
        "status": instance.status,
        "url": instance.url,
        "zoneId": instance.zone_id,
    }


def instance_text(instance: Instance | InstanceSpec) -> str:
    """``region/zone/service[/group]/instance`` in lower case, as error messages name an instance."""
    parts = [instance.region_id, instance.zone_id, instance.service_id]
    if instance.group_id and not instance.group_id.isspace():
        parts.append(instance.group_id)
    parts.append(instance.instance_id)
    return "/".join("null" if part is None else part.lower() for part in parts)


def _conflict_fields(conflict: Conflict | None) -> dict[str, object]:
    return {} if conflict is None else {"currentEpoch": conflict.epoch, "currentRevision": conflict.revision}


def _failed_key(failure: ItemFailure) -> dict[str, object]:
    key = failure.item
    fields: dict[str, object] = {
        "groupId": key.group_id,
        "instanceId": key.instance_id,
        "regionId": key.region_id,
        "serviceId": key.service_id,
        "zoneId": key.zone_id,
    }
    if failure.conflict is not None:
        fields |= {
            "errorCode": FAILURE_CODES[failure.reason],
            "errorMessage": failure.message,
            **_conflict_fields(failure.conflict),
        }
    return fields


def response_status(code: Code, message: str) -> dict[str, object]:
    """The ``responseStatus`` object that every response has."""
    return {"errorCode": code, "message": message, "status": _STATUS.get(code, "fail")}


def _dump(value: object) -> bytes:
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)


JAVA = Java()
