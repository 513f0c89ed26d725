"""Decodes the bodies of Consul's writes. Everything here raises ``HTTPException`` (400).

As in Consul, unknown and invalid fields are errors.
"""

from __future__ import annotations

import re
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.common.checks.targets import without_credentials
from artemis.api.common.endpoints import PORT_MAX
from artemis.api.common.foreign.consul import CHECK_PREFIX, CatalogNode, Check, CheckRequest, Service, Status
from artemis.api.common.text import is_blank, shown
from artemis.api.config.settings import HttpSettings
from artemis.api.http.errors import bad_request
from artemis.api.protocols.common.warning_list import WarningList
from artemis.api.protocols.consul.credentials import without_secrets
from artemis.api.protocols.consul.fields import Fields, is_empty, items_of, text_of
from artemis.api.service.checks.text import check_name
from artemis.api.service.consul.catalog import CatalogWrite
from artemis.checks import definitions
from artemis.checks.definitions import CheckDefinition
from artemis.model import canonical

STATUSES: tuple[Status, ...] = ("passing", "warning", "critical")
TIMEOUT_MS = 10_000
WEIGHT_MAX = 65_535
NO_CONNECT = "Connect is not supported"
NO_NAMESPACES = "namespaces, partitions and peers are not supported"

_ANY_ADDRESS = ("0.0.0.0", "::", "[::]")
UUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_OTHER_CHECKS = ("Args", "ScriptArgs", "Script", "Shell", "DockerContainerID", "AliasNode", "AliasService", "UDP")
_OTHER_CHECKS_LATER = ("H2PING", "OSService")
_PROBES = ("HTTP", "TCP", "GRPC")


def status_of(text: str, name: str) -> Status:
    for status in STATUSES:
        if text == status:
            return status
    raise bad_request(f"{name}: must be one of {', '.join(STATUSES)}, not {shown(text)}")


# The agent API


def agent_service(body: object, settings: HttpSettings, warnings: WarningList) -> tuple[Service, list[CheckRequest]]:
    """Decode ``agent/service/register``."""
    fields = Fields(body, "", warnings)
    single = fields.take("Check")
    checks = [] if is_empty(single) else [Fields(single, "Check", warnings)]
    checks += fields.children("Checks")
    service = _with_default_addresses(_service(fields, "Name"))
    _ignore_token(fields)
    fields.finish()
    requests: list[CheckRequest] = []
    for number, check in enumerate(checks, 1):
        default_id = CHECK_PREFIX + service.id + (f":{number}" if len(checks) > 1 else "")
        check_id = check.text("CheckID") or default_id
        if check_id == default_id and check_name(default_id) != default_id:
            check_id = check_name(default_id)
            warnings.add(
                f"ID: is too long for the id of a check, or has control characters. That ends in {check_id[-17:]}."
            )
        name = check.text("Name") or f"Service '{service.name}' check"
        if isinstance(named := check.peek("ServiceID"), str) and canonical(named) == canonical(service.id):
            check.take("ServiceID")
        # Consul ignores the field, and would hide this service when a check that was meant for another fails.
        rule = f"must be {shown(service.id)}, because a check belongs to the service that it is registered with"
        check.refuse(rule, "ServiceID")
        requests.append(_check(check, check_id, name, settings, removes=True))
    return service, requests


def agent_check(body: object, settings: HttpSettings, warnings: WarningList) -> tuple[str, CheckRequest]:
    """Decode ``agent/check/register``. Returns the service id too, which is empty for a check of the node."""
    fields = Fields(body, "", warnings)
    name, service_id = fields.text("Name"), fields.text("ServiceID")
    if not name:
        raise bad_request("Name: is required")
    ids = fields.text("ID"), fields.text("CheckID")
    require_default_namespace(fields)
    _ignore_token(fields)
    return service_id, _check(fields, ids[0] or ids[1] or name, name, settings, removes=bool(service_id))


def check_update(body: object) -> tuple[Status, str]:
    """Decode ``agent/check/update`` into status and output."""
    fields = Fields(body)
    update = status_of(fields.text("Status"), "Status"), fields.text("Output")
    fields.finish()
    return update


