"""The parameters that Consul's reads share: datacenter, consistency and blocking.

``?index=N`` waits until the result has changed since that index. An error is never an empty result, so that clients
keep what they had. ``?dc=`` names this cluster's region, or an imported one, which is read from the local copy.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.common.errors import PermissionDenied
from artemis.api.common.text import shown, whole_number
from artemis.api.config.addresses import Url
from artemis.api.http.auth import verify
from artemis.api.http.compression import GZIP_HEADERS
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content, ResponseBody
from artemis.api.http.responses import ApiResponse, ReadBasis
from artemis.api.protocols.common.responses import basis_of, import_headers
from artemis.api.protocols.common.selection import wait_for_read
from artemis.api.protocols.common.targets import REGION
from artemis.api.protocols.consul.decoding import NO_CONNECT, NO_NAMESPACES
from artemis.api.protocols.consul.fields import nanoseconds_of
from artemis.api.protocols.consul.service_names import ServiceNameLists, ServiceNames
from artemis.api.protocols.consul.waits import Wait
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.context import Deadline
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult, is_current
from artemis.api.service.discovery.feed import NodeTopic
from artemis.api.service.discovery.rounds import SharedRounds
from artemis.changes import IMPORTED, LOCAL
from artemis.consensus.status import ServingStatus
from artemis.model import canonical

WAIT_MS = 300_000
STALE = ReadOptions("stale", 0, None, Deadline(1))

DIGEST_INSTANCES_MAX = 5_000
"""Above this many instances, a blocking query returns on every change instead of comparing digests of its body. Most
changes affect such a response anyway."""
SHARED_ROUND_WAIT_S_MIN = 1.0
"""A query with a shorter wait has its own quorum round first. A shared one might not end within the wait."""
OUTDATED_WAIT_S_MAX = 2.0
"""Up to this ``wait``, ``catalog/services`` also waits for a client that has the current body, but an old index.

It is Spring Cloud Consul's, whose applications would ask three times as often during a deploy. A client with a longer
wait gets its response at once, as from Consul: programs use that to notice changes of instances.
"""
_READ_OPTIONS = frozenset(("index", "wait", "token", "stale", "consistent", "cached", "max_stale"))
"""Parameters that decide when and for whom a body is read, but not what it contains."""
_LEVELS = {"linearizable": b"consistent", "stale": b"stale"}

Describe = Callable[[str | None, str | None], Content]
"""(``BlockingRead.region``, ``BlockingRead.service_id``) -> the body of the response."""


class BlockingRead(NamedTuple):
    """The state that a blocking query has waited for."""

    read: ReadResult
    consul_index: int
    """The value of ``X-Consul-Index``."""
    region: str | None = None
    """The imported region that ``dc`` names."""
    service_id: str | None = None
    """The id in the registry of the service that the request names: ``orders@eu`` for ``orders?dc=eu``."""
    min_revision: int | None = None
    """Set if the wait has expired: a list that is being built may then be sent, if it shows at least this revision."""

    def response(
        self, body: bytes | ResponseBody, status_code: int = HTTPStatus.OK, *extra: tuple[bytes, bytes]
    ) -> ApiResponse:
        """A response with ``body``, Consul's headers and ``extra`` ones."""
        found, read = body if isinstance(body, ResponseBody) else ResponseBody(body), self.read
        headers = [
            (b"x-consul-index", b"%d" % self.consul_index),
            (b"x-consul-knownleader", b"true" if read.status.known_leader else b"false"),
            (b"x-consul-lastcontact", b"%d" % read.status.apply_lag_ms),
            (b"x-consul-effective-consistency", _LEVELS[read.level]),
            *(import_headers(read.imports) if read.imports else ()),
            *(GZIP_HEADERS if found.is_compressed else ()),
            *extra,
        ]
        return ApiResponse(
            found.body,
            "success",
            read.status,
            read.revision,
            read.level,
            headers,
            status_code,
            rest=found.rest,
            stream=found.stream,
        )


def _status_headers(status: ServingStatus) -> bytes:
    """Encode the headers of ``BlockingRead.response`` that show the node's status."""
    known_leader = b"true" if status.known_leader else b"false"
    return b"x-consul-knownleader: %b\r\nx-consul-lastcontact: %d\r\n" % (known_leader, status.apply_lag_ms)


def path_name(request: ApiRequest, what: str) -> str:
    """The name or id that ends the path. It may contain slashes. Raises ``HTTPException`` (400)."""
    name = request.path_values[-1]
    if request.scope["raw_path"].endswith(b"/"):
        name = name.removesuffix("/")
    if not name:
        raise bad_request(f"path: must end with {what}")
    return name


