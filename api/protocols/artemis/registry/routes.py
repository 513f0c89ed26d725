"""Handlers of register, heartbeat and unregister (``java-http.md`` 4.2 and 4.4, ``rust-http.md`` 1.2).

A write can be conditional: each instance or key may have ``expected_revision`` and ``expected_epoch`` (0: must not
exist). The epoch identifies an instance's lease. A request with exactly one instance may use ``If-Match: "<revision>"``
or ``If-None-Match: *`` instead.

Responses carry the values for the next conditional write: ``ETag`` and ``x-artemis-lease-epoch`` for a single instance,
and the current revision and epoch beside each conflict. After a registration of several instances,
``x-artemis-lease-epoch`` is the first instance's epoch and ``x-artemis-revision`` the last instance's revision. Epoch
and revision increase by one from each instance to the next.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from artemis.api.common.text import camel, shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, invalid_field
from artemis.api.http.options import WriteOptions, call_context
from artemis.api.http.responses import NOT_APPLIED, ApiResponse, Headers, Refusal
from artemis.api.protocols.artemis.registry.renewal_times import RENEWALS, RenewalTimes
from artemis.api.protocols.common.statuses import as_failure
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.protocols.dialects import FAILURE_CODES, Dialect, ResponseKind
from artemis.api.protocols.dialects.bodies import WriteBody
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_write
from artemis.api.service import crashes
from artemis.api.service.pacing import BEAT_MS
from artemis.api.service.registration.input_warnings import (
    WARNINGS_MAX,
    InputWarning,
    likely_field,
    likely_spelling,
    looks_usual,
    spellings_of,
    unknown_field,
    value_warnings,
)
from artemis.api.service.registration.service import WriteResult
from artemis.api.service.validation import InstanceSpec, PlacementRule, WritePolicy

NO_INSTANCES = "request.instances is null or empty."
CRASH = b"x-artemis-crash"
"""The header with which an unregistration reports a crash."""
UNUSUAL_MAX = 200
"""Maximum number of instances per request that are examined for suspicious values, at about 10 µs each."""
_LISTS = spellings_of(("instances",), {"instances": "services items"})

JAVA_POLICY = WritePolicy(require_url=True, check_port=False, ttl_field="leaseTtlMs")
RUST_POLICY = WritePolicy(default_ttl="snake_ttl_ms")
"""Clients of the Rust server decode 16-bit ports, and may leave the URL empty."""


class RegistryRoutes:
    """The write handlers. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies, placement: PlacementRule = "region-and-zone") -> None:
        self._deps = deps
        self._registration = deps.layer.registration
        self._java_policy = replace(JAVA_POLICY, placement=placement)
        self._rust_policy = replace(RUST_POLICY, placement=placement)

    async def register(self, request: DialectRequest) -> ApiResponse:
        options = self._deps.options.write(request)
        body = await parse_write(request, self._deps.settings)
        if not body.instances:
            return self._empty_write("register", request, body)
        call = call_context(request, options)
        policy = self._policy(request.dialect)
        specs = list(filter(None, body.instances))
        result = await self._registration.register(call, specs, policy, _if_match(options, body), ignored=body.ignored)
        headers = _registration_headers(result)
        if (hiding_nodes := self._deps.layer.hiding_nodes).may_exist:
            registered = (spec.to_instance() for spec in _accepted(specs, result))
            headers += warning_headers(self._deps, await hiding_nodes.warnings_about(registered))
        if not all(map(looks_usual, specs)):
            headers += warning_headers(self._deps, _value_warnings(specs, result))
        return self._respond("register", request, body, result, headers)

    async def unregister(self, request: DialectRequest) -> ApiResponse:
        options = self._deps.options.write(request)
        crash = _crash_of(request)
        body = await parse_write(request, self._deps.settings)
        if not body.instances and not body.keys:
            return self._empty_write("unregister", request, body)
        call = call_context(request, options)
        policy = self._policy(request.dialect)
        result = await self._registration.unregister(call, body.items, policy, _if_match(options, body), crash=crash)
        return self._respond("unregister", request, body, result, _conflict_headers(result))

    async def heartbeat(self, request: DialectRequest) -> ApiResponse:
        options = self._deps.options.write(request)
        body = await parse_write(request, self._deps.settings)
        if not body.instances and not body.keys:
            return self._empty_write("heartbeat", request, body)
        call = call_context(request, options)
        policy = self._policy(request.dialect)
        items = body.items
        expected_revision = _if_match(options, body)
        if RENEWALS in request.raw_headers:
            times = RenewalTimes(self._deps.layer.catalog, items)
            result = await self._registration.renew(call, items, policy, expected_revision)
            response = self._respond("heartbeat", request, body, result, times.headers(result.failures))
        else:
            result = await self._registration.renew(call, items, policy, expected_revision)
            response = self._respond("heartbeat", request, body, result)
            # Attach the renewed leases, so that ``http/repeats.py`` can serve an identical later heartbeat without this
            # handler, by renewing them and reusing this response.
            response.renewed = result.leases
        response.beat_header = self._beat_header
        return response

    def _beat_header(self, age_s: float) -> bytes:
        offset_ms = self._registration.renewals.pacer.announce(age_s)
        return b"x-artemis-beat: offset=%d, period=%d\r\n" % (offset_ms, BEAT_MS)

    def _policy(self, dialect: Dialect) -> WritePolicy:
        return self._rust_policy if dialect.strict else self._java_policy

    def _empty_write(self, kind: ResponseKind, request: DialectRequest, body: WriteBody) -> ApiResponse:
        # The Rust server accepted an empty list. Only its API had lists of keys, so those may be empty in any dialect.
        if body.keys is not None or (body.instances is not None and request.dialect.strict):
            result = WriteResult((), self._deps.layer.catalog.revision, 0, committed=False)
            return self._respond(kind, request, body, result)
        raise Refusal("bad-request", NO_INSTANCES, headers=warning_headers(self._deps, _field_warnings(body)))

    def _respond(
        self,
        kind: ResponseKind,
        request: DialectRequest,
        body: WriteBody,
        result: WriteResult,
        headers: Sequence[tuple[bytes, bytes]] = (),
    ) -> ApiResponse:
        if body.ignored or body.ignored_outside:
            headers = [*headers, *warning_headers(self._deps, _field_warnings(body))]
        response = ApiResponse(
            request.dialect.encode_write_result(kind, result.failures, by_key=bool(body.keys)),
            "partial_fail" if result.failures else "success",
            self._deps.node.serving_status(),
            result.revision,
            "linearizable" if result.committed else None,
            headers,
        )
        if result.applied or not result.failures:
            return response  # also after a partial failure: an HTTP error would claim that nothing has changed
        response.raw_headers[:0] = NOT_APPLIED
        first = result.failures[0]
        return as_failure(response, request, kind, FAILURE_CODES[first.reason], first.detail)


