"""Decodes the bodies of Consul's writes. Everything here raises ``HTTPException`` (400)."""

from __future__ import annotations

import re
from functools import partial
from ipaddress import ip_address

from msgspec.structs import replace

from artemis.api.http.errors import bad_request
from artemis.api.protocols.consul.fields import Fields, is_empty, items_of, text_of
from artemis.api.service.consul.catalog import CatalogWrite
from artemis.api.service.consul.model import CHECK_PREFIX, Check, CheckRequest, Node, Service, Status
from artemis.api.service.endpoints import PORT_MAX
from artemis.api.service.text import is_blank, shown
from artemis.health import definitions
from artemis.health.definitions import CheckDefinition

STATUSES: tuple[Status, ...] = ("passing", "warning", "critical")
TIMEOUT_MS = 10_000
WEIGHT_MAX = 65_535
NO_CONNECT = "Connect is not supported"
NO_NAMESPACES = "namespaces, partitions and peers are not supported"

_ANY_ADDRESS = ("0.0.0.0", "::", "[::]")
_UUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_OTHER_CHECKS = ("Args", "ScriptArgs", "Script", "Shell", "DockerContainerID", "AliasNode", "AliasService", "UDP")
_OTHER_CHECKS_LATER = ("H2PING", "OSService")


def status_of(text: str, name: str) -> Status:
    for status in STATUSES:
        if text == status:
            return status
    raise bad_request(f"{name}: must be one of {', '.join(STATUSES)}, not {shown(text)}")


# The agent API


def agent_service(body: object, remove_after_ms: int) -> tuple[Service, list[CheckRequest]]:
    """Decode ``agent/service/register``. ``remove_after_ms`` is the default of ``DeregisterCriticalServiceAfter``."""
    fields = Fields(body)
    service = _with_default_addresses(_service(fields, "Name"))
    single = fields.take("Check")
    checks = ([] if is_empty(single) else [Fields(single, "Check")]) + fields.items("Checks", Fields)
    fields.ignore("Token")
    fields.finish()
    requests: list[CheckRequest] = []
    for number, check in enumerate(checks, 1):
        default_id = CHECK_PREFIX + service.id + (f":{number}" if len(checks) > 1 else "")
        name = check.text("Name") or f"Service '{service.name}' check"
        requests.append(_check(check, check.text("CheckID") or default_id, name, remove_after_ms))
    return service, requests


def agent_check(body: object, remove_after_ms: int) -> tuple[str, CheckRequest]:
    """Decode ``agent/check/register``. Returns the service id too, which is empty for a check of the node."""
    fields = Fields(body)
    name, service_id = fields.text("Name"), fields.text("ServiceID")
    if not name:
        raise bad_request("Name: is required")
    ids = fields.text("ID"), fields.text("CheckID")
    _require_default_namespace(fields)
    fields.ignore("Token")
    return service_id, _check(fields, ids[0] or ids[1] or name, name, remove_after_ms if service_id else None)


def check_update(body: object) -> tuple[Status, str]:
    """Decode ``agent/check/update`` into status and output."""
    fields = Fields(body)
    update = status_of(fields.text("Status"), "Status"), fields.text("Output")
    fields.finish()
    return update


def _check(fields: Fields, check_id: str, name: str, default_remove_after_ms: int | None) -> CheckRequest:
    """Decode a check for members to run. A check of a node has no ``default_remove_after_ms``, and removes nothing."""
    fields.refuse("only HTTP, TCP, GRPC and TTL checks are supported", *_OTHER_CHECKS, *_OTHER_CHECKS_LATER)
    fields.refuse("probes send no body", "Body")
    ttl_ms = _milliseconds(fields, "TTL")
    kinds = [kind for kind in ("HTTP", "TCP", "GRPC") if fields.has(kind)] + (["TTL"] if ttl_ms > 0 else [])
    if len(kinds) != 1:
        raise bad_request(f"{fields.path('TTL')}: a check needs exactly one of HTTP, TCP, GRPC and a positive TTL")
    check = Check(check_id, name, fields.text("Notes"), output_bytes_max=fields.integer("OutputMaxSize", least=0))
    status = status_of(fields.text("Status") or "critical", fields.path("Status"))
    remove_after_ms = _milliseconds(fields, "DeregisterCriticalServiceAfter")
    definition = _definition(fields, kinds[0], ttl_ms)
    if default_remove_after_ms is not None:
        wanted_ms = remove_after_ms if remove_after_ms > 0 else default_remove_after_ms
        bounded_ms = _within(wanted_ms, definitions.REMOVE_AFTER_MS_MIN, definitions.DURATION_MS_MAX)
        definition = replace(definition, remove_after_ms=bounded_ms)
    fields.finish()
    return CheckRequest(check, replace(definition, name=check_id), status)


