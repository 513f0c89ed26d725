"""The writes of Consul's agent and catalog APIs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from artemis.api.common.errors import NotFound
from artemis.api.common.foreign.consul import CHECK_PREFIX, Status
from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.json_bounds import bounded
from artemis.api.http.options import call_context
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.responses import written
from artemis.api.protocols.common.warning_list import WarningList
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.protocols.consul import decoding
from artemis.api.protocols.consul.fields import boolean_of
from artemis.api.protocols.consul.hosts import Hosts
from artemis.api.protocols.consul.queries import Queries, path_name, reject_unsupported
from artemis.api.protocols.dialects.lenient_json import parse
from artemis.api.service.access.auth import RESOURCE_CHARACTERS_MAX
from artemis.api.service.checks.service import NOTE_BYTES_MAX, truncated_note
from artemis.api.service.checks.text import check_name
from artemis.api.service.consul.agents import Host
from artemis.api.service.consul.draft import Write
from artemis.api.service.registration.input_warnings import InputWarning
from artemis.api.service.writes.retries import idempotency_key

_PARAMETERS = ("dc", "enable", "note", "reason", "replace-existing-checks")
"""The query parameters that affect what a write does, and so are part of its idempotency key."""


class WriteRoutes:
    """Handlers of the writes. They raise ``HTTPException`` and ``ArtemisError``."""

    def __init__(self, deps: Dependencies, queries: Queries, hosts: Hosts) -> None:
        self._deps = deps
        self._queries = queries
        self._hosts = hosts
        self._agents = deps.layer.consul.agents
        self._catalog = deps.layer.consul.catalog

    async def register(self, request: ApiRequest) -> ApiResponse:
        body = await self._body(request)
        warnings = WarningList()
        service, checks = decoding.agent_service(_parsed(body), self._deps.settings, warnings)
        write, host = self._agent_write(request, body, service.id)
        revision = await self._agents.register(write, host, service, checks, replace_checks=_replaces_checks(request))
        name = self._agents.node_of(host).name
        former_name = self._deps.layer.consul.host_nodes.former_node_of(host.address, service.id)
        if former_name is not None:
            warnings.add(f"The service stays on its former node: its ID or a CheckID is taken on {shown(name)}.")
        hidden = self._deps.layer.hiding_nodes.warnings([(former_name or name, service.name)])
        return written(self._deps, revision, warnings=[*hidden, *await self._proxy_warnings(request), *warnings])

    async def deregister(self, request: ApiRequest) -> ApiResponse:
        service_id = path_name(request, "a service id")
        write, host = self._agent_write(request)
        write.call.address = self._hosts.forwarded_address(request)
        return written(self._deps, await self._agents.deregister(write, host, service_id))

    async def register_check(self, request: ApiRequest) -> ApiResponse:
        body = await self._body(request)
        warnings = WarningList()
        service_id, check = decoding.agent_check(_parsed(body), self._deps.settings, warnings)
        write, host = self._agent_write(request, body, service_id)
        revision = await self._agents.add_check(write, host, service_id, check)
        return written(self._deps, revision, warnings=[*await self._proxy_warnings(request), *warnings])

    async def _proxy_warnings(self, request: ApiRequest) -> list[InputWarning]:
        """Warn the client and the operator if a trusted proxy has not named the host of a registration."""
        proxy = self._hosts.silent_proxy(request)
        if proxy is None:
            return []
        await self._deps.layer.silent_proxies.note(proxy)
        text = f"The trusted proxy {proxy} sent no X-Forwarded-For, so all hosts behind it count as one agent."
        return [InputWarning("adjusted", text)]

    async def deregister_check(self, request: ApiRequest) -> ApiResponse:
        check_id = path_name(request, "a check id")
        write, host = self._agent_write(request)
        remove = partial(self._agents.remove_check, write, host)
        return written(self._deps, await _write_check(remove, check_id, check_name(check_id)))

    async def report(self, status: Status | None, request: ApiRequest) -> ApiResponse:
        """Report to a TTL check. Without a ``status`` from the path, the body has it."""
        check_id = path_name(request, "a check id")
        note = request.parameters.get("note", "")
        shortened = check_id
        # Registration shortens a generated check id that is too long. Clients may omit that id's ``CHECK_PREFIX``.
        if check_name(check_id) != check_id:
            shortened = check_name(CHECK_PREFIX + check_id.removeprefix(CHECK_PREFIX))
        warnings = WarningList()
        body = b""
        if status is None:
            body = await self._body(request)
            status, note = decoding.check_update(_parsed(body))
        if truncated_note(note) != note:
            warnings.add(f"The output was cut to {NOTE_BYTES_MAX} bytes.")
        write, host = self._agent_write(request, body)
        report = partial(self._agents.report, write, host, status=status, note=note)
        return written(self._deps, await _write_check(report, check_id, shortened), warnings=warnings)

    async def service_maintenance(self, request: ApiRequest) -> ApiResponse:
        service_id = path_name(request, "a service id")
        reason = _maintenance_reason(request)
        write, host = self._agent_write(request)
        return written(self._deps, await self._agents.set_service_maintenance(write, host, service_id, reason))

    async def node_maintenance(self, request: ApiRequest) -> ApiResponse:
        reason = _maintenance_reason(request)
        write, host = self._agent_write(request)
        return written(self._deps, await self._agents.set_node_maintenance(write, host, reason))

    async def catalog_register(self, request: ApiRequest) -> ApiResponse:
        body = await self._body(request)
        warnings = WarningList()
        datacenter, content = decoding.catalog_registration(_parsed(body), warnings)
        service_id = "" if content.service is None else content.service.id
        write = self._catalog_write(request, datacenter, body, content.node.name, service_id)
        revision = await self._catalog.register(write, content)
        declared = self._deps.layer.consul.declarations.get(content.node.name)
        if declared is not None and not content.skip_node_update and content.node.meta not in ({}, declared.metadata):
            warnings.add("NodeMeta: was ignored, because the node is a declared host. Use `artemis host declare`.")
        registered = [] if content.service is None else [(content.node.name, content.service.name)]
        return self._true(revision, [*self._deps.layer.hiding_nodes.warnings(registered), *warnings])

    async def catalog_deregister(self, request: ApiRequest) -> ApiResponse:
        body = await self._body(request)
        warnings = WarningList()
        datacenter, node, service_id, check_id = decoding.catalog_deregistration(_parsed(body), warnings)
        write = self._catalog_write(request, datacenter, body, node, service_id)
        if not check_id:
            write.call.address = self._hosts.forwarded_address(request)
        return self._true(await self._catalog.deregister(write, node, service_id, check_id), warnings)

    def _agent_write(self, request: ApiRequest, body: bytes = b"", service_id: str = "") -> tuple[Write, Host]:
        """Parse what all writes of the agent API share, and identify the calling host, which acts as the agent."""
        reject_unsupported(request)
        host = self._hosts.of(request)
        named = service_id or "".join(request.path_values)
        return _described(self._write(request, body, host.address), host.address, named), host

    def _catalog_write(self, request: ApiRequest, datacenter: str, body: bytes, node: str, service_id: str) -> Write:
        reject_unsupported(request)
        self._queries.require_writable(datacenter or request.parameters.get("dc"))
        return _described(self._write(request, body, ""), node, service_id)

    def _write(self, request: ApiRequest, body: bytes, host: str) -> Write:
        """Build the context of a write. The idempotency key includes ``host``, because the same request from another
        host is a different write."""
        options = self._deps.options.write(request)
        key = None
        if options.request_id is not None:
            parameters = sorted(pair for pair in request.query if pair[0] in _PARAMETERS)
            key = idempotency_key(options.request_id, ("consul", request.scope["raw_path"], parameters, body, host))
        return Write(call_context(request, options), key, options.expected_revision)

    def _true(self, revision: int, warnings: Iterable[InputWarning]) -> ApiResponse:
        """The response to a write of the catalog API."""
        headers = warning_headers(self._deps, warnings)
        return ApiResponse(b"true", "success", self._deps.node.serving_status(), revision, "linearizable", headers)

    async def _body(self, request: ApiRequest) -> bytes:
        return await request.read_body(self._deps.settings.body_bytes_max)


async def _write_check(write: Callable[[str], Awaitable[int]], check_id: str, shortened: str) -> int:
    """Call ``write`` with the shortened check id and, if there is no such check, with the full id.

    Only generated ids are stored shortened. A long id may also be ``ID@HOST``, or come from the catalog API.
    """
    if shortened != check_id:
        with suppress(NotFound):
            return await write(shortened)
    return await write(check_id)


def _described(write: Write, node: str, named_id: str) -> Write:
    """Add the request's node and id to the audit log entry, in case the write fails before they are resolved."""
    most = RESOURCE_CHARACTERS_MAX
    write.call.describe = lambda: {"consul_node": node[:most], "consul_id": named_id[:most] or None}
    return write


def _parsed(body: bytes) -> object:
    """Parse a body as JSON whatever its Content-Type, which some clients omit."""
    return parse(bounded(body))


def _replaces_checks(request: ApiRequest) -> bool:
    """Whether a registration removes the former checks of its service. The parameter needs no value."""
    name = "replace-existing-checks"
    return boolean_of(name, request.parameters.get(name, "false") or "true")


def _maintenance_reason(request: ApiRequest) -> str | None:
    """The reason if the request enables maintenance mode, and None if it disables it."""
    query = request.parameters
    return query.get("reason", "") if boolean_of("enable", query.get("enable", "")) else None
