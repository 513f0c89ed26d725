"""Parses requests of the native API. Their spelling (camelCase or snake_case) selects the response's JSON dialect."""

from __future__ import annotations

from starlette.types import Receive, Scope

from artemis.api.config.settings import HttpSettings
from artemis.api.http.json_bounds import SERVICES_MAX, VALUES_PER_INSTANCE, VALUES_PER_SERVICE
from artemis.api.http.requests import ApiRequest
from artemis.api.load.limits import ResourceLimits
from artemis.api.protocols.dialects import Dialect, DialectPolicy
from artemis.api.protocols.dialects.bodies import ServiceBody, WriteBody, read_query, read_scope, read_write
from artemis.api.protocols.dialects.lenient_json import Naming
from artemis.api.protocols.dialects.snake import SNAKE


class DialectRequest(ApiRequest):
    """A request whose response is written in one of the dialects."""

    def __init__(self, dialects: DialectPolicy, scope: Scope, receive: Receive, resources: ResourceLimits) -> None:
        super().__init__(scope, receive, resources)
        self.dialects = dialects
        self.dialect = dialects.default
        """The dialect of the response. ``select_dialect`` changes it once the spelling of the request is known."""


def select_dialect(request: DialectRequest, naming: Naming | None) -> Dialect:
    """Set and return the dialect of the response. Without a ``naming``, the default of the path stays."""
    if naming is not None:
        request.dialect = SNAKE if naming == "snake" else request.dialects.camel
    return request.dialect


async def parse_scope(request: DialectRequest, settings: HttpSettings) -> ServiceBody:
    """Parse the client's region and zone from the body or, with GET, the query. Raises ``HTTPException``."""
    if request.method == "GET":
        body = read_query(request.query)
    else:
        body = read_scope(await request.read_json(settings.body_bytes_max, SERVICES_MAX, VALUES_PER_SERVICE))
    select_dialect(request, body.naming)
    return body


async def parse_write(request: DialectRequest, settings: HttpSettings) -> WriteBody:
    """Parse the instances or keys of a write. Raises ``HTTPException``."""
    body = await read_write(await request.read_json(settings.body_bytes_max, settings.items_max, VALUES_PER_INSTANCE))
    select_dialect(request, body.naming)
    return body
