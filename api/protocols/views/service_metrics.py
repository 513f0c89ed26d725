"""``/metrics/services``: the health of every service, in Prometheus's text format.

The lines are written here, because ``prometheus_client`` takes about 8 µs for each sample, which would be most of the
cost of a scrape.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import chain
from math import inf

from artemis.api.common.instance_states import State
from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, unknown_parameter
from artemis.api.http.options import option_named
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import uncached
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import paced
from artemis.api.protocols.common.responses import body_response
from artemis.api.protocols.common.selection import view_options, wait_for_read
from artemis.api.service.reports.service_health import SERVICES_MAX, HealthPage
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, LIGHT_BATCH_SIZE, MEDIUM_BATCH_SIZE
from artemis.consensus.status import UNKNOWN_MS
from artemis.model import canonical
from artemis.outcomes import QuotaName

MEDIA_TYPE = b"text/plain; version=0.0.4; charset=utf-8"
REQUIRED_MAX = 1_000
ID_CHARACTERS_MAX = 200
"""A longer service id is shortened in its label, so that it still has series of its own."""

_HELP = {
    "artemis_services_state_age_seconds": "Upper bound on the staleness of the state behind these series.",
    "artemis_services_omitted": f"Services that have no series, because there are over {SERVICES_MAX:,}.",
    "artemis_service_instances": "Instances registered in this cluster, by state. Counts of 0 appear only for up.",
    "artemis_service_failover_instances": "Serving instances that a failover adds from other regions.",
    "artemis_service_lost": "1 while the service is reported as lost.",
    "artemis_service_interrupted": "1 if the last serving instance expired, was removed by a check, or crashed.",
    "artemis_service_required": "1 if the scrape's query parameter 'required' names the service.",
    "artemis_service_owner": "1, with the team that owns the service. Absent for a service without a team.",
    "artemis_team_share_used": "Fraction of its quota share that a team uses. The team '-' means no team.",
}


async def serve_service_metrics(deps: Dependencies, request: ApiRequest) -> ApiResponse:
    """Respond with the series of the services that the caller may read. Raises ``HTTPException``."""
    required = _parse_required(deps, request.query)
    scope = deps.layer.discovery.read_scope(request.principal, *required)
    read = await wait_for_read(deps, view_options(deps, request))
    page = await deps.layer.service_health.page(scope, required)
    pieces = encode_page(page, read.status.apply_lag_ms)
    if deps.layer.teams.any_exist:
        ratios = await deps.layer.teams.ratios(request.principal)
        pieces = chain(pieces, _encode_teams(page, deps.layer.teams.owner_of, ratios))
    return body_response(read, await uncached(paced(pieces)), MEDIA_TYPE)


def _parse_required(deps: Dependencies, query: Sequence[tuple[str, str]]) -> dict[str, None]:
    """The canonical ids in the parameter ``required``, in order. Raises ``HTTPException`` (400)."""
    required: dict[str, None] = {}
    for name, value in query:
        if name == "required":
            required |= dict.fromkeys(canonical(each.strip()) for each in value.split(","))
        elif option_named(name) is None:
            raise unknown_parameter(name, ["'required' and the read options"])
    if "" in required:
        raise bad_request("required: must not be empty")
    if len(required) > REQUIRED_MAX:
        raise bad_request(f"required: must name at most {REQUIRED_MAX:,} services")
    for service_id in required:
        if region := deps.layer.imports.region_named_by(service_id):
            raise bad_request(f"required: {shown(service_id)} is imported; require it in the cluster of {region}")
    return required


def encode_page(page: HealthPage, age_ms: int) -> Iterator[bytes]:
    """Yield the body in pieces that each take about a millisecond."""
    age_s = "+Inf" if age_ms >= UNKNOWN_MS else age_ms / 1000
    yield f"{_header('artemis_services_state_age_seconds')}artemis_services_state_age_seconds {age_s}\n".encode()
    yield f"{_header('artemis_services_omitted')}artemis_services_omitted {page.omitted}\n".encode()

    # The lines of one metric must be adjacent. Few services have more than the first, so those lines can wait.
    failovers = [_header("artemis_service_failover_instances")]
    losses = [_header("artemis_service_lost")]
    interruptions = [_header("artemis_service_interrupted")]
    required = [_header("artemis_service_required")]
    yield _header("artemis_service_instances").encode()
    for start in range(0, len(page.services), MEDIUM_BATCH_SIZE):
        lines = []
        for service in page.services[start : start + MEDIUM_BATCH_SIZE]:
            label = _label(service.service_id)
            for state, count in _shown_states(service.own):
                lines.append(f'artemis_service_instances{{{label},state="{state}"}} {count}\n')
            if service.failover is not None:
                always = "true" if service.always_fails_over else "false"
                failovers.append(
                    f'artemis_service_failover_instances{{{label},always="{always}"}} {service.failover}\n'
                )
            if service.is_lost:
                losses.append(f"artemis_service_lost{{{label}}} 1\n")
            if service.is_interrupted:
                interruptions.append(f"artemis_service_interrupted{{{label}}} 1\n")
            if service.is_required:
                required.append(f"artemis_service_required{{{label}}} 1\n")
        yield "".join(lines).encode()
    lines = failovers + losses + interruptions + required
    for start in range(0, len(lines), LIGHT_BATCH_SIZE):
        yield "".join(lines[start : start + LIGHT_BATCH_SIZE]).encode()


def _encode_teams(
    page: HealthPage, owner_of: Callable[[str], str | None], ratios: Mapping[str, Mapping[QuotaName, float]]
) -> Iterator[bytes]:
    """Yield the series of the owners and of their shares. The name of a team needs no escaping."""
    yield _header("artemis_service_owner").encode()
    for start in range(0, len(page.services), MEDIUM_BATCH_SIZE):
        lines = []
        for service in page.services[start : start + MEDIUM_BATCH_SIZE]:
            if team := owner_of(service.service_id):
                lines.append(f'artemis_service_owner{{{_label(service.service_id)},team="{team}"}} 1\n')
        yield "".join(lines).encode()
    yield _header("artemis_team_share_used").encode()
    teams = list(ratios)
    for start in range(0, len(teams), HEAVY_BATCH_SIZE):
        lines = []
        for team in teams[start : start + HEAVY_BATCH_SIZE]:
            for quota, ratio in ratios[team].items():
                value = "+Inf" if ratio == inf else ratio
                lines.append(f'artemis_team_share_used{{team="{team}",quota="{quota}"}} {value}\n')
        yield "".join(lines).encode()


@lru_cache(maxsize=1_024)  # most services have the same few counts
def _shown_states(counts: tuple[int, ...]) -> list[tuple[str, int]]:
    return [(state.value, count) for state, count in zip(State, counts, strict=True) if count or state is State.UP]


def _header(name: str) -> str:
    return f"# HELP {name} {_HELP[name]}\n# TYPE {name} gauge\n"


def _label(service_id: str) -> str:
    if len(service_id) > ID_CHARACTERS_MAX:
        service_id = f"{service_id[:ID_CHARACTERS_MAX]}~{blake2b(service_id.encode(), digest_size=8).hexdigest()}"
    escaped = service_id.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'service_id="{escaped}"'
