"""The parameters that Consul's reads share: datacenter, consistency and blocking.

``?index=N`` waits until the result has changed since that index. An error is never an empty result, so that clients
keep what they had. ``?dc=`` names this cluster's region, or an imported one, which is read from the local copy.

For an imported region, a ``consistent`` read gets HTTP 500 and a write 403. ``X-Consul-LastContact`` describes this
node, not the age of the copy. The nodes of remote instances are listed only with ``dc``. An instance that a failover
has added keeps the ``@region`` in its ``ID``, and has that region as its ``Datacenter``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

from msgspec import Struct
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
from artemis.api.service.context import Deadline
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.feed import NodeTopic
from artemis.api.service.discovery.rounds import SharedRound, SharedRounds
from artemis.changes import IMPORTED, LOCAL
from artemis.consensus.status import ServingStatus
from artemis.model import canonical

WAIT_MS = 300_000
STALE = ReadOptions("stale", 0, None, Deadline(1))

DIGEST_INSTANCES_MAX = 5_000
"""Above this many instances, a blocking query returns on every change instead of comparing digests of its body. Most
changes affect such a response anyway."""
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


class _Subject(Struct, frozen=True, gc=False):
    """What a read of the catalog names. The first two fields are those of ``BlockingRead``."""

    region: str | None
    service_id: str | None
    imported_from: str | None
    """The region that ``dc`` or the id of the service names."""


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


def status_headers(status: ServingStatus) -> bytes:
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
        self._catalog = deps.layer.catalog
        self._imports = deps.layer.imports
        self.datacenter = deps.settings.region_id or REGION
        default = ReadOptions("linearizable", 0, None, deps.options.default_deadline, may_fall_back=True)
        self._rounds = SharedRounds(deps.node, deps.layer.consistency, default)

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

    def blocking(
        self,
        request: ApiRequest,
        service: str | None = None,
        *,
        describe: Describe | None = None,
        also: Describe | None = None,
        passing: bool | None = None,
    ) -> Awaitable[BlockingRead]:
        """A read of the catalog. If the request names the current index, it waits for a change first.

        ``service``: wait only for changes of this service and of nodes.
        ``describe``: keep waiting through changes that leave this body the same.
        ``also``: a body that is not sent, but whose changes end the wait too.
        ``passing``: whether the client asked only for passing instances. It is only recorded, for the list of readers.
        """
        wait_ms, known = request.parsed(self._wait_and_index)
        if not known:
            return self._read_now(request, service, passing)
        return self._wait_for_body(request, Wait(self._deps, request, wait_ms), known, service, passing, describe, also)

    def blocking_names(
        self, request: ApiRequest, lists: ServiceNameLists, describe: Describe
    ) -> Awaitable[BlockingRead]:
        """As ``blocking``, for one of the ``lists`` of all services, which report their own changes."""
        wait_ms, known = request.parsed(self._wait_and_index)
        if not known:
            return self._read_now(request)
        return self._wait_for_names(request, Wait(self._deps, request, wait_ms), known, lists, describe)

    def _wait_and_index(self, request: ApiRequest) -> tuple[int, int]:
        return self.wait_ms(request.parameters), known_index(request.parameters)

    async def _read_now(
        self, request: ApiRequest, service: str | None = None, passing: bool | None = None
    ) -> BlockingRead:
        """Serve a request without an index."""
        read = await self._wait_for_read(request)
        return self._result(request, read, self._begin_read(request, service, passing, watching=False))

    async def _wait_for_body(
        self,
        request: ApiRequest,
        wait: Wait,
        known: int,
        service: str | None,
        passing: bool | None,
        describe: Describe | None,
        also: Describe | None,
    ) -> BlockingRead:
        """Wait until the index exceeds the ``known`` one, and the digest of a body differs."""
        read = await self._round_before_wait(request, wait, known, service)
        subject = self._begin_read(request, service, passing, watching=True)
        index = partial(self._consul_index, subject.service_id, subject.imported_from)
        if self._is_from_another_cluster(known) or index() > known:
            return self._result(request, read or await self._wait_for_read(request), subject)

        quorum_round = read or self._rounds.join()
        watched = None if subject.service_id is None else [canonical(subject.service_id)]
        nodes = _node_topic(subject.service_id, subject.imported_from)
        bodies = partial(self._compared_bodies, request, subject.service_id, subject.region, (describe, also))
        await wait.for_other_body(watched, subject.region, nodes, index, bodies)
        if describe is not None:
            await wait.for_expiry(describe(subject.region, subject.service_id))
        return await self._read_after_wait(request, wait, quorum_round, subject)

    async def _wait_for_names(
        self, request: ApiRequest, wait: Wait, known: int, lists: ServiceNameLists, describe: Describe
    ) -> BlockingRead:
        """Wait until the list of services may differ from that at the ``known`` index."""
        read = await self._round_before_wait(request, wait, known, None)
        subject = self._begin_read(request, None, None, watching=True)
        names = lists.of(subject.region)
        if not await self._has_current_names(request, wait, known, names, subject):
            return self._result(request, read or await self._wait_for_read(request), subject)

        quorum_round = read or self._rounds.join()
        await wait.for_other_names(names, subject.region)
        await wait.for_expiry(describe(subject.region, None))
        return await self._read_after_wait(request, wait, quorum_round, subject)

    async def _has_current_names(
        self, request: ApiRequest, wait: Wait, known: int, names: ServiceNames, subject: _Subject
    ) -> bool:
        """Whether the client has the current list of services. The result holds until the caller's next await."""
        if self._is_from_another_cluster(known):
            return False
        if self._consul_index(None, subject.imported_from) > known and wait.wait_s > OUTDATED_WAIT_S_MAX:
            return False
        await names.refresh()
        return not names.may_differ_since(known - 1, request.grant.read_scope)

    def _is_from_another_cluster(self, known: int) -> bool:
        """Whether an index is too high. Ask after ``_round_before_wait``, which rules out that this member lags."""
        return known > _index_of(self._catalog.revision)

    async def _round_before_wait(
        self, request: ApiRequest, wait: Wait, known: int, service: str | None
    ) -> ReadResult | None:
        """Have the quorum round of a blocking query now. Returns None instead if it can share one during its wait."""
        if self._rounds.may_share(
            request.parsed(self.read_options),
            wait.wait_s,
            seen_revision=known - 1,
            names_other_region=not self._is_own_datacenter(request.parameters.get("dc")),
            service_id=service,
            scope=request.grant.read_scope,
        ):
            return None
        read = await self._wait_for_read(request, seen_revision=known - 1)
        if read.level == "stale":
            wait.restart()  # a member that lags has the whole wait to catch up
        return read

    def _begin_read(
        self, request: ApiRequest, service: str | None, passing: bool | None, *, watching: bool
    ) -> _Subject:
        """Resolve the datacenter and the service of a request, check that it may read them, and record the reader."""
        query = request.parameters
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
            self._deps.readers.record(request, "consul", (service,), watching=watching, passing=passing)
        return _Subject(region, service, named)

    async def _read_after_wait(
        self, request: ApiRequest, wait: Wait, quorum_round: ReadResult | SharedRound, subject: _Subject
    ) -> BlockingRead:
        """Read once the query's ``quorum_round`` has ended: its own from before the wait, or a shared one."""
        confirmed = quorum_round.revision if isinstance(quorum_round, ReadResult) else await quorum_round.finish()
        if confirmed is None:  # the shared round has failed, so the query has its own, or gets its error
            confirmed = (await self._wait_for_read(request)).revision
        read = await self.read_again()
        verify(request.grant)
        self.region_of(request.parameters.get("dc"))  # the import may have been removed during the wait
        return self._result(request, read, subject, confirmed if wait.has_expired else None)

    def _result(
        self, request: ApiRequest, read: ReadResult, subject: _Subject, min_revision: int | None = None
    ) -> BlockingRead:
        """Describe the current state for a response."""
        service = subject.service_id
        named = subject.region or self._imports.region_named_by(service)  # a wait may have changed the imports
        scope = request.grant.pin_scope() if service is None else None
        if named is not None:
            imports = self._imports.of_regions([named], self._deps.options.read(request).max_stale_ms)
        elif service is None:
            imports = self._imports.of_list((), scope=scope)
        else:
            imports = self._imports.of_services([service])
        index = self._consul_index(service, named)
        return BlockingRead(read.with_imports(imports), index, subject.region, service, min_revision)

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
            basis.status_headers = status_headers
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
