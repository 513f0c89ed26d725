"""Resolves a health check and its instance to the target that members probe."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from typing import Literal, NamedTuple
from urllib.parse import quote, unquote_to_bytes

import msgspec
from msgspec.structs import replace

from artemis.api.common.checks.networks import CheckNetworks, is_loopback
from artemis.api.common.endpoints import DEFAULT_PORTS, PORT_MAX, address_of, endpoint_of, parse_host
from artemis.checks.definitions import CheckDefinition, validate_definitions
from artemis.errors import InvalidInput
from artemis.model import Instance

_AUTHORITY = re.compile(r"(?:\[([0-9A-Fa-f.]*:[0-9A-Fa-f:.]*)\]|([^\s\[\]:@]+))(?::([0-9]{0,5}))?")
_HTTP_URL = re.compile(r"(https?)://([^/?#]*)(.*)", re.I | re.S | re.A)
_UNESCAPED = "!$%&'()*+,/:;=?@[]|"
"""Characters of a path or query that are sent as they are, besides letters, digits and ``_.-~``."""


class CheckTarget(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """Everything that one probe needs. ``str`` and ``repr`` never show header values or the query."""

    type: Literal["http", "tcp", "grpc"]
    host: str
    """An IP address, IPv6 without brackets, or a host name."""
    is_name: bool
    port: int
    tls: bool = False
    tls_server_name: str | None = None
    tls_skip_verify: bool = False
    timeout_ms: int = 2_000
    method: str = "GET"
    path: str = "/"
    """Path and query, percent-encoded."""
    headers: tuple[tuple[str, str], ...] = ()
    service: str = ""
    follow_redirects: bool = True
    written_host: str | None = None
    """The local host in the definition, such as ``localhost``, if it was replaced by the instance's host. Else None."""

    @property
    def request_host(self) -> str:
        """The host for the ``Host`` header and for TLS. Only the connection goes to ``host``."""
        return self.written_host or self.host

    @property
    def address(self) -> str:
        """``host:port``, with IPv6 in brackets."""
        return address_of(self.host, self.port)

    def __str__(self) -> str:
        """For people: ``http://10.0.0.9:80/health``, ``10.0.0.9:5432``, or ``10.0.0.9:50051/orders`` for gRPC."""
        if self.type == "http":
            return f"{'https' if self.tls else 'http'}://{self.address}{self.path.partition('?')[0]}"
        return f"{self.address}/{self.service}" if self.service else self.address

    def __repr__(self) -> str:
        return f"<{self.type} {self}>"


class Location(NamedTuple):
    """Where a URL or an address points."""

    host: str
    is_name: bool
    port: int
    tls: bool
    path: str = "/"


def validate_checks(definitions: Sequence[CheckDefinition], instance: Instance, networks: CheckNetworks) -> None:
    """Validate the checks of a registration. Raises ``InvalidInput`` with a field such as ``checks[0].url``.

    A host name is accepted without resolving it. Each probe resolves it and checks the result against ``networks``.
    """
    validate_definitions(definitions)
    for index, definition in enumerate(definitions):
        if not definition.is_probed:
            continue
        prefix = f"checks[{index}]"
        if not networks:
            raise InvalidInput(prefix, f"{definition.type} checks are disabled, because check_networks is not set")
        try:
            target = resolve_target(definition, instance)
        except InvalidInput as exc:
            raise InvalidInput(f"{prefix}.{exc.field}", exc.rule) from None
        if not target.is_name and (refusal := networks.refusal(target.host)):
            field = "url" if definition.type == "http" else "address"
            raise InvalidInput(f"{prefix}.{field}", f"{target.host} {refusal}")


def resolve_target(definition: CheckDefinition, instance: Instance) -> CheckTarget:
    """Return what to probe for an HTTP, TCP or gRPC check. Raises ``InvalidInput``."""
    if definition.type == "ttl":
        raise InvalidInput("type", "a check of type ttl is not probed")
    is_http = definition.type == "http"
    location = _http_location(definition, instance) if is_http else _socket_location(definition, instance)
    written_host = None
    if _is_local(location):
        # Such a check was written for an agent on the instance's machine, so probe that machine and not this member's
        # loopback interface.
        own = _instance_location(instance, "url" if is_http else "address")
        written_host, location = location.host, location._replace(host=own.host, is_name=own.is_name)
    if definition.tls_server_name is not None:
        if _parse_host(definition.tls_server_name) is None:
            raise InvalidInput("tls_server_name", "must be a host name or an IP address")
        if not location.tls:
            raise InvalidInput("tls_server_name", "requires an https URL" if is_http else "requires tls")
    return CheckTarget(
        type=definition.type,
        **location._asdict(),
        tls_server_name=definition.tls_server_name,
        tls_skip_verify=definition.tls_skip_verify,
        timeout_ms=definition.timeout_ms,
        method=definition.method,
        headers=definition.headers,
        service=definition.service,
        follow_redirects=definition.follow_redirects,
        written_host=written_host,
    )


