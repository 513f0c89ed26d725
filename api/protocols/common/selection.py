"""Parses the query of a view, and encodes the selected services.

A *view* is a read-only listing of the registry in the format of another system, such as Prometheus. *Imports* are the
local copies of the services of other regions.

``services``, ``region``, ``zone`` (comma-separated), ``metadata`` (``key:value``) and ``tag`` (all must match) select
instances. ``all=true`` includes those that get no traffic. ``from`` names regions whose imports are listed instead of
the local services. ``rule`` names the route rule that gives the weights, or ``none``.
An unknown parameter is HTTP 400, because a misspelled filter would otherwise select everything.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from http import HTTPStatus
from itertools import groupby
from typing import NamedTuple

from starlette.exceptions import HTTPException

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.http.cache import EncodedServices, ServiceEncoder, Wanted
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, cause_headers, unknown_parameter
from artemis.api.http.options import option_named
from artemis.api.http.requests import ApiRequest
from artemis.api.protocols.common.lists import LineBatch
from artemis.api.protocols.common.responses import refusal_for
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.routing import OWN_WEIGHTS, rule_for
from artemis.api.service.slicing import LIGHT_BATCH_SIZE
from artemis.catalog.services import ServiceView
from artemis.errors import Unavailable
from artemis.model import canonical
from artemis.traffic.weights import CANARY, NO_RULE

_PARAMETERS = ("services", "region", "zone", "metadata", "tag", "all", "from", "rule")
RULE_CHARACTERS_MAX = 256
FROM_WITH_SERVICES = "from: cannot be combined with services; name an imported service with its region, as in orders@eu"


async def wait_for_read(deps: Dependencies, options: ReadOptions) -> ReadResult:
    """Wait until the state has the consistency that ``options`` require. Raises ``HTTPException`` (503) on failure.

    A view never turns that error into an empty list: after an error its clients keep what they had, but after an empty
    list they drop everything.
    """
    try:
        return await deps.layer.consistency.wait(options)
    except Unavailable as exc:
        message = refusal_for(deps, exc).message
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, message, cause_headers(exc)) from exc


def view_options(deps: Dependencies, request: ApiRequest) -> ReadOptions:
    """Parse the read options of a view. The default is ``stale``: monitoring and load balancers are needed most when
    the cluster has no quorum."""
    return request.parsed(deps.options.of_view)


class Selection(NamedTuple):
    """The instances that a request asks for."""

    services: tuple[str, ...] | None
    """In the spelling of the request. None selects all services that have instances."""
    wanted: Wanted | None
    """A predicate on instances. None selects every instance of the selected services."""
    healthy: bool | None
    """True selects the instances that get traffic, False the others, and None both."""
    regions: tuple[str, ...] = ()
    """Without ``services``: select the services that are imported from these regions instead of the local ones."""
    rule: str = CANARY
    """The canonical name of the route rule that gives the weights."""
    scope: ServiceScope | None = None
    """The services that the caller may read, or None for all. Applies only if ``services`` is None."""


def read_rule(query: Iterable[tuple[str, str]], default: str = CANARY, *, may_list_all: bool = False) -> str:
    """Parse ``rule``: the canonical name of a route rule, or ``none``. Raises ``HTTPException`` (400).

    ``may_list_all``: ``none`` lists every instance, for caches and monitoring. Otherwise the response decides who gets
    requests, so the instances' own weights still apply.
    """
    rule = default
    for name, value in query:
        if name == "rule":
            if not value.strip() or len(value) > RULE_CHARACTERS_MAX:
                raise bad_request(f"rule: must be none, or a name of at most {RULE_CHARACTERS_MAX} characters")
            rule = canonical(value)
    return OWN_WEIGHTS if rule == NO_RULE and not may_list_all else rule


def read_tags(query: Iterable[tuple[str, str]]) -> list[str]:
    """Parse all ``tag`` parameters. Raises ``HTTPException`` (400)."""
    tags = [value for name, value in query if name == "tag"]
    if not all(map(str.strip, tags)):  # an unset shell variable must not select every instance
        raise bad_request("tag: must not be empty")
    return tags


def read_selection(deps: Dependencies, query: Sequence[tuple[str, str]], default_rule: str) -> Selection:
    """Parse the query of a view. Raises ``HTTPException`` (400)."""
    given: defaultdict[str, list[str]] = defaultdict(list)
    for name, value in query:
        if name in _PARAMETERS:
            given[name] += [value] if name in ("metadata", "tag", "rule") else value.split(",")
        elif option_named(name) is None:
            raise unknown_parameter(name, _PARAMETERS)
    for name, values in given.items():
        if not all(map(str.strip, values)):
            raise bad_request(f"{name}: must not be empty")
    pairs = [pair.partition(":") for pair in given["metadata"]]
    for key, colon, _ in pairs:
        if not colon:
            raise bad_request(f"metadata: must be key:value, not {shown(key)}")
    for value in given["all"]:
        if value not in ("true", "false"):
            raise bad_request(f"all: must be true or false, not {shown(value)}")
    if given["from"] and given["services"]:
        raise bad_request(FROM_WITH_SERVICES)
    services: dict[str, str] = {}
    for name in given["services"]:
        services.setdefault(canonical(name), name)
    metadata = [(key, value) for key, _, value in pairs]
    wanted = deps.layer.discovery.instance_filter(given["region"], given["zone"], metadata, given["tag"])
    healthy = None if "true" in given["all"] else True
    rule = rule_for(given["tag"], read_rule(query, default_rule, may_list_all=default_rule == NO_RULE))
    return Selection(tuple(services.values()) or None, wanted, healthy, tuple(given["from"]), rule)


async def encode_lines(
    line_cache: EncodedServices, encoder: ServiceEncoder, services: Sequence[ServiceView], wanted: Wanted | None = None
) -> AsyncIterator[LineBatch]:
    """Encode snapshots of ``services``, one batch per event-loop iteration. A large service takes several batches.

    With ``wanted``, services without a matching instance are omitted.
    """
    for is_large, group in groupby(services, lambda service: len(service) > LIGHT_BATCH_SIZE):
        if is_large:
            for service in group:
                async for part in line_cache.parts(encoder, service, wanted):
                    yield [(service.service_id, part)] if part or wanted is None else []
        else:
            small = tuple(group)
            names = (service.service_id for service in small)
            async for lines in line_cache.many(encoder, small, wanted):
                # ``names`` spans all batches. As zip's first argument, it would lose a name after each batch.
                yield [(name, each) for each, name in zip(lines, names, strict=False) if each or wanted is None]
