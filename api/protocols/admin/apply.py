"""``…/api/apply``: the routes of ``artemis apply`` and ``artemis export``. They are not meant for applications."""

from __future__ import annotations

import msgspec
import orjson
from msgspec.structs import replace

from artemis.api.common.apply.definitions import OBJECTS_MAX, SECTIONS
from artemis.api.common.apply.messages import WILL_APPLY_HEADER, ApplyRequest, ApplyResult
from artemis.api.http.auth import authorize, credentials_of
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_parameters
from artemis.api.http.responses import NOT_APPLIED, ApiResponse
from artemis.api.protocols.admin.common import read_flag, report, wait_for_read, write_context
from artemis.api.protocols.common.bodies import Fields, decode_body
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service import operations
from artemis.api.service.apply.service import Caller
from artemis.apply.ownership import ObjectRef

_APPLY_CHANGES = replace(operations.APPLY, alternatives=("write-keys",))


class _Mode(msgspec.Struct):
    """The field that decides which permission a request needs. As on other routes, a denial precedes validation."""

    dry_run: bool = False


async def apply(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Make the cluster match the named set of definitions in the request, or report every problem with them."""
    refusal = "If-Match, If-None-Match: must not be sent; an apply has no conditions"
    call = write_context(deps, request, if_conditional=refusal)
    content = (await request.read_json(deps.settings.body_bytes_max, OBJECTS_MAX)).content
    is_preview = decode_body(content, _Mode).dry_run and WILL_APPLY_HEADER.encode() not in request.raw_headers
    if not is_preview:
        authorize(deps.layer.guard, request.scope, _APPLY_CHANGES)
    body = decode_body(content, ApplyRequest)
    by = deps.layer.traffic.author(call, body.by, body.reason or f"apply of the set {body.set}", "apply")
    result = await deps.layer.apply.apply(call, body, Caller(by, credentials_of(request.scope), is_preview))
    if (cluster := request.summary.cluster) is not None:
        result.cluster = cluster.decode()
    encoded = request.dialect.encode_success({"result": _verbatim(result)})
    headers = NOT_APPLIED if result.problems else ()
    outcome = _outcome_of(result)
    return ApiResponse(encoded, outcome, deps.node.status(), deps.layer.catalog.revision, "linearizable", headers)


def _outcome_of(result: ApplyResult) -> str:
    """The outcome for the audit log and the metrics."""
    if any(problem.forbidden for problem in result.problems):
        return "no-permission"
    return "bad-request" if result.problems else "success"


async def definitions(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the cluster's objects of one kind, as definitions for that section of an ``artemis apply`` file."""
    given = read_parameters(request.query, ("section", "prefix", "after", "hidden", *READ_PARAMETERS))
    section = SECTIONS.get(given.get("section", ""))
    if section is None:
        raise bad_request(f"section: must be one of {', '.join(SECTIONS)}")
    with_hidden = read_flag(given, "hidden")
    try:
        after = msgspec.json.decode(given["after"], type=ObjectRef) if "after" in given else ObjectRef(section.kind)
    except (msgspec.DecodeError, UnicodeError):
        raise bad_request("after: must be the value of next in the previous page") from None

    read = await wait_for_read(deps, request)
    prefix = given.get("prefix", "")
    is_admin = deps.layer.authorizer.is_admin(credentials_of(request.scope))
    page = await deps.layer.definitions.page(request.principal, section.kind, prefix, after, is_admin=is_admin)
    fields: Fields = {
        "definitions": _verbatim(page.definitions),
        "skipped": page.skipped,
        "unverified": page.unverified,
        "hidden": _verbatim(page.hidden) if with_hidden else None,
        "next": None if page.last is None else msgspec.json.encode(page.last).decode(),
    }
    return report(request, read, fields)


def _verbatim(value: object) -> orjson.Fragment:
    """Encode ``value`` in advance, so that metadata keys and header names are not converted to camel or snake case."""
    return orjson.Fragment(msgspec.json.encode(value))
