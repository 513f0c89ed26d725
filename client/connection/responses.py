"""Parses each HTTP response into a value, an error for the caller, or a reason to try another node. No IO."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Generic, Literal, TypeVar, get_args
from urllib.parse import unquote

import msgspec

from artemis.client import error_messages
from artemis.client.connection import wire
from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.transport_errors import PASS_CA
from artemis.client.connection.wire import BaseResponse, RegistryResponse, WireFailedInstance, from_wire
from artemis.client.errors import BelowMinimum, ConditionFailed, Refused, ServiceDenied
from artemis.client.results import (
    ImportStatus,
    InstanceVersion,
    Provenance,
    Reply,
    RoutedGroup,
    Service,
    Services,
    WatchChanges,
    WatchedChange,
)
from artemis.common.overrides import with_advice
from artemis.errors import ArtemisError, InvalidInput, ReasonCode, RequestIdReused
from artemis.model import InstanceKey, canonical, key_of

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
R = TypeVar("R", bound=BaseResponse | wire.SnakeResponse)

RETRYABLE_CODES = frozenset({"service-unavailable", "rate-limited", "internal-service-error", "unknown"})
"""Error codes that are specific to one node. For any other code, every node would respond the same way."""
DENIED_SERVICE = "x-artemis-denied-service"
RETRYABLE_HTTP = frozenset({408, 425, 429})
"""HTTP status codes below 500 that are specific to one node."""
AGE_UNKNOWN_MS = 9_007_199_254_740
"""2**53 microseconds: the age that nodes report when they cannot prove one."""

_REASON_CODES: dict[str, ReasonCode] = {code: code for code in get_args(ReasonCode)}
_PLAIN_ROUTES = re.compile(r"/api/(?:sessions|locks|primaries|keys)(?:/|$)")
_WARNING = re.compile(r'299 artemis "((?:[^"\\]|\\.){0,1000})"')


class _ErrorBody(msgspec.Struct):
    message: str = ""
    code: str | None = None


class _BelowMinimumBody(msgspec.Struct):
    code: Literal["below-minimum"]
    remaining: dict[str, int]


@dataclass(frozen=True, slots=True)
class Accepted(Generic[T_co]):
    """The request succeeded."""

    value: T_co
    provenance: Provenance


@dataclass(frozen=True, slots=True)
class Retryable:
    """The request failed on this node, but may succeed on another."""

    reason: str
    reason_code: ReasonCode | None = None


ParseResult = Accepted[T] | ArtemisError | Retryable
Parser = Callable[[HttpResponse, str], ParseResult[T]]
"""Takes a response and the URL of the node that sent it."""


class Compacted:
    """The result of a poll from a revision that the node no longer retains."""


PollResult = WatchChanges | Compacted
WatchResult = PollResult | Services
"""The result of either request that a watch makes: a poll or a full read."""


@dataclass(frozen=True, kw_only=True, slots=True)
class FailedInstance:
    """One instance that the registry did not accept."""

    key: InstanceKey | None
    code: str
    message: str
    present: InstanceVersion | None = None
    """The current registration, if a precondition failed."""
    definite: bool = True
    """False if an earlier attempt of the same request may have been applied."""

    @property
    def is_conflict(self) -> bool:
        """Whether a precondition failed, because another registration exists or none does."""
        return self.code == "condition-failed"

    @property
    def is_replaced(self) -> bool:
        """Whether another registration has replaced the expected one."""
        return self.is_conflict and self.present is not None and self.present.epoch > 0

    @property
    def is_gone(self) -> bool:
        """Whether the expected registration no longer exists. The Java and Rust servers may report ``unknown``."""
        return self.code in ("data-not-found", "unknown") or self.is_conflict

    def to_error(self) -> ArtemisError:
        """Convert the failure to ``InvalidInput``, ``ConditionFailed`` or ``Refused``."""
        error = self._classify()
        error.definite = self.definite
        return error

    def _classify(self) -> ArtemisError:
        if self.is_conflict:
            present = self.present or InstanceVersion(0, 0)
            return ConditionFailed(self.code, self.message, revision=present.revision, epoch=present.epoch)
        # Like the Java server, whose clients expect it, nodes report an invalid field as internal-service-error.
        # Only the message distinguishes it from a real internal error.
        invalid = error_messages.invalid_instance_field(self.message)
        if invalid is not None and self.code in ("internal-service-error", "bad-request"):
            return invalid
        if self.code == "bad-request":
            return InvalidInput("instance", self.message)
        return Refused(self.code, self.message)


def make_parser(
    response_type: type[R], accept: Callable[[R, Provenance, HttpResponse], T], *, empty_on_not_found: bool = False
) -> Parser[T]:
    """Build a parser for responses of ``response_type``.

    ``accept`` turns a successful response into the value of the call, or raises ``ArtemisError`` to reject it. With
    ``empty_on_not_found``, the error code ``data-not-found`` counts as an empty result.
    """
    decode = msgspec.json.Decoder(response_type, strict=False).decode

    def parse(raw: HttpResponse, node: str) -> ParseResult[T]:
        try:
            response = decode(raw.body)
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            return _classify_http_status(raw) or _unreadable(exc)
        # The code in the body says more than an error status, which several codes share.
        if response.response_status.status != "fail" and (http_error := _classify_http_status(raw)):
            return http_error
        try:
            status = response.response_status
            code = status.error_code or "unknown"
            if status.status == "fail" and not (empty_on_not_found and code == "data-not-found"):
                if denied := raw.headers.get(DENIED_SERVICE):
                    return ServiceDenied(code, status.message or "", service_id=unquote(denied))
                return _classify_error_code(raw, code, status.message or "")
            provenance = parse_provenance(raw, node)
            if status.status == "partial_fail":
                # A node may have rejected the items without going through the log. The revision may then be old, so do
                # not treat the response as linearizable.
                provenance = replace(provenance, consistency=None)
            return Accepted(accept(response, provenance, raw), provenance)
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            return _unreadable(exc)
        except ArtemisError as exc:
            return exc

    return parse


def make_plain_parser(response_type: type[T]) -> Parser[T]:
    """Build a parser for the routes of locks and keys, which report errors by HTTP status and have no envelope."""

    def parse(raw: HttpResponse, node: str) -> ParseResult[T]:
        try:
            if raw.status == 200:
                return Accepted(msgspec.json.decode(raw.body, type=response_type), parse_provenance(raw, node))
            error = msgspec.json.decode(raw.body, type=_ErrorBody)
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            return _classify_http_status(raw) or _unreadable(exc)
        if error.code is not None and raw.status in (404, 409, 410):
            return _classify_error_code(raw, error.code, error.message)
        if raw.status == 404:  # during a rolling upgrade, another node may know the route
            return Retryable(f"HTTP 404 {error.message}".rstrip(), _reason_code(raw))
        return _classify_http_status(raw) or Retryable(f"HTTP {raw.status}")

    return parse


def reply_parser(path: str) -> Parser[Reply]:
    """Return the parser for any route below ``/api/``, given its path."""
    if not _PLAIN_ROUTES.search(path):
        return parse_reply

    def parse(raw: HttpResponse, node: str) -> ParseResult[Reply]:
        result = make_plain_parser(dict[str, Any])(raw, node)
        if not isinstance(result, Accepted):
            return result
        return Accepted(Reply(content=result.value, **_fields(result.provenance)), result.provenance)

    return parse


def parse_known_leader(raw: HttpResponse, node: str) -> ParseResult[bool]:
    """Read whether a node has a leader from the headers of any response, even of an error."""
    if raw.status >= 500:
        return Retryable(f"HTTP {raw.status}")
    return Accepted(raw.headers.get("x-artemis-known-leader") == "true", parse_provenance(raw, node))


def decode_failures(response: RegistryResponse) -> tuple[FailedInstance, ...]:
    return tuple(
        FailedInstance(
            key=_failed_key(failed),
            code=failed.error_code or "unknown",
            message=failed.error_message or "",
            present=InstanceVersion(failed.current_revision or 0, failed.current_epoch or 0)
            if failed.error_code == "condition-failed"
            else None,
        )
        for failed in response.failed_instances or ()
    )


def decode_versions(raw: HttpResponse, count: int) -> list[InstanceVersion | None]:
    """Return the versions of the ``count`` instances that one request registered, in request order.

    The headers carry the revision of the last instance and the epoch of the first; both increase by one per instance.
    The Java and Rust servers send neither.
    """
    revision = raw.headers.get("x-artemis-revision", "") if count > 1 else raw.headers.get("etag", "").strip('"')
    epoch = raw.headers.get("x-artemis-lease-epoch", "")
    if not (revision.isascii() and revision.isdecimal() and epoch.isascii() and epoch.isdecimal()):
        return [None] * count
    return [InstanceVersion(int(revision) - count + 1 + number, int(epoch) + number) for number in range(count)]


def decode_warnings(raw: HttpResponse) -> list[str]:
    """Return the texts of a node's ``Warning`` headers, which arrive joined by commas. Those of proxies are ignored."""
    return [re.sub(r"\\(.)", r"\1", text) for text in _WARNING.findall(raw.headers.get("warning", ""))]