def without_credentials(definition: CheckDefinition) -> CheckDefinition:
    """Move a user and password from the URL into an ``Authorization`` header, unless the check has such a header.

    Header values are never shown, so no code that handles a stored URL has to know about passwords.
    """
    match = _HTTP_URL.fullmatch((definition.url or "").strip())
    if match is None or "@" not in match[2]:
        return definition
    credentials, _, authority = match[2].rpartition("@")
    headers = definition.headers
    if not any(name.lower() == "authorization" for name, _ in headers):
        user, _, password = credentials.encode(errors="replace").partition(b":")
        encoded = b64encode(unquote_to_bytes(user) + b":" + unquote_to_bytes(password)).decode()
        headers = (*headers, ("Authorization", f"Basic {encoded}"))
    return replace(definition, url=f"{match[1]}://{authority}{match[3]}", headers=headers)


def with_masked_password(url: str) -> str:
    """``url`` with ``xxxxx`` in place of its password, if it has one."""
    match = _HTTP_URL.fullmatch(url.strip())
    credentials, _, authority = ("" if match is None else match[2]).rpartition("@")
    user, _, password = credentials.partition(":")
    return f"{match[1]}://{user}:xxxxx@{authority}{match[3]}" if match and password else url


def describe_target(definition: CheckDefinition, instance: Instance) -> str:
    """The target for display, without header values or the query. Empty for a TTL check."""
    try:
        return str(resolve_target(definition, instance))
    except InvalidInput:
        return ""


def parse_http_url(url: str) -> Location:
    """Parse an absolute URL. Raises ``InvalidInput``, whose message does not quote the URL: it may hold a secret."""
    match = _HTTP_URL.fullmatch(url)
    if match is None:
        raise InvalidInput("url", "must begin with http://, https:// or /")
    scheme, authority, rest = match[1].lower(), match[2], match[3]
    if "@" in authority:
        raise InvalidInput("url", "must not contain a user or password, because lookups show it; set the check's url")
    parsed = _parse_authority(authority, DEFAULT_PORTS[scheme])
    if parsed is None:
        raise InvalidInput("url", f"must have a host name or IP address, and a port from 1 to {PORT_MAX} if any")
    return Location(*parsed, tls=scheme == "https", path=_request_path(rest))


def _is_local(location: Location) -> bool:
    """Whether the host is ``localhost``, a loopback address or the unspecified address."""
    if location.is_name:
        return location.host.lower().rstrip(".") == "localhost"
    return location.host in ("0.0.0.0", "::") or is_loopback(location.host)


def _http_location(definition: CheckDefinition, instance: Instance) -> Location:
    url = definition.url or instance.health_check_url
    if not url:
        raise InvalidInput("url", "is required, because the instance has no health_check_url")
    if url.startswith("/"):
        own = _instance_location(instance, "url")
        if not own.port:
            raise InvalidInput("url", "must be an absolute URL, because the instance has no port")
        return own._replace(path=_request_path(url))
    try:
        return parse_http_url(url.strip())
    except InvalidInput as exc:
        if definition.url:
            raise
        raise InvalidInput("url", f"defaults to the instance's health_check_url, which {exc.rule}") from None


def _socket_location(definition: CheckDefinition, instance: Instance) -> Location:
    if not definition.address:
        own = _instance_location(instance, "address")
        if not own.port:
            raise InvalidInput("address", "is required, because the instance has no port")
        return own._replace(tls=definition.tls)
    parsed = _parse_authority(definition.address, default_port=0)
    if parsed is None:
        raise InvalidInput("address", f"must be host:port or [IPv6]:port, with a port from 1 to {PORT_MAX}")
    return Location(*parsed, tls=definition.tls)


def _instance_location(instance: Instance, field: str) -> Location:
    endpoint = endpoint_of(instance)
    if endpoint is None:
        raise InvalidInput(field, "must name a host other than localhost, because the instance has no usable ip or url")
    host, is_name, port, scheme = endpoint
    return Location(host, is_name, port, tls=scheme == "https")


def _parse_authority(text: str, default_port: int) -> tuple[str, bool, int] | None:
    # ":port" means localhost, as in Go.
    match = _AUTHORITY.fullmatch(f"localhost{text}" if re.fullmatch(r":\d+", text) else text)
    if match is None:
        return None
    host = _parse_host(match[1] or match[2])
    port = int(match[3]) if match[3] else default_port
    return (*host, port) if host is not None and 1 <= port <= PORT_MAX else None


def _parse_host(text: str) -> tuple[str, bool] | None:
    """Return the host and whether it is a name rather than an IP address, or None if it is invalid.

    Unlike ``parse_host``, this accepts a trailing dot and rejects surrounding spaces.
    """
    host = parse_host(text.removesuffix(".")) if " " not in text else None
    return (text, True) if host is not None and host[1] else host


def _request_path(text: str) -> str:
    path = quote(text.partition("#")[0], safe=_UNESCAPED, errors="replace")
    return path if path.startswith("/") else f"/{path}"