def _field_warnings(body: WriteBody) -> Iterator[InputWarning]:
    """Warn about the first few unknown fields, suggesting for each the field that the client probably meant."""
    names = dict.fromkeys(name for names in (body.ignored or {}).values() for name in names)
    for name in islice(names, WARNINGS_MAX):
        likely = likely_field(name)
        yield unknown_field(name, camel(likely) if likely and body.naming == "camel" else likely)
    for name in body.ignored_outside:
        is_list = likely_spelling(name, _LISTS) is not None
        likely = "instances" if is_list else likely_field(name)
        yield unknown_field(name, likely if is_list or likely is None else f"instances[].{likely}")


def _accepted(specs: Sequence[InstanceSpec], result: WriteResult) -> Iterator[InstanceSpec]:
    failed = {id(failure.item) for failure in result.failures}
    return (spec for spec in specs if id(spec) not in failed)


def _value_warnings(specs: Sequence[InstanceSpec], result: WriteResult) -> Iterator[InputWarning]:
    """Warnings about suspicious values, for up to ``UNUSUAL_MAX`` of the successfully registered instances."""
    unusual = (spec for spec in _accepted(specs, result) if not looks_usual(spec))
    return (warning for spec in islice(unusual, UNUSUAL_MAX) for warning in value_warnings(spec))


def _crash_of(request: DialectRequest) -> str | None:
    """The crash that an unregistration reports, if any. Raises ``HTTPException`` (400)."""
    if CRASH not in request.raw_headers:
        return None
    crash = request.raw_headers[CRASH].decode("latin-1").strip()
    if not crashes.is_valid(crash):
        raise invalid_field(CRASH.decode(), f"{crashes.RULE}, not {shown(crash)}")
    return crash


def _if_match(options: WriteOptions, body: WriteBody) -> int | None:
    """The revision that the headers expect. Raises ``HTTPException`` (400) if they do not fit the body."""
    if options.expected_revision is None:
        return None
    items = body.items
    if len(items) != 1:
        raise bad_request(
            f"If-Match, If-None-Match: the request must name one instance, not {len(items)}; set expected_revision in "
            "each instance instead"
        )
    if items[0].expected_revision is not None or items[0].expected_epoch is not None:
        raise bad_request("If-Match, If-None-Match: cannot be combined with expected_revision or expected_epoch")
    return options.expected_revision


def _registration_headers(result: WriteResult) -> Headers:
    """The values that a conditional write has to expect after this registration."""
    if not result.first_epoch:
        return _conflict_headers(result)
    if result.applied > 1:  # an ETag would describe only one of the instances
        return [_epoch_header(result.first_epoch)]
    return [_etag_header(result.revision), _epoch_header(result.first_epoch)]


def _conflict_headers(result: WriteResult) -> Headers:
    """The current revision and epoch, if only one instance was proposed, its condition failed, and it exists."""
    conflicts = [failure.conflict for failure in result.failures if failure.conflict is not None]
    if result.applied or len(conflicts) != 1 or not conflicts[0].epoch:
        return []
    return [_etag_header(conflicts[0].revision), _epoch_header(conflicts[0].epoch)]


def _etag_header(revision: int) -> tuple[bytes, bytes]:
    return b"etag", b'"%d"' % revision


def _epoch_header(epoch: int) -> tuple[bytes, bytes]:
    return b"x-artemis-lease-epoch", b"%d" % epoch