def decode_move(line: bytes) -> str | None:
    """Return the node URL to which a line of a streamed watch redirects the client. ``line`` must be valid JSON."""
    if b'"moveTo"' not in line:
        return None
    url = msgspec.json.decode(line).get("moveTo")
    return url if isinstance(url, str) else None


def is_not_applied(raw: HttpResponse) -> bool:
    """Whether the node guarantees that the failed write will never be applied."""
    return raw.headers.get("x-artemis-outcome") == "not-applied"


def _classify_http_status(raw: HttpResponse) -> Retryable | ArtemisError | None:
    """Return the error that the HTTP status of a response stands for; None for 200."""
    if raw.status == 200:
        return None
    text = _error_message(raw.body)
    if raw.status >= 500 or raw.status in RETRYABLE_HTTP:
        reason_code = _reason_code(raw)
        if reason_code == "tls-required":  # the node's message is for any client, so it names no option
            text = f"this port requires TLS; use https:// and {PASS_CA}"
        return Retryable(f"HTTP {raw.status} {text}".rstrip(), reason_code)
    if raw.status in (400, 422):
        return _invalid_input(raw, text or "not understood (HTTP 400)")
    if denied := raw.headers.get(DENIED_SERVICE):
        return ServiceDenied(f"http-{raw.status}", text, service_id=unquote(denied))
    if raw.status == 409:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # then it is another kind of conflict
            body = msgspec.json.decode(raw.body, type=_BelowMinimumBody)
            return BelowMinimum(body.code, text, remaining=body.remaining)
    return _refused(raw, f"http-{raw.status}", text)