def _check(fields: Fields, check_id: str, name: str, settings: HttpSettings, *, removes: bool) -> CheckRequest:
    """Decode a check that the cluster runs.

    ``removes``: whether a lasting failure deregisters the service. False for a check of a node.
    """
    warnings = fields.warnings
    fields.refuse("only HTTP, TCP, GRPC and TTL checks are supported", *_OTHER_CHECKS, *_OTHER_CHECKS_LATER)
    fields.refuse("probes send no body", "Body")
    output_bytes_max = fields.integer("OutputMaxSize", least=0)
    check = Check(check_id, name, fields.text("Notes"), output_bytes_max=output_bytes_max)
    status = status_of(fields.text("Status") or "critical", fields.path("Status"))
    removal = "DeregisterCriticalServiceAfter"
    remove_after_ms = _milliseconds(fields, removal)
    definition = _definition(fields, settings)
    if definition.is_probed and status == "warning":
        warnings.add(f"{fields.path('Status')}: a probed check cannot begin as warning. It begins as passing.")
    least, most = definitions.REMOVE_AFTER_MS_MIN, definitions.DURATION_MS_MAX
    if removes and remove_after_ms > 0:
        bounded_ms = warnings.clamped(fields.path(removal), remove_after_ms, least, most, " ms")
        definition = replace(definition, remove_after_ms=bounded_ms)
    elif removes:
        definition = replace(definition, remove_after_ms=min(max(settings.consul_remove_after_ms, least), most))
    fields.finish()
    return CheckRequest(check, replace(definition, name=check_id), status)


class _ProbeOptions(NamedTuple):
    """The options of HTTP, TCP and gRPC checks. As in Consul, options that do not fit the check's type are ignored."""

    interval_ms: int
    timeout_ms: int
    failures: int
    warning_failures: int
    passes: int
    method: str
    follow_redirects: bool
    headers: dict[str, list[str]]
    uses_tls: dict[str, bool]
    server_name: str
    skip_verify: bool


def _probe_options(fields: Fields) -> _ProbeOptions:
    return _ProbeOptions(
        interval_ms=_milliseconds(fields, "Interval"),
        timeout_ms=_milliseconds(fields, "Timeout"),
        failures=fields.integer("FailuresBeforeCritical"),
        warning_failures=fields.integer("FailuresBeforeWarning"),
        passes=fields.integer("SuccessBeforePassing"),
        method=fields.text("Method") or "GET",
        follow_redirects=not fields.flag("DisableRedirects"),
        headers=fields.mapping("Header", partial(items_of, read=text_of)),
        uses_tls={"TCP": fields.flag("TCPUseTLS"), "GRPC": fields.flag("GRPCUseTLS")},
        server_name=fields.text("TLSServerName"),
        skip_verify=fields.flag("TLSSkipVerify"),
    )


def _definition(fields: Fields, settings: HttpSettings) -> CheckDefinition:
    """Decode the type of a check, and its TTL or its probe settings."""
    warnings, ttl_path = fields.warnings, fields.path("TTL")
    ttl_ms = _milliseconds(fields, "TTL")
    kinds = [kind for kind in _PROBES if fields.has(kind)] + (["TTL"] if ttl_ms > 0 else [])
    if len(kinds) != 1:
        raise bad_request(f"{ttl_path}: a check needs exactly one of HTTP, TCP, GRPC and a positive TTL")
    options = _probe_options(fields)
    if kinds != ["TTL"]:
        return _probe(fields, kinds[0], options)
    if options.interval_ms > 0:
        raise bad_request(f"{ttl_path}: cannot be combined with Interval")
    if options.warning_failures > 0:
        warnings.add(f"{fields.path('FailuresBeforeWarning')}: has no effect on a TTL check.")
    # Only warn here: the service layer clamps the TTL.
    warnings.clamped(ttl_path, ttl_ms, settings.ttl_ms_min, settings.ttl_ms_max, " ms")
    return CheckDefinition(type="ttl", ttl_ms=ttl_ms)


