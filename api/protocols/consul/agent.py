"""Consul's agent API: registrations and TTL checks.

A TTL check is the lease of its instance. Other checks require probing the instance, and are rejected.
"""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct
from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.artemis.dialects.lenient_json import parse
from artemis.api.protocols.common.single_writes import LENIENT_POLICY, set_pulled_out, single_write, written
from artemis.api.protocols.common.targets import CONSUL_FIELDS, UP
from artemis.api.protocols.consul.catalog import seconds_of
from artemis.api.protocols.consul.instance_index import InstanceIndex
from artemis.api.service.endpoints import PORT_MAX
from artemis.api.service.text import is_blank, shown
from artemis.model import Instance, Record, canonical

MAINTENANCE = "consul-maintenance"
"""Name of the pull-out in the operation log."""
CHECK = "service:"
"""Prefix that turns an instance id into the id of its check."""

Status = Literal["passing", "warning", "critical"]
S = TypeVar("S", bound=Struct)
STATUS_OF: dict[str, Status] = {"pass": "passing", "warn": "warning", "fail": "critical"}


class AgentCheck(Struct, frozen=True):
    """A check in a registration. Field names are matched in lower case and without underscores."""

    ttl: str | None = None
    status: str = "critical"
    checkid: str | None = None


class ServiceRegistration(Struct, frozen=True):
    """The body of a registration. Unknown fields are ignored."""

    name: str
    id: str | None = None
    address: str | None = None
    port: int = 0
    tags: list[str] | None = None
    meta: dict[str, str] | None = None
    weights: dict[str, object] | None = None
    check: dict[str, object] | None = None
    checks: list[dict[str, object]] | None = None


class CheckUpdate(Struct, frozen=True):
    """The body of a check update."""

    status: Status


def _converted(value: object, schema: type[S], name: str) -> S:
    """Convert a JSON object, normalizing its field names: clients write ``CheckID`` as well as ``check_id``."""
    if not isinstance(value, dict):
        raise bad_request(f"{name}: must be a JSON object")
    try:
        return msgspec.convert({key.replace("_", "").lower(): each for key, each in value.items()}, schema)
    except msgspec.ValidationError as exc:
        raise bad_request(f"{name}: {exc}") from exc


def _check(body: ServiceRegistration, name: str) -> AgentCheck:
    """The single TTL check of a registration. Raises ``HTTPException`` (400) for anything else."""
    given = [*([body.check] if body.check else []), *(body.checks or [])]
    checks = [_converted(each, AgentCheck, "Check") for each in given]
    if len(checks) != 1 or not checks[0].ttl:
        raise bad_request("Check: must be one with TTL; this registry does not probe instances, they report to it")
    if checks[0].checkid not in (None, "", CHECK + name):
        raise bad_request(f"Check.CheckID: must be {shown(CHECK + name)} or absent, not {shown(checks[0].checkid)}")
    return checks[0]


def _status(status: str) -> str:
    """Translate a check status to an instance status."""
    return UP if status == "passing" else status


def _metadata(body: ServiceRegistration) -> dict[str, str | None]:
    """Store tags and weight as metadata, so that they read back unchanged. A tag ``version=2`` becomes an entry."""
    entries = [tag.partition("=") for tag in body.tags or () if "=" in tag]
    tags = [tag for tag in body.tags or () if "=" not in tag]
    if any("," in tag for tag in tags):
        raise bad_request("Tags: must not have a comma, except after =")
    metadata: dict[str, str | None] = {key: value for key, _, value in entries}
    if tags:
        metadata["tags"] = ",".join(tags)
    weight = next((value for key, value in (body.weights or {}).items() if key.lower() == "passing"), 1)
    if weight != 1:
        metadata["weight"] = str(weight)
    return {**metadata, **(body.meta or {}), CONSUL_FIELDS: ""}


class AgentRoutes:
    """Handlers of ``/v1/agent/…``. They raise ``HTTPException``."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._registration = deps.layer.registration
        self._ids = InstanceIndex(deps.node)

    async def register(self, request: ApiRequest) -> ApiResponse:
        """Register or replace one instance."""
        body = _converted(await self._body(request), ServiceRegistration, "body")
        name = body.id or body.name
        if is_blank(name) or is_blank(body.name):
            raise bad_request("Name: must not be blank")
        if not 0 <= body.port <= PORT_MAX:
            raise bad_request(f"Port: must be 0 to {PORT_MAX}, not {body.port}")
        check = _check(body, name)
        current = await self._ids.find(name)
        if current is not None and canonical(current.instance.service_id) != canonical(body.name):
            raise HTTPException(
                HTTPStatus.CONFLICT, f"ID: {shown(name)} is an instance of {current.instance.service_id}"
            )
        instance = Instance(
            region_id=None if current is None else current.instance.region_id,
            service_id=body.name,
            instance_id=name,
            ip=body.address or request.address,
            port=body.port,
            status=_status(check.status),
            metadata=_metadata(body),
        )
        ttl_ms, call = int(seconds_of("Check.TTL", check.ttl or "") * 1000), single_write(self._deps, request)
        return written(self._deps, await self._registration.register_one(call, instance, ttl_ms, LENIENT_POLICY))

    async def deregister(self, request: ApiRequest) -> ApiResponse:
        """Remove one instance."""
        record, call = await self._require(request), single_write(self._deps, request)
        return written(self._deps, await self._registration.unregister_one(call, record.key, LENIENT_POLICY))

    async def report(self, request: ApiRequest) -> ApiResponse:
        """Update a TTL check, which renews the lease. The status is in the path or, for ``update``, in the body."""
        state, _ = request.path_values
        status = STATUS_OF.get(state)
        if status is None:
            if state != "update":
                raise HTTPException(
                    HTTPStatus.NOT_FOUND, f"{shown(state)}: must be one of {', '.join(STATUS_OF)}, update"
                )
            status = _converted(await self._body(request), CheckUpdate, "body").status
        record, call = await self._require(request), single_write(self._deps, request)
        if canonical(record.instance.status) == _status(status):
            return written(self._deps, await self._registration.renew_one(call, record.key, LENIENT_POLICY))
        instance = record.instance.replace(status=_status(status))
        return written(self._deps, await self._registration.update(call, record, instance))

    async def maintain(self, request: ApiRequest) -> ApiResponse:
        """Enable or disable maintenance mode, which is a pull-out of the instance."""
        query = dict(request.query)
        enable = query.get("enable", "")
        if enable not in ("true", "false"):
            raise bad_request(f"enable: must be true or false, not {shown(enable)}")
        key, reason = (await self._require(request)).key, query.get("reason")
        return await set_pulled_out(self._deps, request, key, MAINTENANCE, pulled_out=enable == "true", reason=reason)

    async def _body(self, request: ApiRequest) -> object:
        """Parse the body as JSON whatever its Content-Type, which some clients omit."""
        return parse(bounded(await request.read_body(self._deps.settings.body_bytes_max)))

    async def _require(self, request: ApiRequest) -> Record:
        """The instance whose id, or check id, ends the path. Raises ``NotFound``."""
        name = request.path_values[-1].removeprefix(CHECK)
        return await self._registration.require(partial(self._ids.find, name), name)
