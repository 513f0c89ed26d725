"""``…/api/regions``: create, list and remove links. The docstrings of the structs appear in the OpenAPI document.

A link replicates instances from an exporting region to an importing one. Its secret is in the response that creates the
export and in the request that imports it, and nowhere else.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from artemis.access.tokens import Token
from artemis.api.common.access.validation import CA_CHARACTERS_MAX
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import AllowsLiterals, allows_literals, report, wait_for_read, write_context
from artemis.api.protocols.admin.schemas import INT64, Millis, Revision
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.discovery.imports import import_status
from artemis.api.service.regions.links import Endpoint, LinkErrorReason, LinkFailure
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.regions.imports import Import

Prefixes = Annotated[list[str], Meta(description="Prefixes of the exported services. Empty: all.")]


class RegionName(Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=100, description="The other region.")]


class NewExport(RegionName, frozen=True, forbid_unknown_fields=True):
    """The importing region, and one of `services`, `all` and `rotate`."""

    services: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=1024)], ...],
        Meta(max_length=100, description="Prefixes of service ids."),
    ] = ()
    all: bool = False
    urls: Annotated[tuple[str, ...], Meta(description="Where the importer connects. Empty: all members.")] = ()
    update: Annotated[bool, Meta(description="Change the services of an export, and keep its secret.")] = False
    rotate: Annotated[
        bool, Meta(description="Change only the secret. The old one works until the importer uses the new one.")
    ] = False
    force: Annotated[
        bool, Meta(description="Replace an export to this region. Its link stops until it has the new invitation.")
    ] = False
    literal: AllowsLiterals | UnsetType = UNSET


class NewImport(Struct, frozen=True, forbid_unknown_fields=True):
    """An invitation, as `artemis region export` prints it."""

    region: str
    urls: Annotated[tuple[str, ...], Meta(description="Empty: change only the secret of an existing link.")]
    token: str
    version: Annotated[int, Meta(ge=1, le=1)] = 1
    pinned: Annotated[bool, Meta(description="Use only `urls`, and not those that the exporter announces.")] = False
    ca: (
        Annotated[
            str, Meta(max_length=CA_CHARACTERS_MAX, description="CA certificates to trust for this link, as PEM.")
        ]
        | UnsetType
    ) = UNSET
    instances_max: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=10_000_000,
                description="Maximum number of imported instances. Default: the link's current limit, or 100,000.",
            ),
        ]
        | UnsetType
    ) = UNSET


class Widened(Struct):
    """What the export covers now and did not cover before the request."""

    former_services: Annotated[list[str], Meta(description="The prefixes before the request.")]
    added_prefixes: Annotated[list[str], Meta(description="The empty prefix stands for all services.")]
    added_services: Annotated[list[str], Meta(description="Up to 100 of the services that have instances now.")]
    added_service_count: int


class CreatedExport(Struct, kw_only=True):
    name: str
    services: Prefixes
    region: Annotated[str, Meta(description="The region of this cluster.")]
    urls: list[str] | None = None
    token: Annotated[str | None, Meta(description="The secret. No other response contains it.")] = None
    replaced: Annotated[bool, Meta(description="The secret of an earlier invitation no longer works.")] = False
    widened: Widened | None = None
    unmatched: Annotated[list[str] | None, Meta(description="The prefixes with which no service begins now.")] = None


class ChangedLink(Struct):
    name: str
    existed: Annotated[bool, Meta(description="Whether there was such a link before the request.")]


class ListedExport(Struct, kw_only=True):
    name: Annotated[str, Meta(description="The importing region.")]
    services: Prefixes
    used_at: Annotated[Millis | None, Meta(description="Recorded up to a day late.")] = None
    rotating: Annotated[
        bool, Meta(description="The old secret still works, because the importer has not used the new one yet.")
    ] = False


class LinkProblem(Struct):
    """Why the last attempt of a node has failed."""

    node_id: str
    reason: LinkErrorReason
    message: str
    at: Millis


class ListedImport(Struct, kw_only=True):
    name: str
    state: Literal["current", "stale", "syncing", "removing"]
    age_ms: Annotated[
        Annotated[int, Meta(extra_json_schema=INT64)] | None,
        Meta(description="Upper bound on the staleness of the copy. Absent until the first copy is complete."),
    ] = None
    revision: Annotated[Revision, Meta(description="The exporter's revision that the copy has reached.")]
    instances: int
    instances_max: int
    bytes: int
    urls: list[str]
    pinned: bool
    polled_by: Annotated[str | None, Meta(description="The member that committed the last changes.")] = None
    errors: Annotated[
        list[LinkProblem], Meta(description="The responding node's errors since the link last made progress.")
    ]


class Regions(Struct):
    node_id: str
    region: str
    imports: list[ListedImport]
    exports: list[ListedExport]


class RegionRoutes:
    """The handlers for links. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies, deployment: Deployment) -> None:
        self._deps = deps
        self._deployment = deployment
        self._regions = deps.layer.regions
        in_consensus, timeout_s = deps.processes.in_consensus, deps.settings.request_timeout_ms_max / 1000
        self._verify_from_node = in_consensus("verify-link", self._verify, timeout_s)
        self._failures_of_node = in_consensus("link-failures", self._failures)

    async def _verify(self, endpoint: Endpoint, timeout_ms: int) -> None:
        if self._deployment.links is None:
            raise InvalidInput("invitation", "this registry runs no import job")
        await self._deployment.links.verify(endpoint, timeout_ms)

    async def _failures(self) -> dict[str, LinkFailure]:
        return {} if self._deployment.links is None else await self._deployment.links.failures()

    async def regions(self, request: DialectRequest) -> ApiResponse:
        """List all imports and exports."""
        read_parameters(request.query, READ_PARAMETERS)
        failures = await self._failures_of_node()

        read = await wait_for_read(self._deps, request)
        imports = [self._listed(each, failures) for each in self._regions.imports()]
        if self._deps.layer.discovery.read_scope(request.principal) is not None:
            # A caller limited to some services sees only the state of each link, because sizes, errors and exports
            # would reveal other services.
            imports = [replace(each, instances=0, bytes=0, errors=[]) for each in imports]
            exports = []
        else:
            exports = [_listed_export(name, token) for name, token in self._regions.exports().items()]
        found = Regions(self._deps.node.status().node_id, self._regions.own_name, imports, exports)
        return report(request, read, to_fields(found))

    async def export(self, request: DialectRequest) -> ApiResponse:
        """Create an export with a new secret, or change either the services or the secret of one."""
        body = await parse_body(request, self._deps.settings, NewExport)
        if body.rotate:
            return await self._rotate(request, body)
        if bool(body.services) == body.all:
            raise bad_request("services: must name prefixes, unless all is true")
        if body.update and body.urls:
            raise bad_request("urls: cannot be combined with update, which makes no invitation")
        services = list(dict.fromkeys(map(canonical, body.services)))
        created = CreatedExport(name=canonical(body.name), services=services, region=self._regions.own_name)
        call = write_context(self._deps, request)
        literal = allows_literals(body.literal, body.force)
        if body.update:
            former = await self._regions.update_export(call, body.name, services, literal=literal)
        else:
            made = await self._regions.export(call, body.name, services, body.urls, force=body.force, literal=literal)
            former = made.former_prefixes
            created.urls, created.token, created.replaced = list(made.urls), made.secret, made.replaced
        created.unmatched = await self._regions.unmatched(services) or None  # after the write, which ends any lag
        if former is not None and (added := await self._regions.widening(former, services)):
            created.widened = Widened(list(former), added.prefixes, added.services, added.service_count)
        return respond(self._deps.node, request, to_fields(created))

    async def _rotate(self, request: DialectRequest, body: NewExport) -> ApiResponse:
        if body.services or body.all or body.update:
            raise bad_request("rotate: changes only the secret, so it cannot be combined with services, all or update")
        made, prefixes = await self._regions.rotate(write_context(self._deps, request), body.name, body.urls)
        created = CreatedExport(
            name=canonical(body.name),
            services=list(prefixes),
            region=made.region,
            urls=list(made.urls),
            token=made.secret,
        )
        return respond(self._deps.node, request, to_fields(created))

    async def unexport(self, request: DialectRequest) -> ApiResponse:
        """Delete an export. It is not an error if there is none."""
        body = await parse_body(request, self._deps.settings, RegionName)
        existed = await self._regions.unexport(write_context(self._deps, request), body.name)
        return respond(self._deps.node, request, to_fields(ChangedLink(canonical(body.name), existed)))

    async def import_region(self, request: DialectRequest) -> ApiResponse:
        """Test the exporter's URLs and secret (the invitation), and create or update the import."""
        body = await parse_body(request, self._deps.settings, NewImport)
        if not body.urls:
            return await self._import_secret(request, body)
        endpoint = Endpoint(body.region, body.urls, None if body.ca is UNSET else body.ca, body.token)
        most = None if body.instances_max is UNSET else body.instances_max
        call = write_context(self._deps, request)
        existed = await self._regions.import_region(
            call, self._verify_from_node, endpoint, pinned=body.pinned, instances_max=most
        )
        return respond(self._deps.node, request, to_fields(ChangedLink(canonical(body.region), existed)))

    async def _import_secret(self, request: DialectRequest, body: NewImport) -> ApiResponse:
        if body.pinned or body.ca is not UNSET or body.instances_max is not UNSET:
            raise bad_request("urls: is empty, so only the secret changes; pinned, ca and instances_max need URLs")
        call = write_context(self._deps, request)
        await self._regions.import_secret(call, self._verify_from_node, body.region, body.token)
        return respond(self._deps.node, request, to_fields(ChangedLink(canonical(body.region), existed=True)))

    async def remove(self, request: DialectRequest) -> ApiResponse:
        """End an import. It is not an error if there is none."""
        body = await parse_body(request, self._deps.settings, RegionName)
        existed = await self._regions.remove(write_context(self._deps, request), body.name)
        return respond(self._deps.node, request, to_fields(ChangedLink(canonical(body.name), existed)))

    def _listed(self, found: Import, failures: Mapping[str, LinkFailure]) -> ListedImport:
        node, name = self._deps.node, found.name
        status, failure = import_status(node, name, self._deps.layer.clock.now_ms()), failures.get(name)
        node_id, (instance_count, size_bytes) = node.status().node_id, self._regions.size_of(name)
        return ListedImport(
            name=name,
            state="removing" if found.removing else status.state,
            age_ms=None if found.confirmed is None else status.age_ms,
            revision=found.revision,
            instances=instance_count,
            instances_max=found.link.instances_max,
            bytes=size_bytes,
            urls=list(found.link.urls),
            pinned=found.link.pinned,
            polled_by=found.member,
            errors=[] if failure is None else [LinkProblem(node_id, failure.reason, failure.message, failure.at_ms)],
        )


def _listed_export(name: str, token: Token) -> ListedExport:
    rotating = len(token.digests) > 1
    return ListedExport(name=name, services=list(token.services), used_at=token.used_at_ms or None, rotating=rotating)