def _unreadable(cause: Exception) -> Retryable:
    """A proxy's page or a truncated response says nothing about the request."""
    return Retryable(f"unreadable response: {cause}")


def _error_message(body: bytes) -> str:
    """Return the ``message`` of an error body, or else the start of the body."""
    try:
        message = msgspec.json.decode(body, type=_ErrorBody).message
    except (msgspec.DecodeError, UnicodeDecodeError):
        message = ""
    return message or body[:300].decode("utf-8", "replace").strip()


def _reason_code(raw: HttpResponse) -> ReasonCode | None:
    """Return the reason code of an error response. A code that only later versions know counts as none."""
    return _REASON_CODES.get(raw.headers.get("x-artemis-reason", ""))


def _invalid_input(raw: HttpResponse, message: str) -> InvalidInput:
    message = with_advice(message, _reason_code(raw), "python")
    if field := raw.headers.get("x-artemis-invalid-field"):
        error = InvalidInput(field, message.removeprefix(f"{field}: "))
    else:
        error = error_messages.invalid_input(message)
    error.reason_code = _reason_code(raw)
    return error


def _refused(raw: HttpResponse, code: str, message: str) -> Refused:
    error = Refused(code, with_advice(message, _reason_code(raw), "python"))
    error.reason_code = _reason_code(raw)
    return error


def _classify_error_code(raw: HttpResponse, code: str, message: str) -> Retryable | ArtemisError:
    if code in RETRYABLE_CODES:
        message = error_messages.without_java_status(message)
        return Retryable(f"{code}: {message}" if message else code, _reason_code(raw))
    if code == "request-id-reused":
        return RequestIdReused(message)
    if code == "bad-request":
        return _invalid_input(raw, message)
    return _refused(raw, code, message)


def _failed_key(failed: WireFailedInstance) -> InstanceKey | None:
    return key_of(from_wire(failed.instance)) if failed.instance is not None else None


