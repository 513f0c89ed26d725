"""The OpenAPI document for new clients. It uses version 3.0, which all code generators read.

It has each operation once, in snake_case below ``/api/``. The other routes are for existing clients
(``tests/contract/specs``), probes and operators. WebSockets are left out, because OpenAPI cannot describe them.

``/openapi.html`` shows it as a page without scripts and external files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from html import escape
from importlib.metadata import version
from typing import Any, NamedTuple, get_args

import msgspec
import orjson
from starlette.routing import BaseRoute

from artemis.api.common.integers import INT64_MAX
from artemis.api.config.settings import CONSISTENCIES
from artemis.api.http.options import REQUEST_ID_CHARACTERS_MAX
from artemis.api.http.routing import ApiRoute, walk
from artemis.api.protocols.admin.schemas import Fault
from artemis.api.protocols.openapi import coordination, export
from artemis.api.protocols.openapi.operations import FAILURE, OPERATIONS, DocumentedOperation, Example
from artemis.api.service.history.chart import PERIODS
from artemis.api.service.reports.inventory import INSTANCE_COLUMNS, ROWS_MAX, SERVICE_COLUMNS, Health
from artemis.api.service.reports.machines import MACHINE_COLUMNS
from artemis.model import Verdict

Json = dict[str, object]

_DESCRIPTION = (
    "A strongly consistent service registry. A failure has an HTTP error status and a `message`. For that, the "
    "operations tagged `registry` and `discovery` require the header `x-artemis-http-errors: true`; without it, they "
    "respond with HTTP 200 as their older clients expect. They also ignore unknown fields, which the other operations "
    "refuse. A batch of which only some instances fail gets HTTP 200, with `partial_fail` in `response_status`.\n\n"
    "For existing clients, nodes also serve other path prefixes, the path suffix `.json`, camelCase fields, and the "
    "management API of the Java server. `tests/contract/specs/` in the source describes these, and "
    "`docs/concepts.md` defines serving, available and held instances."
)
_TEXT: Json = {"type": "string"}
_NULL: Json = {"type": "null"}
_COUNT: Json = {"type": "integer", "format": "int64", "minimum": 0, "maximum": INT64_MAX}

PARAMETERS: dict[str, tuple[str, Json]] = {
    "service_id": ("The service.", {**_TEXT, "example": "orders"}),
    "region_id": ("Show only instances of these regions, separated by commas.", _TEXT),
    "zone_id": ("Show only instances of these zones, separated by commas.", _TEXT),
    "since": ("The last revision that was seen, or `now`.", {**_TEXT, "example": "0"}),
    "history:since": ("Only events since this time, in milliseconds since 1970-01-01 UTC.", _COUNT),
    "until": ("Only events up to this time, in milliseconds since 1970-01-01 UTC.", _COUNT),
    "actor": ("Only changes by this token, or by this subject of a JWT.", _TEXT),
    "history:by": ("Like `actor`, but also selects by the unverified `by` and by the client's `address`.", _TEXT),
    "before": ("The `older` value of the previous page.", _TEXT),
    "limit": ("Maximum number of results.", {**_COUNT, "minimum": 1, "maximum": ROWS_MAX}),
    "text": ("Case-insensitive substring to search for.", _TEXT),
    "interrupted": (
        "List instead the services whose last serving instance expired, was removed by a check, or crashed.",
        {"type": "boolean"},
    ),
    "trouble": (
        "Only problems: instances that are neither available nor pulled out; services with such an instance, "
        "or whose instances are all pulled out, unless that is dismissed; machines that are pulled out or have an "
        "unavailable instance.",
        {"type": "boolean"},
    ),
    "warnings": ("With `trouble`: also count a check's warning as a problem.", {"type": "boolean"}),
    "explain": ("If the list is empty, say why in `hints`.", {"type": "boolean"}),
    "checks:sort": (
        "`verdict` puts the worst verdict first. By default, the oldest check is first.",
        {**_TEXT, "enum": ["verdict"]},
    ),
    "list:from": ("List the services of this imported region instead of the local ones.", _TEXT),
    **{
        f"{rows}:sort": (
            "The column to sort by; a leading `-` reverses the order. Digits sort numerically, and "
            "`health` puts the worst first.",
            {**_TEXT, "enum": [sign + column for column in columns for sign in ("", "-")]},
        )
        for rows, columns in {
            "services": SERVICE_COLUMNS,
            "instances": INSTANCE_COLUMNS,
            "machines": MACHINE_COLUMNS,
        }.items()
    },
    "verdict": ("Only checks with this verdict.", {**_TEXT, "enum": list(get_args(Verdict))}),
    "cursor": (
        "The `cursor` of the previous page. A pull-out may be listed twice if others end between pages.",
        {**_TEXT, "pattern": "^[0-9]{1,19}-[0-9]{1,19}$"},
    ),
    "after": ("The `next` value of the previous page.", _TEXT),
    "service": ("The service.", _TEXT),
    "chart:service": ("The service.", {**_TEXT, "example": "orders"}),
    "instance": ("The instance of the service.", _TEXT),
    "workers": ("With `instance`: also the worker processes that were configured with this id.", {"type": "boolean"}),
    "rules": (
        "`false` leaves out the route rules, whose shares take long to compute in a large service.",
        {"type": "boolean", "default": True},
    ),
    "ip": ("The IP address of a machine.", _TEXT),
    "region": ("The region of the client.", _TEXT),
    "zone": ("The zone of the client.", _TEXT),
    "filter:region": ("Only instances in this region.", _TEXT),
    "filter:zone": ("Only instances in this zone.", _TEXT),
    "group": ("Only instances in this group. Those that name none are in `default`.", _TEXT),
    "machine": ("Only instances at this address.", _TEXT),
    "tag": ("Only instances with this tag. May be repeated.", _TEXT),
    "lookup:tag": (
        "Only instances with this tag, such as `primary`, in any case. Each metadata entry is a tag `key=value`. "
        "May be repeated. Watches have no such filter.",
        {**_TEXT, "pattern": r"\S"},
    ),
    "metadata": ("Only instances with this metadata: `key=value`, or `key` for any value. May be repeated.", _TEXT),
    "team": ("Only the services of this team, or with `-` those without one.", _TEXT),
    "teams:name": ("Only this team.", _TEXT),
    "members": ("Ask all members, not only the responding node.", {**_TEXT, "enum": ["all"]}),
    "readers:service": ("Only the readers of this service. May be repeated.", _TEXT),
    "readers:wait": (
        "How long to wait for other members, in milliseconds.",
        {**_COUNT, "minimum": 1, "maximum": 2_000},
    ),
    "health": (
        "Only instances in this state. `healthy` and `up` mean available. `unhealthy` means neither "
        "available nor pulled out.",
        {**_TEXT, "enum": list(get_args(Health))},
    ),
    "rule": (
        "Omit the instances to which the route rule of this name, such as `canary`, gives no traffic. Watches do not "
        "report traffic shares, so poll instead.",
        _TEXT,
    ),
    "collapse": ("One event for each action of an operator, including changes of route rules.", {"type": "boolean"}),
    "include": ("Further events, separated by commas: `keys`, `tokens`, `primaries`, `leaders`, or `all`.", _TEXT),
    "key_text": ("Omit single-key writes whose key does not contain this text. Case-insensitive.", _TEXT),
    "outages:since": (
        "Only outages that had not ended before this time, in milliseconds since 1970-01-01 UTC.",
        _COUNT,
    ),
    "outages:until": ("Only outages that had begun by this time, in milliseconds since 1970-01-01 UTC.", _COUNT),
    "orderly": (
        "Include orderly outages: those that began with an unregistration, and had no failing, down or lost instance.",
        {"type": "boolean"},
    ),
    "ongoing": ("Only outages whose end this member has not recorded.", {"type": "boolean"}),
    "undismissed": ("Only outages that are not dismissed.", {"type": "boolean"}),
    "outages:count": (
        "Also count the services with an ongoing outage that is neither orderly nor dismissed, whatever the filters. "
        "Lost, interrupted and failing services count whatever the history says.",
        {"type": "boolean"},
    ),
    "latest": ("Only the last matching outage of each service.", {"type": "boolean"}),
    "period": ("The length of the chart.", {"type": "string", "enum": list(PERIODS), "default": "1h"}),
    "wait": ("How long to wait for a change, in milliseconds.", {**_COUNT, "example": 30_000}),
    "from": (
        "Show the services that are imported from these regions, instead of the local ones.",
        {"type": "array", "items": _TEXT},
    ),
    "services": ("Watch only these services.", {"type": "array", "items": _TEXT}),
    "x-artemis-consistency": (
        "`linearizable`: every write acknowledged before the request. `session`: at least `x-artemis-min-revision`. "
        "`stale`: any committed state.",
        {**_TEXT, "enum": list(CONSISTENCIES)},
    ),
    "x-artemis-min-revision": ("Minimum revision of the response. Required with `session`.", _COUNT),
    "x-artemis-max-stale-ms": ("Maximum age of the response, with `stale` and `session`.", _COUNT),
    "x-artemis-instance-revisions": ("Show revision and lease epoch of each instance.", {"type": "boolean"}),
    "x-artemis-stream": (
        "Do not wait, and do not end the response: send one line of `application/x-ndjson` now, one for each change, "
        "and one after this many milliseconds without a change. Each line is a response as described here.",
        {**_COUNT, "minimum": 1, "maximum": INT64_MAX - 1},
    ),
    "x-artemis-http-errors": (
        "Report a failure with an HTTP error status, and not with HTTP 200.",
        {**_TEXT, "enum": ["true"], "default": "true"},
    ),
    "x-artemis-timeout-ms": ("Timeout of the request.", {**_COUNT, "minimum": 1}),
    "x-artemis-crash": (
        "Reports that the program of the instances has crashed: its exit status, or the name of the fatal signal.",
        {"type": "string", "pattern": "^([1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-5]|SIG[A-Z0-9]{1,12})$"},
    ),
    "x-artemis-request-id": (
        "Idempotency key of the write. A retry with the same id, at any node, gets the outcome of the first attempt.",
        {**_TEXT, "minLength": 1, "maxLength": REQUEST_ID_CHARACTERS_MAX, "pattern": "^[!-~]+$"},
    ),
}
"""The description and schema of each parameter, by name. Names that begin with ``x-`` are headers, and the others query
parameters. A qualifier, as in ``history:since``, distinguishes parameters of the same name and is not published."""

_TAGS_WITH_HTTP_200 = ("registry", "discovery")
"""The operations whose routes send an error status only on request."""

_REVISION: Json = {"x-artemis-revision": {"description": "The revision of the response.", "schema": _COUNT}}
_RETRY_AFTER: Json = {"retry-after": {"description": "Seconds to wait before a retry at this node.", "schema": _COUNT}}
_OUTCOME: Json = {
    "x-artemis-outcome": {
        "description": "Whether an unacknowledged write may still be applied.",
        "schema": {**_TEXT, "enum": ["not-applied", "unknown"]},
    }
}

_STYLE = (
    "body{font:15px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem;color:#222}"
    "code,pre{font:13px/1.45 ui-monospace,monospace}pre{background:#f5f5f5;padding:.7rem;overflow-x:auto}"
    "summary{cursor:pointer;padding:.2rem 0}summary b{display:inline-block;width:3.5rem}"
    "details{border-bottom:1px solid #ddd}details>*:not(summary){margin-left:1rem}"
    "table{border-collapse:collapse}td{padding:.15rem 1rem .15rem 0;vertical-align:top}"
    "@media(prefers-color-scheme:dark){body{background:#181818;color:#ddd}pre{background:#242424}"
    "a{color:#8ab4f8}details{border-color:#444}}"
)
_SCHEMAS = "#/components/schemas/"


class Binding(NamedTuple):
    """The route at which new clients call a documented operation."""

    method: str
    path: str
    writes: bool


def bindings(routes: Iterable[BaseRoute]) -> dict[str, Binding]:
    """Find the route of each documented operation, by ``operationId``: the one below ``/api/`` without ``.json``."""
    found = {}
    for path, route in walk(routes):
        if not isinstance(route, ApiRoute) or route.operation.openapi is None:
            continue
        if path.startswith("/api/") and not path.endswith(".json"):
            method = "get" if "GET" in route.methods else min(route.methods).lower()
            found[route.operation.openapi] = Binding(method, path, route.operation.writes)
    return found


def document(routes: Iterable[BaseRoute]) -> bytes:
    """``/openapi.json`` for the routes of an application, in UTF-8. It is the same on every node."""
    unused = bindings(routes)
    kinds: set[type] = {Fault, FAILURE, *export.SCHEMAS}
    paths: dict[str, Json] = {}
    for tag, operations in OPERATIONS.items():
        for one in operations:
            method, path, writes = unused.pop(one.name)
            paths.setdefault(path, {})[method] = _operation(one, tag, writes=writes)
            kinds |= {kind for kind in (one.response, one.body, one.conflict) if kind is not None}
    method, path, _ = unused.pop(export.OPERATION_ID)
    paths[path] = {method: export.export_operation(_SCHEMAS)}
    for each in coordination.OPERATIONS:
        method, path, writes = unused.pop(each.name)
        paths[path] = {method: _coordination_operation(each, writes=writes)}
    assert not unused, f"these operations name an entry that does not exist: {list(unused)}"
    ordered = sorted(kinds, key=lambda one: one.__name__)
    _, schemas = msgspec.json.schema_components(ordered, ref_template=_SCHEMAS + "{name}")
    info = {"title": "Artemis", "version": version("artemis-registry"), "description": _DESCRIPTION}
    written = orjson.dumps(
        {
            "openapi": "3.0.3",
            "info": {**info, "license": {"name": "Apache-2.0"}},
            "servers": [{"url": "/"}],
            "tags": [{"name": name} for name in (*OPERATIONS, coordination.TAG)],
            "paths": paths,
            "components": {
                "schemas": {**_for_openapi_3_0(schemas), **_coordination_schemas(schemas)},
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
            "security": [{}, {"token": []}],
        }
    )
    return written.replace(rb'\\Z"', b'$"')  # convert Python's end-of-string regex anchor to JavaScript's


def _for_openapi_3_0(value: Any, *, nulls: bool = False) -> Any:
    """Adapt msgspec's JSON Schema. Code generators need typed enumerations.

    ``nulls``: mark optional fields as nullable, for responses that write absent values as null instead of omitting
    them.
    """
    if isinstance(value, list):
        return [_for_openapi_3_0(each, nulls=nulls) for each in value]
    if not isinstance(value, dict):
        return value
    fields = {key: each for key, each in value.items() if (key, each) != ("default", None)}
    schema = {key: _for_openapi_3_0(each, nulls=nulls) for key, each in fields.items()}
    if schema.pop("contentEncoding", None):
        schema["format"] = "byte"
    if _NULL in schema.get("anyOf", ()):
        (not_null,) = (each for each in schema.pop("anyOf") if each != _NULL)
        schema |= _nullable(not_null) if nulls else not_null
    return schema | _TEXT if "enum" in schema else schema


def _nullable(schema: Any) -> Json:
    if "$ref" in schema:  # OpenAPI 3.0 ignores whatever stands beside a reference
        return {"allOf": [schema], "nullable": True}
    return {**schema, "nullable": True, **({"enum": [*schema["enum"], None]} if "enum" in schema else {})}


def _coordination_schemas(taken: Iterable[str]) -> Json:
    bodies = [one.request for one in coordination.OPERATIONS if not one.request.__name__.endswith("Query")]
    kinds = [coordination.FAULT, *bodies, *(one.response for one in coordination.OPERATIONS)]
    _, schemas = msgspec.json.schema_components(kinds, ref_template=_SCHEMAS + "{name}")
    assert schemas.keys().isdisjoint(taken), "two schemas have the same name"
    return {name: _for_openapi_3_0(schema, nulls=True) for name, schema in schemas.items()}


def _coordination_operation(one: coordination.CoordinationOperation, *, writes: bool) -> Json:
    options = ["x-artemis-timeout-ms", *["x-artemis-request-id"] * one.is_retried_by_id]
    failure = {"description": "The request has failed.", "content": _json(coordination.FAULT)}
    described: Json = {
        "operationId": one.name,
        "tags": [coordination.TAG],
        "summary": one.summary,
        "description": one.description,
        "parameters": [*([] if writes else _query_parameters(one.request, one.sent)), *map(_parameter, options)],
        "responses": {
            "200": {"description": "The request has succeeded.", "headers": _REVISION, "content": _json(one.response)},
            "default": {**failure, "headers": _OUTCOME} if writes else failure,
        },
    }
    if writes:
        described["requestBody"] = {"required": True, "content": _json(one.request, one.sent)}
    return described


def _query_parameters(query: type, example: Example) -> Iterator[Json]:
    struct = _for_openapi_3_0(msgspec.json.schema_components([query])[1][query.__name__])
    for name, schema in struct["properties"].items():
        description, required = schema.pop("description"), name in struct["required"]
        schema |= {"example": example[name]} if name in example else {}
        yield {"name": name, "in": "query", "required": required, "description": description, "schema": schema}


def _operation(one: DocumentedOperation, tag: str, *, writes: bool) -> Json:
    headers = _REVISION | (_OUTCOME if writes else {})
    example = {"response_status": {"error_code": "success", "status": "success"}, **one.example}
    responses: Json = {
        "200": {
            "description": "The request has succeeded, or for a batch, at least a part of it."
            if tag == "registry"
            else "The request has succeeded.",
            "headers": headers,
            "content": _json(one.response, example),
        },
        "429": {
            "description": "Too many requests.",
            "headers": headers | _RETRY_AFTER,
            "content": _json(FAILURE),
        },
        "default": {"description": "The request has failed.", "content": _json(FAILURE)}
        | ({"headers": _OUTCOME} if writes else {}),
    }
    parameters = one.parameters
    if tag in _TAGS_WITH_HTTP_200:
        parameters += ("x-artemis-http-errors!",)  # required, so that generated clients always send it
    if one.conflict is not None:
        responses["409"] = {
            "description": "A condition does not hold.",
            "headers": headers,
            "content": _json(one.conflict),
        }
    described: Json = {
        "operationId": one.name,
        "tags": [tag],
        "summary": one.summary,
        "description": one.description,
        "parameters": [_parameter(name) for name in parameters],
        "responses": responses,
    }
    if one.body is not None:
        described["requestBody"] = {"required": True, "content": _json(one.body, one.sent)}
    return described


def _parameter(name: str) -> Json:
    required = name.endswith("!")
    name = name.removesuffix("!")
    description, schema = PARAMETERS[name]
    name = name.rpartition(":")[2]
    where = "header" if name.startswith("x-") else "query"
    return {"name": name, "in": where, "required": required, "description": description, "schema": schema}


def _json(schema: type, example: Example | None = None) -> Json:
    content: Json = {"schema": {"$ref": _SCHEMAS + schema.__name__}}
    return {"application/json": content if example is None else {**content, "example": example}}


def page(json: bytes) -> bytes:
    """``/openapi.html`` for a ``document``, in UTF-8."""
    return "\n".join(_page(orjson.loads(json))).encode()


def _page(content: dict[str, Any]) -> Iterator[str]:
    info = content["info"]
    title = f"{escape(info['title'])} {escape(info['version'])}"
    yield '<!doctype html><html lang="en"><head><meta charset="utf-8">'
    yield '<meta name="viewport" content="width=device-width,initial-scale=1">'
    yield f"<title>{title}</title><style>{_STYLE}</style></head><body><h1>{title}</h1>"
    yield f'<p>{_text(info["description"])}</p><p><a href="openapi.json">openapi.json</a></p>'
    for path, methods in content["paths"].items():
        for method, operation in methods.items():
            yield from _section(f"<b>{method.upper()}</b><code>{path}</code>", operation)
    yield "<h2>Schemas</h2>"
    for name, schema in content["components"]["schemas"].items():
        yield f'<details id="{name}"><summary>{name}</summary>{_linked(schema)}</details>'
    yield "</body></html>"


def _section(title: str, operation: dict[str, Any]) -> Iterator[str]:
    yield f"<details><summary>{title} {escape(operation['summary'])}</summary><p>{_text(operation['description'])}</p>"
    rows = [
        f"<tr><td><code>{one['name']}</code></td><td>{one['in']}{', required' * one['required']}</td>"
        f"<td>{_text(one['description'])}</td></tr>"
        for one in operation["parameters"]
    ]
    yield f"<table>{''.join(rows)}</table>"
    if "requestBody" in operation:
        yield f"<p><b>Request</b> {_body(operation['requestBody'])}"
    for status, response in operation["responses"].items():
        yield f"<p><b>{status}</b> {_text(response['description'])} {_body(response)}"
    yield "</details>"


def _body(holder: dict[str, Any]) -> str:
    """A link to the schema of a body, and the example."""
    media = holder["content"]["application/json"]
    name = media["schema"]["$ref"].removeprefix(_SCHEMAS)
    return f'<a href="#{name}"><code>{name}</code></a></p>{_linked(media["example"]) if "example" in media else ""}'


def _linked(value: object) -> str:
    """Indented JSON in which references to schemas are links."""
    first, *others = escape(orjson.dumps(value, option=orjson.OPT_INDENT_2).decode()).split(_SCHEMAS)
    parts = (one.partition("&quot;") for one in others)
    linked = (f'<a href="#{name}">{name}</a>&quot;{rest}' for name, _, rest in parts)
    return f"<pre>{first}{''.join(linked)}</pre>"


def _text(value: str) -> str:
    """Convert prose to HTML: backticks mark code, and an empty line begins a paragraph."""
    parts = escape(value).replace("\n\n", "</p><p>").split("`")
    return "".join(f"<code>{part}</code>" if position % 2 else part for position, part in enumerate(parts))