def body_key(request: ApiRequest) -> Hashable:
    """The path and the parameters that may select a body, as part of a key in the ``ResponseCache``."""
    return request.scope["raw_path"], *[pair for pair in request.query if pair[0] not in _READ_OPTIONS]


def asks_to_wait(request: ApiRequest) -> bool:
    """Whether a read may be a blocking query."""
    return "index" in request.parameters or "hash" in request.parameters


def known_index(query: Mapping[str, str]) -> int:
    """The index that a blocking query names, or 0. Raises ``HTTPException`` (400)."""
    if "index" not in query:
        return 0
    known = whole_number(query["index"] or "0")
    if known is None:
        raise bad_request(f"index: must be a whole number, not {shown(query['index'])}")
    return known


def reject_unsupported(request: ApiRequest) -> None:
    """Raise ``HTTPException`` (400) for parameters and headers that ask for another part of Consul."""
    query = request.parameters
    for name in ("X-Consul-Namespace", "X-Consul-Partition"):
        if request.raw_headers.get(name.lower().encode(), b"") not in (b"", b"default"):
            raise bad_request(f"{name}: {NO_NAMESPACES}")
    for name in ("ns", "partition", "peer", "sameness-group", "segment"):
        if query.get(name, "") not in ("", "default", "_all" if name == "segment" else ""):
            raise bad_request(f"{name}: {'network segments are not supported' if name == 'segment' else NO_NAMESPACES}")
    for name in ("connect", "ingress"):
        if query.get(name, "false") != "false":
            raise bad_request(f"{name}: {NO_CONNECT}")