def parse_provenance(raw: HttpResponse, node: str) -> Provenance:
    """Read the origin and consistency of a response from its headers. ``node`` is the URL that was asked."""
    headers = raw.headers
    return Provenance(
        node=headers.get("x-artemis-node") or node,
        revision=_parse_revision(headers.get("x-artemis-revision", "")),
        consistency=headers.get("x-artemis-consistency"),
        age_ms=_parse_age(headers.get("x-artemis-apply-lag-ms", "")),
    )


def decode_imports(raw: HttpResponse) -> dict[str, ImportStatus]:
    """Parse the headers ``x-artemis-import: eu;state=current;age-ms=840;revision=4711``, which arrive joined by commas.

    Unknown parameters are ignored.
    """
    imports: dict[str, ImportStatus] = {}
    for value in filter(None, raw.headers.get("x-artemis-import", "").split(",")):
        region, *parameters = (part.strip() for part in value.split(";"))
        given = dict(parameter.partition("=")[::2] for parameter in parameters)
        age_ms, revision = _parse_age(given.get("age-ms", "")), _parse_revision(given.get("revision", ""))
        imports[region] = ImportStatus(given.get("state", ""), age_ms, revision)
    return imports


def _parse_revision(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() else None


def _parse_age(text: str) -> float | None:
    try:
        age_ms = float(text)
    except ValueError:
        return None
    return age_ms if age_ms < AGE_UNKNOWN_MS else None


def _fields(provenance: Provenance) -> dict[str, Any]:
    return {name: getattr(provenance, name) for name in Provenance.__slots__}


def decode_service(
    found: wire.WireService, provenance: Provenance, imports: Mapping[str, ImportStatus] = {}
) -> Service:
    """Convert a service. ``imports`` are those of the whole response, which may have other services too."""
    versions = [
        InstanceVersion(instance.revision, instance.lease_epoch)
        for instance in found.instances or ()
        if instance.revision is not None and instance.lease_epoch is not None
    ]
    return Service(
        service_id=found.service_id,
        instances=tuple(map(from_wire, found.instances or ())),
        versions=tuple(versions),
        routes={
            canonical(rule.route_id): tuple(
                RoutedGroup(group.group_key, group.weight, tuple(group.instance_ids or ()), rule.by_name)
                for group in rule.groups or ()
            )
            for rule in found.route_rules or ()
        },
        held=frozenset(key_of(from_wire(instance)) for instance in found.instances or () if instance.held),
        imports=_imports_of(found, imports) if imports else {},
        **_fields(provenance),
    )


def _imports_of(service: wire.WireService, imports: Mapping[str, ImportStatus]) -> dict[str, ImportStatus]:
    """Select the regions that the id of the service or of one of its instances ends with."""
    ids = (service.service_id, *(instance.instance_id or "" for instance in service.instances or ()))
    regions = {canonical(each.rpartition("@")[2]) for each in ids if "@" in each}
    return {region: status for region, status in imports.items() if region in regions}


def _accept_services(response: wire.ServicesResponse, provenance: Provenance, raw: HttpResponse) -> Services:
    imports = decode_imports(raw)
    services = tuple(decode_service(found, provenance, imports) for found in response.services or ())
    return Services(services=services, **_fields(provenance))


def _accept_reply(_: wire.SnakeResponse, provenance: Provenance, raw: HttpResponse) -> Reply:
    content = msgspec.json.decode(raw.body)
    del content["response_status"]
    return Reply(content=content, warnings=tuple(decode_warnings(raw)), **_fields(provenance))


def _accept_changes(response: wire.WatchResponse, *_: object) -> PollResult:
    if response.compacted:
        return Compacted()
    changes = tuple(
        WatchedChange(
            revision=change.revision,
            type=change.change_type,
            instance=from_wire(change.instance),
            time_ms=change.change_time,
            because=change.because,
        )
        for change in response.changes or ()
    )
    return WatchChanges(changes=changes, revision=response.revision)


parse_services = make_parser(wire.ServicesResponse, _accept_services)
parse_members = make_parser(
    wire.NodesResponse, lambda response, *_: wire.decode_members(response), empty_on_not_found=True
)
parse_reply = make_parser(wire.SnakeResponse, _accept_reply)
"""Parses any snake_case response into a ``Reply`` with its whole content."""
parse_poll: Parser[PollResult] = make_parser(wire.WatchResponse, _accept_changes, empty_on_not_found=True)