def _definition(fields: Fields, kind: str, ttl_ms: int) -> CheckDefinition:
    """Decode what a check does. As in Consul, options of other kinds of check have no effect."""
    interval_ms, timeout_ms = _milliseconds(fields, "Interval"), _milliseconds(fields, "Timeout")
    failures, passes = fields.integer("FailuresBeforeCritical"), fields.integer("SuccessBeforePassing")
    warning_failures = fields.integer("FailuresBeforeWarning")
    method, follow_redirects = fields.text("Method") or "GET", not fields.flag("DisableRedirects")
    headers = fields.mapping("Header", partial(items_of, read=text_of))
    uses_tls = {"TCP": fields.flag("TCPUseTLS"), "GRPC": fields.flag("GRPCUseTLS")}
    server_name, skip_verify = fields.text("TLSServerName"), fields.flag("TLSSkipVerify")
    if kind == "TTL":
        if interval_ms > 0:
            raise bad_request(f"{fields.path('TTL')}: cannot be combined with Interval")
        return CheckDefinition(type="ttl", ttl_ms=ttl_ms)
    if interval_ms <= 0:
        raise bad_request(f"{fields.path('Interval')}: must be positive for a check with {kind}")
    if warning_failures > max(failures, 1):
        raise bad_request(f"{fields.path('FailuresBeforeWarning')}: must not exceed FailuresBeforeCritical")
    failures = _within(failures, 1, definitions.THRESHOLD_MAX)
    timeout_ms = timeout_ms if timeout_ms > 0 else TIMEOUT_MS
    target = fields.text(kind)
    tls = uses_tls.get(kind, target.lower().startswith("https:"))
    probe = CheckDefinition(
        type="tcp",
        interval_ms=_within(interval_ms, definitions.INTERVAL_MS_MIN, definitions.INTERVAL_MS_MAX),
        timeout_ms=_within(timeout_ms, definitions.TIMEOUT_MS_MIN, definitions.TIMEOUT_MS_MAX),
        failures=failures,
        warning_failures=warning_failures if 0 < warning_failures < failures else None,
        passes=_within(passes, 1, definitions.THRESHOLD_MAX),
        tls_server_name=server_name if tls and server_name else None,
        tls_skip_verify=tls and skip_verify,
    )
    if kind == "TCP":
        return replace(probe, address=target, tls=tls)
    if kind == "GRPC":
        address, _, service = target.partition("/")
        return replace(probe, type="grpc", address=address, service=service, tls=tls)
    if method not in ("GET", "HEAD"):
        raise bad_request(f"{fields.path('Method')}: must be GET or HEAD, not {shown(method)}")
    pairs = tuple((name, value) for name, values in headers.items() for value in values)
    return replace(probe, type="http", url=target, method=method, headers=pairs, follow_redirects=follow_redirects)


