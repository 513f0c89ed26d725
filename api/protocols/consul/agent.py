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
from artemis.api.protocols.artemis.dialects.reading import parse
from artemis.api.protocols.common.targets import CONSUL_FIELDS, UP
from artemis.api.protocols.common.writing import LENIENT_POLICY, set_pulled_out, single_write, written
from artemis.api.protocols.consul.catalog import seconds_of
from artemis.api.protocols.consul.ids import Ids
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


class Check(Struct, frozen=True):
    """A check in a registration. Field names are matched in lower case and without underscores."""

    ttl: str | None = None
    status: str = "critical"
    checkid: str | None = None


class Sent(Struct, frozen=True):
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


class Report(Struct, frozen=True):
    """The body of a check update."""

    status: Status


def _converted(value: object, wanted: type[S], name: str) -> S:
    """Convert a JSON object, normalizing its field names: clients write ``CheckID`` as well as ``check_id``."""
    if not isinstance(value, dict):
        raise bad_request(f"{name}: must be a JSON object")
    try:
        return msgspec.convert({key.replace("_", "").lower(): each for key, each in value.items()}, wanted)
    except msgspec.ValidationError as exc:
        raise bad_request(f"{name}: {exc}") from exc


def _check(sent: Sent, name: str) -> Check:
    """The single TTL check of a registration. Raises ``HTTPException`` (400) for anything else."""
    given = [*([sent.check] if sent.check else []), *(sent.checks or [])]
    checks = [_converted(each, Check, "Check") for each in given]
    if len(checks) != 1 or not checks[0].ttl:
        raise bad_request("Check: must be one with TTL; this registry does not probe instances, they report to it")
    if checks[0].checkid not in (None, "", CHECK + name):
        raise bad_request(f"Check.CheckID: must be {shown(CHECK + name)} or absent, not {shown(checks[0].checkid)}")
    return checks[0]


def _status(status: str) -> str:
    """Translate a check status to an instance status."""
    return UP if status == "passing" else status


def _metadata(sent: Sent) -> dict[str, str | None]:
    """Store tags and weight as metadata, so that they read back unchanged. A tag ``version=2`` becomes an entry."""
    entries = [tag.partition("=") for tag in sent.tags or () if "=" in tag]
    tags = [tag for tag in sent.tags or () if "=" not in tag]
    if any("," in tag for tag in tags):
        raise bad_request("Tags: must not have a comma, except after =")
    metadata: dict[str, str | None] = {key: value for key, _, value in entries}
    if tags:
        metadata["tags"] = ",".join(tags)
    weight = next((value for key, value in (sent.weights or {}).items() if key.lower() == "passing"), 1)
    if weight != 1:
        metadata["weight"] = str(weight)
    return {**metadata, **(sent.meta or {}), CONSUL_FIELDS: ""}


class AgentRoutes:
    """Handlers of ``/v1/agent/…``. They raise ``HTTPException``."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._registration = deps.layer.registration
        self._ids = Ids(deps.node)

    async def register(self, request: ApiRequest) -> ApiResponse:
        """Register or replace one instance."""
        sent = _converted(await self._body(request), Sent, "body")
        name = sent.id or sent.name
        if is_blank(name) or is_blank(sent.name):
            raise bad_request("Name: must not be blank")
        if not 0 <= sent.port <= PORT_MAX:
            raise bad_request(f"Port: must be 0 to {PORT_MAX}, not {sent.port}")
        check = _check(sent, name)
        present = await self._ids.find(name)
        if present is not None and canonical(present.instance.service_id) != canonical(sent.name):
            raise HTTPException(
                HTTPStatus.CONFLICT, f"ID: {shown(name)} is an instance of {present.instance.service_id}"
            )
        instance = Instance(
            region_id=None if present is None else present.instance.region_id,
            service_id=sent.name,
            instance_id=name,
            ip=sent.address or request.address,
            port=sent.port,
            status=_status(check.status),
            metadata=_metadata(sent),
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
            status = _converted(await self._body(request), Report, "body").status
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