def _probe(fields: Fields, kind: str, options: _ProbeOptions) -> CheckDefinition:
    def within(name: str, value: int, least: int, most: int, unit: str = "") -> int:
        return fields.warnings.clamped(fields.path(name), value, least, most, unit)

    if options.interval_ms <= 0:
        raise bad_request(f"{fields.path('Interval')}: must be positive for a check with {kind}")
    if options.warning_failures > max(options.failures, 1):
        raise bad_request(f"{fields.path('FailuresBeforeWarning')}: must not exceed FailuresBeforeCritical")
    # For Consul, a threshold of 0 is the same as 1.
    failures = within("FailuresBeforeCritical", max(options.failures, 1), 1, definitions.THRESHOLD_MAX)
    timeout_ms = options.timeout_ms if options.timeout_ms > 0 else TIMEOUT_MS
    target = fields.text(kind)
    tls = options.uses_tls.get(kind, target.lower().startswith("https:"))
    probe = CheckDefinition(
        type="tcp",
        interval_ms=within(
            "Interval", options.interval_ms, definitions.INTERVAL_MS_MIN, definitions.INTERVAL_MS_MAX, " ms"
        ),
        timeout_ms=within("Timeout", timeout_ms, definitions.TIMEOUT_MS_MIN, definitions.TIMEOUT_MS_MAX, " ms"),
        failures=failures,
        warning_failures=options.warning_failures if 0 < options.warning_failures < failures else None,
        passes=within("SuccessBeforePassing", max(options.passes, 1), 1, definitions.THRESHOLD_MAX),
        tls_server_name=options.server_name if tls and options.server_name else None,
        tls_skip_verify=tls and options.skip_verify,
    )
    if kind == "TCP":
        return replace(probe, address=target, tls=tls)
    if kind == "GRPC":
        address, _, service = target.partition("/")
        return replace(probe, type="grpc", address=address, service=service, tls=tls)
    if options.method not in ("GET", "HEAD"):
        raise bad_request(f"{fields.path('Method')}: must be GET or HEAD, not {shown(options.method)}")
    probe = replace(
        probe,
        type="http",
        url=target,
        method=options.method,
        headers=tuple((name, value) for name, values in options.headers.items() for value in values),
        follow_redirects=options.follow_redirects,
    )
    # Normalize to the stored form, so that a repeated registration compares equal and the check keeps its status.
    return without_credentials(probe)


