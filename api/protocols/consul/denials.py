"""What Consul's clients get instead of HTTP 401, which they report as "ACLs are disabled"."""

from __future__ import annotations

from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.auth import credentials_of
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.warnings import warning_header

FILTERED = b"x-consul-results-filtered-by-acls", b"true"


def on_unauthenticated(deps: Dependencies, request: ApiRequest, denial: HTTPException) -> ApiResponse | HTTPException:
    """The response to a request without a valid token. The ``Authorizer`` has logged and counted the denial."""
    scope = request.scope
    credentials = credentials_of(scope)
    if credentials.secret is not None or credentials.error is not None:
        # Clients match Consul's text, for example to log in again.
        headers = {name: value for name, value in (denial.headers or {}).items() if name != "www-authenticate"}
        return HTTPException(HTTPStatus.FORBIDDEN, f"ACL not found: {denial.detail}", headers)

    # The health indicator of Spring Cloud Consul lists the services without its token, and takes the application down
    # if that fails. Every other lookup without a token must fail, or its client would drop the instances that it has.
    is_health_indicator = scope["path"].removesuffix("/") == "/v1/catalog/services" and not scope["query_string"]
    if is_health_indicator and scope["method"] in ("GET", "HEAD"):
        status = deps.node.serving_status()
        empty_headers = [
            (b"x-consul-index", b"1"),
            (b"x-consul-knownleader", b"true" if status.known_leader else b"false"),
            (b"x-consul-lastcontact", b"0"),
            FILTERED,
            warning_header("The list is empty, because the request has no token."),
        ]
        return ApiResponse(b"{}", "", status, deps.layer.catalog.revision, headers=empty_headers)
    return denial
