"""Builds the requests that read and watch services. No IO."""

from __future__ import annotations

import math
from collections.abc import Sequence
from urllib.parse import quote, urlencode

from artemis.client.connection import responses, wire
from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.call import WAIT, Call
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.responses import PollResult, make_parser
from artemis.client.results import Consistency, Provenance, Service, Services
from artemis.errors import InvalidInput

STALE_BUDGET_S = 1.0
"""Timeout of the stale read that follows a failed linearizable one."""
WATCHED_CHARACTERS_MAX = 60_000
"""Limit on the URL-encoded service IDs of a watch. httpx accepts URLs up to 64 KiB, and nodes may refuse them
from 32 KiB on."""
SERVICES_PARAMETER = "&services="
WATCHING = {"x-artemis-watching": "true"}
"""Marks a read from which a watch starts, so that the node does not report the client as a slow poller."""
NO_RULE = "rule=none"
"""The query of a read that gets all instances. In the Java dialect, a node's default is to apply the canary rule. This
client applies rules itself, and updates its cache from watches, which show all instances."""


class ServiceCalls:
    """Builds lookups and watch requests for services. Invalid arguments raise ``InvalidInput``."""

    def __init__(self, factory: CallFactory, region_id: str | None, zone_id: str | None) -> None:
        for field, value in (("region_id", region_id), ("zone_id", zone_id)):
            if value is not None and not isinstance(value, str):
                raise InvalidInput(field, f"must be a string, not {value!r}")
        self.factory = factory
        self._region_id = region_id
        self._zone_id = zone_id

    def lookup(
        self,
        service_id: str,
        consistency: Consistency,
        max_stale_ms: int | None,
        *,
        versions: bool = False,
        rule: str | None = None,
        starts_watch: bool = False,
    ) -> Call[Service]:
        if not (isinstance(service_id, str) and service_id.strip()):
            raise InvalidInput("service_id", f"must be a non-blank string, not {service_id!r}")
        body = wire.encode_lookup((service_id,), self._region_id, self._zone_id)

        def accept(response: wire.ServicesResponse, provenance: Provenance, raw: HttpResponse) -> Service:
            found = response.services[0] if response.services else wire.WireService(service_id)
            return responses.decode_service(found, provenance, responses.decode_imports(raw))

        headers = self.factory.consistency_headers(consistency, max_stale_ms)
        if versions:
            headers["x-artemis-instance-revisions"] = "true"
        if starts_watch:
            headers |= WATCHING
        parse = make_parser(wire.ServicesResponse, accept)
        query = NO_RULE if rule is None else urlencode({"rule": rule})
        path = f"{wire.LOOKUP_PATH}?{query}"
        return self.factory.new_call(f"lookup of {service_id!r}", path, parse, body, headers=headers)

    def services(self, consistency: Consistency, max_stale_ms: int | None) -> Call[Services]:
        body = wire.encode_scope(self._region_id, self._zone_id)
        headers = self.factory.consistency_headers(consistency, max_stale_ms)
        path = f"{wire.SERVICES_PATH}?{NO_RULE}"
        return self.factory.new_call("lookup of all services", path, responses.parse_services, body, headers=headers)

    def poll(
        self, names: Sequence[str] | None, revision: int, wait_ms: int, *, reloads: bool = False
    ) -> Call[PollResult]:
        """Build a long poll for changes after ``revision`` to the services ``names`` (None for all).

        ``reloads`` includes changes to their route rules.
        """
        filtered = "" if names is None else f"{SERVICES_PARAMETER}{quote(','.join(names), safe=',')}"
        if len(filtered) > WATCHED_CHARACTERS_MAX:
            rule = f"must fit into {WATCHED_CHARACTERS_MAX} characters of a URL, not {len(filtered)}"
            raise InvalidInput("services", f"{rule}; use None to watch all services")
        path = f"{wire.WATCH_PATH}?since={revision}&wait={WAIT}{filtered}"
        headers = {"x-artemis-reloads": "true"} if reloads else {}
        return self.factory.poll(_describe_watch(names), path, responses.parse_poll, wait_ms, headers)

    def read(self, names: Sequence[str] | None, consistency: Consistency = "linearizable") -> Call[Services]:
        """Build a full read of the services ``names`` (None for all), from which a watch starts."""
        if names is None:
            path = wire.SERVICES_PATH
            body = wire.encode_scope(self._region_id, self._zone_id)
        else:
            path = wire.LOOKUP_PATH
            body = wire.encode_lookup(names, self._region_id, self._zone_id)
        return self.factory.new_call(
            _describe_watch(names),
            f"{path}?{NO_RULE}",
            responses.parse_services,
            body,
            headers=self.factory.consistency_headers(consistency) | WATCHING,
            retries=self.factory.watch_retries,
            budget_s=STALE_BUDGET_S if consistency == "stale" else math.inf,
            interruptible=True,
        )


def watched_characters(name: str) -> int:
    """What a service adds to the part of a watch's URL that ``WATCHED_CHARACTERS_MAX`` limits, with its separator."""
    return len(quote(name, safe=",")) + 1


def _describe_watch(names: Sequence[str] | None) -> str:
    if names is None:
        return "watch of all services"
    first, *others = names
    return f"watch of {first!r}" + (f" and {len(others)} more" if others else "")
