"""The JSON format of the Rust server: no nulls, and a fixed set of error codes (``rust-http.md`` 1).

Names are in snake_case, or in camelCase for later clients of the Rust server (``java-client-and-push.md`` 10.1).

Clients decode strictly: they reject a whole response for a missing string, a port beyond 16 bits or an unknown status.
So instances from other dialects are normalized: a missing string becomes empty, a missing status ``up``, and an
unrecognised one ``unknown``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache, partial
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, NamedTuple

import orjson

from artemis.api.common.endpoints import PORT_MAX
from artemis.api.common.text import camel
from artemis.api.http.cache import ListInstances, ServiceEncoder, list_at_once
from artemis.api.http.responses import Code
from artemis.api.protocols.dialects import FAILURE_CODES, DataMap, Dialect, ResponseKind
from artemis.api.service.clock import time_of
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.validation import InstanceRef, InstanceSpec, ItemFailure
from artemis.changes import Change, wire_instance
from artemis.model import Instance, Record
from artemis.traffic.routes import Route, Routes

_CODES: dict[Code, str] = {
    "internal-service-error": "internal-error",
    "service-unavailable": "service-unavailable",
    "rate-limited": "rate-limited",
}
"""All other failures are ``bad-request``."""
_STATUSES = frozenset(("starting", "up", "down", "unhealthy", "unknown"))
_SOME_FAILED: dict[ResponseKind, str] = {
    "register": "Some registrations failed",
    "heartbeat": "Some heartbeats failed",
    "unregister": "Some unregistrations failed",
}


class FieldNames(NamedTuple):
    """The names that have two spellings. The defaults are snake_case."""

    region_id: str = "region_id"
    zone_id: str = "zone_id"
    service_id: str = "service_id"
    instance_id: str = "instance_id"
    group_id: str = "group_id"
    machine_name: str = "machine_name"
    health_check_url: str = "health_check_url"
    response_status: str = "response_status"
    error_code: str = "error_code"
    error_message: str = "error_message"
    failed_instances: str = "failed_instances"
    failed_instance_keys: str = "failed_instance_keys"
    change_type: str = "change_type"
    change_time: str = "change_time"
    current_revision: str = "current_revision"
    current_epoch: str = "current_epoch"
    lease_epoch: str = "lease_epoch"
    route_rules: str = "route_rules"
    route_id: str = "route_id"
    by_name: str = "by_name"
    logic_instances: str = "logic_instances"
    group_key: str = "group_key"
    instance_ids: str = "instance_ids"


@lru_cache(maxsize=256)
def snake(name: str) -> str:
    """``serviceId`` -> ``service_id``."""
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in name)


SNAKE_NAMES = FieldNames()
CAMEL_NAMES = FieldNames(*map(camel, FieldNames._fields))


class Snake(Dialect):
    """The dialect of the Rust server."""

    strict = True
    http_statuses = MappingProxyType({"rate-limited": HTTPStatus.TOO_MANY_REQUESTS})

    def __init__(self, names: FieldNames = SNAKE_NAMES) -> None:
        self._names = names
        success = {names.response_status: {names.error_code: "success", "status": "success"}}
        self._written = orjson.dumps(success)
        self.success = self._written[1:-1]
        self.service = ServiceEncoder(partial(self._rows, only_up=True), self._service)
        self.listed_service = ServiceEncoder(self._rows, self._service)
        self.revised_service = ServiceEncoder(partial(self._rows, only_up=True, revised=True), self._service)
        self.revised_listed_service = ServiceEncoder(partial(self._rows, revised=True), self._service)

    def encode_error(self, kind: ResponseKind, code: Code, message: str) -> bytes:
        response: dict[str, object] = {self._names.response_status: self._status(code, message)}
        if kind == "delta":
            response["version"] = 0
        return orjson.dumps(response)

    def encode_write_result(self, kind: ResponseKind, failures: Sequence[ItemFailure], *, by_key: bool) -> bytes:
        if not failures:
            return self._written
        names = self._names
        response: dict[str, Any] = {names.response_status: self._status("partial_fail", _SOME_FAILED[kind])}
        for failure in failures:
            # The fields of the instance and the reason in one object, as the Rust server wrote them.
            sent, reason = failure.item, self._reason(failure)
            if isinstance(sent, InstanceSpec):
                response.setdefault(names.failed_instances, []).append(instance_fields(sent, names) | reason)
            else:
                is_explained = failure.conflict is not None or (kind, failure.reason) == ("unregister", "forbidden")
                fields = _key_fields(sent, names) | (reason if is_explained else {})
                response.setdefault(names.failed_instance_keys, []).append(fields)
        return orjson.dumps(response)

    def _reason(self, failure: ItemFailure) -> dict[str, object]:
        names = self._names
        fields: dict[str, object] = {
            names.error_code: "bad-request" if failure.reason == "invalid" else FAILURE_CODES[failure.reason],
            names.error_message: failure.detail,
        }
        if failure.conflict is not None:
            fields[names.current_revision] = failure.conflict.revision
            fields[names.current_epoch] = failure.conflict.epoch
        return fields

    def _rows(
        self, records: Iterable[Record], table: RoutingTable, *, only_up: bool = False, revised: bool = False
    ) -> bytes:
        """``only_up``: omit instances that do not serve (``rust-http.md`` 1.2)."""
        rows, held = [], table.service.held
        for record in table.without_excluded(records):
            instance = record.instance
            if only_up and not table.state(record, instance).is_serving:
                continue
            fields = instance_fields(instance, self._names)
            if record.lease_id in held:
                fields["held"] = True
            if revised:
                fields |= {"revision": record.revision, self._names.lease_epoch: record.lease_id}
            rows.append(fields)
        return orjson.dumps(rows)[1:-1]

    def _service(self, service_id: str, rows: bytes, routes: Routes | None, listed: ListInstances) -> bytes:
        """Encode a service. The Rust server had no route rules or logical instances, and its clients ignore them."""
        fields: dict[str, object] = {
            self._names.service_id: service_id,
            "instances": orjson.Fragment(b"[%b]" % rows),
        }
        if routes is not None and routes.rules:
            fields[self._names.route_rules] = [self._route(rule) for rule in routes.rules]
        if routes is not None and routes.logical:
            fields[self._names.logic_instances] = listed(routes.logical, self._instance)
        return orjson.dumps(fields)

    def _instance(self, instance: Instance) -> bytes:
        return orjson.dumps(instance_fields(instance, self._names))

    def _route(self, rule: Route) -> dict[str, object]:
        names = self._names
        groups = [
            {
                names.group_key: group.key.path,
                "weight": group.weight,
                names.instance_ids: group.instance_ids,
                "metadata": group.tags or {},
            }
            for group in rule.groups
        ]
        by_name = {names.by_name: True} if rule.needs_marking else {}
        return {names.route_id: rule.name, "strategy": rule.strategy, "groups": groups, **by_name}

    def unknown_service(self, service_id: str) -> bytes:
        return self._service(service_id, b"", None, list_at_once)

    def encode_delta(self, delta: DataMap, version: int) -> bytes:
        return b'{%b,"delta":%b,"version":%d}' % (self.success, orjson.dumps(delta), version)

    def encode_delta_entry(self, change: Change, epoch_offset_ms: int) -> bytes:
        names = self._names
        return orjson.dumps(
            {
                "instance": instance_fields(wire_instance(change), names),
                names.change_type: change.type,
                names.change_time: time_of(change, epoch_offset_ms),
            }
        )

    def encode_change(self, change: Change, epoch_offset_ms: int) -> bytes:
        names = self._names
        return orjson.dumps(
            {
                "revision": change.revision,
                names.change_type: change.type,
                names.change_time: time_of(change, epoch_offset_ms),
                "instance": instance_fields(wire_instance(change), names),
                **({} if change.because is None else {"because": change.because}),
            }
        )

    def encode_fields(self, fields: Mapping[str, object]) -> bytes:
        return orjson.dumps(self._normalize(fields))

    def encode_success(self, fields: Mapping[str, object]) -> bytes:
        body = self.encode_fields(fields)
        return b"{%b,%b" % (self.success, body[1:]) if len(body) > 2 else self._written

    def _normalize(self, value: object) -> object:
        """Drop the nulls in ``value``, and respell its camelCase keys."""
        if isinstance(value, DataMap):
            return {key: item if isinstance(item, str) else self._normalize(item) for key, item in value.items()}
        if isinstance(value, Mapping):
            spelled = snake if self._names is SNAKE_NAMES else str
            return {spelled(key): self._normalize(item) for key, item in value.items() if item is not None}
        return [self._normalize(item) for item in value] if isinstance(value, list) else value

    def _status(self, code: Code, message: str) -> dict[str, object]:
        names, status = self._names, code if code == "partial_fail" else "fail"
        return {names.error_code: _CODES.get(code, "bad-request"), names.error_message: message, "status": status}


SNAKE = Snake()
RUST = Snake(CAMEL_NAMES)


def instance_fields(instance: Instance | InstanceSpec, names: FieldNames = SNAKE_NAMES) -> dict[str, object]:
    """The JSON fields of an instance, normalized for strict decoders."""
    fields: dict[str, object] = {
        names.region_id: instance.region_id or "",
        names.zone_id: instance.zone_id or "",
        names.service_id: instance.service_id or "",
        names.instance_id: instance.instance_id or "",
        "ip": instance.ip or "",
        "port": instance.port if 0 <= instance.port <= PORT_MAX else 0,
        "url": instance.url or "",
        "status": _instance_status(instance.status),
    }
    if instance.group_id is not None:
        fields[names.group_id] = instance.group_id
    if instance.machine_name is not None:
        fields[names.machine_name] = instance.machine_name
    if instance.protocol is not None:
        fields["protocol"] = instance.protocol
    if instance.health_check_url is not None:
        fields[names.health_check_url] = instance.health_check_url
    if instance.metadata is not None:
        fields["metadata"] = {key: value or "" for key, value in instance.metadata.items()}
    return fields


def _instance_status(status: str | None) -> str:
    if not status:
        return "up"
    lowered = status.lower()
    return lowered if lowered in _STATUSES else "unknown"


def _key_fields(key: InstanceRef, names: FieldNames) -> dict[str, object]:
    """The JSON fields of a key as the client sent it, in the order of the Rust server."""
    fields: dict[str, object] = {names.region_id: key.region_id}
    if key.zone_id is not None:
        fields[names.zone_id] = key.zone_id
    fields[names.service_id] = key.service_id
    if key.group_id is not None:
        fields[names.group_id] = key.group_id
    fields[names.instance_id] = key.instance_id
    return fields