def _milliseconds(fields: Fields, name: str) -> int:
    return -(-fields.nanoseconds(name) // 1_000_000)


def _ignore_token(fields: Fields) -> None:
    if not is_empty(fields.take("Token")):
        fields.warnings.add(f"{fields.path('Token')}: has no effect. The token of the request applies.")


def _with_default_addresses(service: Service) -> Service:
    """Add the tagged addresses that a Consul agent derives from the service's IP address.

    Also check the IP version of the given ones, except for ``wan_ipv6``, which Consul does not check either.
    """
    tagged = dict(service.tagged_addresses)
    for version in (4, 6):
        for name in (f"lan_ipv{version}", f"wan_ipv{version}"):
            if name in tagged and name != "wan_ipv6" and _ip_version(tagged[name][0]) != version:
                raise bad_request(f"TaggedAddresses.{name}: must have an IPv{version} address")
            if _ip_version(service.address) == version:
                tagged.setdefault(name, (service.address, service.port))
    return replace(service, tagged_addresses=tagged)


def _ip_version(text: str) -> int | None:
    try:
        return ip_address(text).version
    except ValueError:
        return None


# Services, in the agent API and in the catalog API


def _service(fields: Fields, name_field: str) -> Service:
    _ignore_sidecar(fields)
    fields.refuse(NO_CONNECT, "Proxy", "ProxyDestination")
    fields.refuse("only services with one address and one port are supported", "SocketPath", "Ports")
    if fields.text("Kind") not in ("", "typical"):
        raise bad_request(f"{fields.path('Kind')}: {NO_CONNECT}")
    require_default_namespace(fields)
    name, address = fields.text(name_field), fields.text("Address")
    service_id = fields.text("ID") or name
    if is_blank(name) or is_blank(service_id):
        raise bad_request(f"{fields.path(name_field if is_blank(name) else 'ID')}: must not be blank")
    if address in _ANY_ADDRESS:
        raise bad_request(f"{fields.path('Address')}: must be an address that clients can call, not {address}")
    enable_tag_override = fields.flag("EnableTagOverride")
    if enable_tag_override:
        fields.warnings.add(f"{fields.path('EnableTagOverride')}: has no effect. The last write sets the tags.")
    return Service(
        id=service_id,
        name=name,
        tags=tuple(fields.items("Tags", text_of)),
        address=address,
        port=fields.integer("Port", 0, PORT_MAX),
        meta=fields.mapping("Meta", text_of),
        tagged_addresses=fields.mapping("TaggedAddresses", _tagged_address),
        weights=_weights(fields.child("Weights")),
        enable_tag_override=enable_tag_override,
        locality=_locality(fields.child("Locality")),
    )


def _ignore_sidecar(fields: Fields) -> None:
    """Ignore ``SidecarService`` with a warning, and reject any other use of ``Connect``.

    An empty ``SidecarService`` gets the warning too, because in Consul it requests a proxy.
    """
    connect = fields.take("Connect")
    if isinstance(connect, dict):
        options = Fields(connect, fields.path("Connect"))
        if options.take("SidecarService") is not None:
            fields.warnings.add(f"{options.path('SidecarService')}: {NO_CONNECT}. The service has no proxy.")
        is_used = any(options.has(name) for name in connect)
    else:
        is_used = not is_empty(connect)
    if is_used:
        raise bad_request(f"{fields.path('Connect')}: {NO_CONNECT}")


def _tagged_address(value: object, path: str) -> tuple[str, int]:
    fields = Fields({} if value is None else value, path)
    address = fields.text("Address"), fields.integer("Port")
    fields.finish()
    return address


def _weights(fields: Fields | None) -> tuple[int, int]:
    if fields is None:
        return 1, 1
    passing = fields.integer("Passing", 1, WEIGHT_MAX)
    warning = fields.integer("Warning", 0, WEIGHT_MAX)
    fields.finish()
    return passing, warning


def _locality(fields: Fields | None) -> tuple[str, str] | None:
    if fields is None:
        return None
    locality = fields.text("Region"), fields.text("Zone")
    fields.finish()
    return locality


def require_default_namespace(fields: Fields) -> None:
    for name in ("Namespace", "Partition"):
        if fields.text(name) not in ("", "default"):
            raise bad_request(f"{fields.path(name)}: {NO_NAMESPACES}")


# The catalog API


def catalog_registration(body: object, warnings: WarningList) -> tuple[str, CatalogWrite]:
    """Decode ``catalog/register``. Returns the datacenter too."""
    fields = Fields(body, "", warnings)
    datacenter, name = _datacenter_and_node(fields)
    node_id, address, skip_node_update = _node_id(fields), fields.text("Address"), fields.flag("SkipNodeUpdate")
    if not address and not skip_node_update:
        raise bad_request("Address: is required, unless SkipNodeUpdate is set")
    node = CatalogNode(
        name, address, node_id, fields.mapping("TaggedAddresses", text_of), fields.mapping("NodeMeta", text_of)
    )
    service = None if (sent := fields.child("Service")) is None else catalog_service(sent)
    single = fields.child("Check")
    checks = [catalog_check(each, name) for each in fields.children("Checks") + ([single] if single else [])]
    fields.finish()
    return datacenter, CatalogWrite(node, skip_node_update, service, checks)


def transaction_node(fields: Fields) -> CatalogNode:
    """Decode a node as a transaction stores it."""
    require_default_namespace(fields)
    name, address, node_id = fields.text("Node"), fields.text("Address"), _node_id(fields)
    node = CatalogNode(
        name, address, node_id, fields.mapping("TaggedAddresses", text_of), fields.mapping("Meta", text_of)
    )
    fields.ignore("CreateIndex")
    fields.finish()
    return node


def _node_id(fields: Fields) -> str:
    node_id = fields.text("ID")
    if node_id and not UUID.fullmatch(node_id):
        raise bad_request(f"{fields.path('ID')}: must be a UUID, not {shown(node_id)}")
    return node_id


def catalog_service(fields: Fields) -> Service:
    """Decode a service that is written to the catalog."""
    if not fields.has("Weights"):  # Go clients send zeros
        fields.ignore("Weights")
    service = _service(fields, "Service")
    fields.ignore("CreateIndex", "ModifyIndex", "ContentHash", "Datacenter")
    fields.finish()
    return service


def catalog_deregistration(body: object, warnings: WarningList) -> tuple[str, str, str, str]:
    """Decode ``catalog/deregister`` into datacenter, node, service id and check id."""
    fields = Fields(body, "", warnings)
    found = *_datacenter_and_node(fields), fields.text("ServiceID"), fields.text("CheckID")
    fields.ignore("Address")
    fields.finish()
    return found


def _datacenter_and_node(fields: Fields) -> tuple[str, str]:
    require_default_namespace(fields)
    _ignore_token(fields)
    if not is_empty(fields.take("WriteRequest")):
        fields.warnings.add("WriteRequest: has no effect. The token of the request applies.")
    name = fields.text("Node")
    if is_blank(name):
        raise bad_request("Node: must not be blank")
    return fields.text("Datacenter"), name


def catalog_check(fields: Fields, node: str) -> tuple[str, Check]:
    """Decode a check that is written to the catalog. Returns the id of its service too."""
    if fields.text("Node").lower() not in ("", node.lower()):
        raise bad_request(f"{fields.path('Node')}: must be {shown(node)}, the node of the registration")
    name = fields.text("Name")
    check_id = fields.text("CheckID") or name
    if not check_id:
        raise bad_request(f"{fields.path('CheckID')}: is required, unless the check has a Name")
    require_default_namespace(fields)
    definition = _shown_definition(fields.child("Definition") or Fields({}))
    kinds = [kind.lower() for kind in ("HTTP", "TCP", "GRPC") if kind in definition and "Interval" in definition]
    check = Check(
        id=check_id,
        name=name,
        notes=fields.text("Notes"),
        type=fields.text("Type") or next(iter(kinds), ""),
        status=fields.text("Status") or "critical",
        output=fields.text("Output"),
        definition=definition,
    )
    service_id = fields.text("ServiceID")
    fields.ignore("ServiceName", "ServiceTags", "CreateIndex", "ModifyIndex")  # the catalog fills these in
    fields.finish()
    return service_id, check


def _shown_definition(fields: Fields) -> dict[str, object]:
    """The definition of a check in the catalog, as Consul gives it back: without empty fields."""
    texts = ("HTTP", "Method", "Body", "TLSServerName", "TCP", "UDP", "GRPC", "OSService", "H2PING")
    shown_fields: dict[str, object] = {
        **{name: fields.text(name) for name in texts},
        **{name: fields.flag(name) for name in ("TLSSkipVerify", "TCPUseTLS", "GRPCUseTLS", "H2PingUseTLS")},
        **{name: _duration(fields, name) for name in ("Interval", "Timeout", "DeregisterCriticalServiceAfter")},
        "Header": fields.mapping("Header", partial(items_of, read=text_of)),
        "OutputMaxSize": fields.integer("OutputMaxSize", least=0),
    }
    masked = without_secrets(shown_fields)
    for name, secret in (("HTTP", "the password"), ("Header", "a credential")):
        if masked[name] != shown_fields[name]:
            fields.warnings.add(f"{fields.path(name)}: {secret} is not stored, because every reader would see it.")
    fields.finish()
    return {name: value for name, value in masked.items() if value}


def _duration(fields: Fields, name: str) -> str:
    """A duration as Go prints it, such as ``1m30s`` or ``500ms``. Empty for zero."""
    total = fields.nanoseconds(name)
    if total <= 0:
        return ""
    if total < 10**9:
        unit, size = next(each for each in (("ms", 10**6), ("µs", 10**3), ("ns", 1)) if total >= each[1])
        return f"{total / size:.9g}{unit}"
    minutes, nanoseconds = divmod(total, 60 * 10**9)
    hours = f"{minutes // 60}h" if minutes >= 60 else ""
    return f"{hours}{f'{minutes % 60}m' if minutes else ''}{nanoseconds / 10**9:.11g}s"