def _milliseconds(fields: Fields, name: str) -> int:
    return -(-fields.nanoseconds(name) // 1_000_000)


def _within(value: int, least: int, most: int) -> int:
    return min(max(value, least), most)


def _with_default_addresses(service: Service) -> Service:
    """Add the tagged addresses that an agent derives from an IP address, and validate those that Consul does."""
    tagged = dict(service.tagged_addresses)
    for version in (4, 6):
        for name in (f"lan_ipv{version}", f"wan_ipv{version}"):
            if _ip_version(service.address) == version:
                tagged.setdefault(name, (service.address, service.port))
            if name in tagged and name != "wan_ipv6" and _ip_version(tagged[name][0]) != version:
                raise bad_request(f"TaggedAddresses.{name}: must have an IPv{version} address")
    return replace(service, tagged_addresses=tagged)


def _ip_version(text: str) -> int | None:
    try:
        return ip_address(text).version
    except ValueError:
        return None


# Services, in the agent API and in the catalog API


def _service(fields: Fields, name_field: str) -> Service:
    fields.refuse(NO_CONNECT, "Proxy", "Connect", "ProxyDestination")
    fields.refuse("only services with one address and one port are supported", "SocketPath", "Ports")
    if fields.text("Kind") not in ("", "typical"):
        raise bad_request(f"{fields.path('Kind')}: {NO_CONNECT}")
    _require_default_namespace(fields)
    name, address = fields.text(name_field), fields.text("Address")
    service_id = fields.text("ID") or name
    if is_blank(name) or is_blank(service_id):
        raise bad_request(f"{fields.path(name_field if is_blank(name) else 'ID')}: must not be blank")
    if address in _ANY_ADDRESS:
        raise bad_request(f"{fields.path('Address')}: must be an address that clients can call, not {address}")
    return Service(
        id=service_id,
        name=name,
        tags=tuple(fields.items("Tags", text_of)),
        address=address,
        port=fields.integer("Port", 0, PORT_MAX),
        meta=fields.mapping("Meta", text_of),
        tagged_addresses=fields.mapping("TaggedAddresses", _tagged_address),
        weights=_weights(fields.child("Weights")),
        enable_tag_override=fields.flag("EnableTagOverride"),
        locality=_locality(fields.child("Locality")),
    )


def _tagged_address(value: object, path: str) -> tuple[str, int]:
    fields = Fields({} if value is None else value, path)
    address = fields.text("Address"), fields.integer("Port")
    fields.finish()
    return address


def _weights(fields: Fields | None) -> tuple[int, int]:
    if fields is None:
        return 1, 1
    weights = fields.integer("Passing", 1, WEIGHT_MAX), fields.integer("Warning", 0, WEIGHT_MAX)
    fields.finish()
    return weights


def _locality(fields: Fields | None) -> tuple[str, str] | None:
    if fields is None:
        return None
    locality = fields.text("Region"), fields.text("Zone")
    fields.finish()
    return locality


def _require_default_namespace(fields: Fields) -> None:
    for name in ("Namespace", "Partition"):
        if fields.text(name) not in ("", "default"):
            raise bad_request(f"{fields.path(name)}: {NO_NAMESPACES}")


# The catalog API


def catalog_registration(body: object) -> tuple[str, CatalogWrite]:
    """Decode ``catalog/register``. Returns the datacenter too."""
    fields = Fields(body)
    datacenter, name = _datacenter_and_node(fields)
    node_id, address, skip_node_update = fields.text("ID"), fields.text("Address"), fields.flag("SkipNodeUpdate")
    if not address and not skip_node_update:
        raise bad_request("Address: is required, unless SkipNodeUpdate is set")
    if node_id and not _UUID.fullmatch(node_id):
        raise bad_request(f"ID: must be a UUID, not {shown(node_id)}")
    node = Node(name, address, node_id, fields.mapping("TaggedAddresses", text_of), fields.mapping("NodeMeta", text_of))
    service = None
    if (sent := fields.child("Service")) is not None:
        if not sent.has("Weights"):  # Go clients send zeros
            sent.ignore("Weights")
        service = _service(sent, "Service")
        sent.ignore("CreateIndex", "ModifyIndex", "ContentHash", "Datacenter")
        sent.finish()
    single = fields.child("Check")
    checks = [_catalog_check(each, name) for each in fields.items("Checks", Fields) + ([single] if single else [])]
    fields.finish()
    return datacenter, CatalogWrite(node, skip_node_update, service, checks)


def catalog_deregistration(body: object) -> tuple[str, str, str, str]:
    """Decode ``catalog/deregister`` into datacenter, node, service id and check id."""
    fields = Fields(body)
    found = *_datacenter_and_node(fields), fields.text("ServiceID"), fields.text("CheckID")
    fields.ignore("Address")
    fields.finish()
    return found


def _datacenter_and_node(fields: Fields) -> tuple[str, str]:
    _require_default_namespace(fields)
    fields.ignore("WriteRequest", "Token")
    name = fields.text("Node")
    if is_blank(name):
        raise bad_request("Node: must not be blank")
    return fields.text("Datacenter"), name


def _catalog_check(fields: Fields, node: str) -> tuple[str, Check]:
    if fields.text("Node").lower() not in ("", node.lower()):
        raise bad_request(f"{fields.path('Node')}: must be {shown(node)}, the node of the registration")
    name = fields.text("Name")
    check_id = fields.text("CheckID") or name
    if not check_id:
        raise bad_request(f"{fields.path('CheckID')}: is required, unless the check has a Name")
    _require_default_namespace(fields)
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
    fields.finish()
    return {name: value for name, value in shown_fields.items() if value}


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