class Queries:
    """Waits until the state may be read. The methods raise ``HTTPException``."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._responses = deps.responses
        self._catalog = deps.layer.catalog
        self._imports = deps.layer.imports
        self.datacenter = deps.settings.region_id or REGION
        default = ReadOptions("linearizable", 0, None, deps.options.default_deadline, may_fall_back=True)
        self._rounds = SharedRounds(deps.layer.consistency, default)

    def datacenters(self) -> list[str]:
        """This cluster's region, and then the imported ones by name."""
        return [self.datacenter, *sorted(self._imports.regions)]

    def leader_address(self, result: BlockingRead) -> str:
        """The HTTP address of the leader; empty if none is known."""
        member = self._catalog.members.get(result.read.status.leader_id or "")
        return "" if member is None else Url(member.url).address

    def region_of(self, name: str | None) -> str | None:
        """The imported region with this name, or None for this datacenter."""
        if name is None:
            return None
        if canonical(name) in self._imports.regions:
            return canonical(name)
        self.require_datacenter(name)
        return None

    def require_writable(self, name: str | None) -> None:
        """Require that a write names this datacenter. Raises ``PermissionDenied`` for an imported one."""
        if (region := self.region_of(name)) is not None:
            raise PermissionDenied(f"the datacenter {region} is imported, and read-only; write to its own cluster")

    def require_datacenter(self, name: str | None) -> None:
        if not self._is_own_datacenter(name):
            raise HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")

    def _is_own_datacenter(self, name: str | None) -> bool:
        return name is None or canonical(name) in ("", canonical(self.datacenter))

    async def local(self, request: ApiRequest) -> BlockingRead:
        """A read that an agent would serve from its own state: it ignores the datacenter, and does not block."""
        return BlockingRead(await self._wait_for_read(request), self._consul_index(None, None))

    async def public(self, request: ApiRequest) -> BlockingRead:
        """As ``local``, for a route that needs no permission."""
        read = await wait_for_read(self._deps, request.parsed(self.read_options))
        return BlockingRead(read, self._consul_index(None, None))

    async def _wait_for_read(self, request: ApiRequest, seen_revision: int = 0) -> ReadResult:
        read = await wait_for_read(self._deps, self.read_options_after(request, seen_revision))
        verify(request.grant)  # the token's read scope may have changed during the wait
        return read

    async def blocking(
        self,
        request: ApiRequest,
        service: str | None = None,
        *,
        describe: Describe | None = None,
        also: Describe | None = None,
        names: ServiceNameLists | None = None,
        passing: bool | None = None,
    ) -> BlockingRead:
        """A read of the catalog. If the request names the current index, it waits for a change first.

        ``service``: wait only for changes of this service and of nodes.
        ``describe``: keep waiting through changes that leave this body the same.
        ``also``: a body that is not sent, but whose changes end the wait too.
        ``names``: the body is one of these lists, which report their own changes.
        ``passing``: whether the client asked only for passing instances. It is only recorded, for the list of readers.
        """
        query = request.parameters
        wait_ms, known = request.parsed(self._wait_and_index)
        wait = Wait(self._deps, request, wait_ms) if known else None

        # Have the quorum round now, unless it can run during the wait.
        read = None
        if wait is None or not self._may_share_round(request, service, wait, known):
            read = await self._wait_for_read(request, seen_revision=known - 1)
            if wait is not None and read.level == "stale":
                wait.restart()  # a member that lags has the whole wait to catch up

        region = self.region_of(query.get("dc"))
        if service is not None and region is not None:
            service = f"{service}@{region}"
        named = region or self._imports.region_named_by(service)
        if named is not None and "consistent" in query:
            message = f"consistent: is not possible for the datacenter {named}, which is read from a local copy"
            raise HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, message)
        if service is not None:
            request.grant.follow((service,))
            # Record the reader before the wait, which may last for minutes.
            self._deps.readers.record(request, "consul", (service,), watching=known > 0, passing=passing)

        listed = None if names is None else names.of(region)
        if wait is None or not await self._has_to_wait(request, service, named, listed, wait, known):
            return self._result(request, read or await self._wait_for_read(request), service, region)

        earlier = read or self._rounds.join()
        if listed is not None:
            await wait.for_other_names(listed, region)
        else:
            watched = None if service is None else [canonical(service)]
            index = partial(self._consul_index, service, named)
            bodies = partial(self._compared_bodies, request, service, region, (describe, also))
            await wait.for_other_body(watched, region, _node_topic(service, named), index, bodies)
        if describe is not None:
            await wait.for_expiry(describe(region, service))

        confirmed = earlier.revision if isinstance(earlier, ReadResult) else await earlier.finish()
        if confirmed is None:  # the shared round has failed, so the query has its own, or gets its error
            confirmed = (await self._wait_for_read(request)).revision
        read = await self.read_again()
        verify(request.grant)
        self.region_of(query.get("dc"))  # the import may have been removed during the wait
        return self._result(request, read, service, region, confirmed if wait.has_expired else None)

    def _wait_and_index(self, request: ApiRequest) -> tuple[int, int]:
        return self.wait_ms(request.parameters), known_index(request.parameters)

    def _may_share_round(self, request: ApiRequest, service: str | None, wait: Wait, known: int) -> bool:
        """Whether a query may begin to wait on the local state, before its quorum round.

        It may not if the round could decide whether it is refused: a lagging member may not know its index, its
        datacenter or its permission yet, and a member without a leader may have to refuse at once.
        """
        if request.parsed(self.read_options) != self._rounds.options or wait.wait_s < SHARED_ROUND_WAIT_S_MIN:
            return False
        status = self._deps.node.serving_status()
        return (
            status.known_leader
            and is_current(status)
            and known <= _index_of(self._catalog.revision)
            and self._is_own_datacenter(request.parameters.get("dc"))
            and (service is None or may_read(request.grant.read_scope, service))
        )

    async def _has_to_wait(
        self,
        request: ApiRequest,
        service: str | None,
        named: str | None,
        names: ServiceNames | None,
        wait: Wait,
        known: int,
    ) -> bool:
        """Whether the client has the current body. The result holds until the caller's next await."""
        if known > _index_of(self._catalog.revision):
            return False  # a quorum has confirmed that the index comes from another cluster
        is_up_to_date = self._consul_index(service, named) <= known
        if names is None:
            return is_up_to_date
        if not is_up_to_date and wait.wait_s > OUTDATED_WAIT_S_MAX:
            return False
        await names.refresh()
        return not names.may_differ_since(known - 1, request.grant.read_scope)

    def _result(
        self,
        request: ApiRequest,
        read: ReadResult,
        service: str | None,
        region: str | None,
        min_revision: int | None = None,
    ) -> BlockingRead:
        """Describe the current state for a response."""
        named = region or self._imports.region_named_by(service)
        scope = request.grant.pin_scope() if service is None else None
        if named is not None:
            imports = self._imports.of_regions([named], self._deps.options.read(request).max_stale_ms)
        elif service is None:
            imports = self._imports.of_list((), scope=scope)
        else:
            imports = self._imports.of_services([service])
        index = self._consul_index(service, named)
        return BlockingRead(read.with_imports(imports), index, region, service, min_revision)

    def basis(
        self,
        request: ApiRequest,
        result: BlockingRead,
        version: Callable[[], Hashable],
        record: Callable[[], None] | None = None,
    ) -> ReadBasis | None:
        """As ``basis_of``. ``version`` must cover ``X-Consul-Index``."""
        if asks_to_wait(request) or not self._is_own_datacenter(request.parameters.get("dc")):
            return None
        basis = basis_of(self._deps, request.parsed(self.read_options), result.read, version, record)
        if basis is not None:
            basis.status_headers = _status_headers
        return basis

    def service_headers_version(self, service: str) -> Hashable:
        """A value that changes with the index of a service, and with the imports that its headers name."""
        named = self._imports.region_named_by(service)
        return self._consul_index(service, named), self._imports.of_services([service])

    def showing(self, result: BlockingRead, revision: int | None) -> BlockingRead:
        """Adapt ``result`` to a body that shows ``revision``. With a higher index, the client would miss changes."""
        if revision is None or revision >= result.read.revision:
            return result
        index = min(result.consul_index, _index_of(revision))
        return result._replace(read=replace(result.read, revision=revision), consul_index=index)

    def _compared_bodies(
        self, request: ApiRequest, service: str | None, region: str | None, bodies: Sequence[Describe | None]
    ) -> list[Content]:
        """The bodies whose digests a blocking query compares. Empty if that is too expensive."""
        # No digest with a filter: it may be expensive, and would run outside the request's time and memory limits.
        if "filter" in request.parameters or self._size_of(service, region) > DIGEST_INSTANCES_MAX:
            return []
        return [describe(region, service) for describe in bodies if describe is not None]

    def _size_of(self, service: str | None, region: str | None) -> int:
        """An upper bound on the number of instances that a response is built from."""
        if service is None:
            return self._catalog.instance_count([region] if region else ())
        return len(self._catalog.whole_service(service) or ())

    def wait_ms(self, query: Mapping[str, str]) -> int:
        asked_ns = nanoseconds_of("wait", query["wait"]) if query.get("wait") else 0
        return min(asked_ns // 1_000_000 if asked_ns > 0 else WAIT_MS, self._deps.settings.watch_wait_ms_max)

    async def read_again(self) -> ReadResult:
        """Read after a wait, without another read barrier: the state was current, and has only advanced."""
        return await wait_for_read(self._deps, STALE)

    def read_options_after(self, request: ApiRequest, seen_revision: int) -> ReadOptions:
        """The options of a read whose client has already seen a revision, perhaps on another member.

        If this member has not applied that revision, its local state would take the client back in time, even with
        ``stale``. Only a quorum can tell whether the member lags, or the revision is from another cluster.
        """
        options = request.parsed(self.read_options)
        if seen_revision <= self._catalog.revision:
            return options
        return ReadOptions("linearizable", 0, None, self._deps.options.default_deadline)

    def read_options(self, request: ApiRequest) -> ReadOptions:
        """Validate the parameters of a read, and translate its consistency mode.

        Requests with ``cached`` or ``max_stale`` get the default, a linearizable read, which satisfies both.
        """
        reject_unsupported(request)
        query = request.parameters
        for name in ("stale", "cached"):
            if name in query and "consistent" in query:
                raise bad_request(f"{name}: cannot be combined with consistent")
        bounded = nanoseconds_of("max_stale", query.get("max_stale") or "0") > 0
        if "stale" in query and not bounded:
            return STALE
        may_fall_back = "consistent" not in query and not bounded
        return ReadOptions("linearizable", 0, None, self._deps.options.default_deadline, may_fall_back=may_fall_back)

    def _consul_index(self, service: str | None, region: str | None) -> int:
        """The index of a service, or of all local or imported ones."""
        catalog = self._catalog
        found = None if service is None else catalog.whole_service(service)
        if found is not None:
            revision = found.revision
        elif region is None:
            revision = catalog.newest_revision(LOCAL)
        else:
            revision = catalog.newest_revision(IMPORTED)
        topic = _node_topic(service, region)
        return _index_of(max(revision, 0 if topic is None else self._deps.layer.consul.nodes.revision(topic)))


def _index_of(revision: int) -> int:
    """Convert a revision to a Consul index.

    Clients treat 0 as no index, so revision 0 needs index 1, and the first change needs a higher one.
    """
    return revision + 1


def _node_topic(service: str | None, region: str | None) -> NodeTopic | None:
    """Which changes of catalog nodes affect a read: all of them for the whole catalog, and none for a remote region.

    A read of one service needs only ``shared``: the node changes that are not also published as service changes.
    """
    if region is not None:
        return None
    return "any" if service is None else "shared"
