"""The named schemas of the OpenAPI document, derived from the types that handlers decode and build.

``derive`` copies the fields of such a type, and adds the public schema name and the stricter constraints for new
clients. Lookup and watch responses are assembled from cached bytes and have no such types, so their schemas are
declared here. ``tests/contract/common/test_openapi.py`` validates real responses against all schemas.
"""

# mypy: disable-error-code="valid-type"

from __future__ import annotations

from functools import cache
from typing import Annotated, Any, Literal, get_type_hints

from msgspec import Meta, Struct, defstruct, structs

from artemis import model
from artemis.api.common.checks.specs import CheckSpec
from artemis.api.common.endpoints import PORT_MAX
from artemis.api.protocols.admin.schemas import INT64, CheckState, Millis, OperationName, Revision
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.history import model as events
from artemis.api.service.reports.diagnosis import FindingCode
from artemis.api.service.reports.inventory import InstanceState
from artemis.api.service.traffic.target_fields import TargetFields
from artemis.api.service.validation import InstanceRef, InstanceSpec
from artemis.checks import definitions
from artemis.checks.definitions import CheckType


def derive(name: str, about: str | None, *sources: type, required: str = "", omit: str = "", **refined: Any) -> type:
    """A struct with the fields of ``sources``. ``refined`` adds fields or replaces their types.

    ``required`` and ``omit`` are field names, separated by spaces. All other fields are optional.
    """
    types = {field: kind for source in sources for field, kind in get_type_hints(source, include_extras=True).items()}
    fields = [
        (field, kind) if field in required.split() else (field, kind, None)
        for field, kind in (types | refined).items()
        if field not in omit.split()
    ]
    return defstruct(name, fields, kw_only=True, namespace={"__doc__": about})


def described(kind: Any, description: str, **constraints: Any) -> Any:
    """``kind`` with a description."""
    return Annotated[kind, Meta(description=description, **constraints)]


class ResponseStatus(Struct):
    """Whether the registry did what was asked. `partial_fail`: the response lists what failed; the rest was done."""

    status: Literal["success", "partial_fail", "fail"]
    error_code: Literal["success", "bad-request", "service-unavailable", "rate-limited", "internal-error"]
    error_message: str | None = None


def response(name: str, about: str | None = None, **fields: Any) -> type:
    """A response that has ``fields``, unless the registry refused the request."""
    return derive(name, about, required="response_status", response_status=ResponseStatus, **fields)


def refusable(name: str, body: type[Struct]) -> type:
    """A response that has the fields of ``body``, unless the registry refused the request."""
    return derive(name, body.__doc__, body, required="response_status", response_status=ResponseStatus)


@cache  # generate each class only once: msgspec 0.19 cannot tell two classes of the same name apart
def response_of(*bodies: type[Struct]) -> type:
    """A response that always has the fields of ``bodies``. The first one gives its name and description."""
    required = [field.name for body in bodies for field in structs.fields(body) if field.required]
    name, about = bodies[0].__name__, bodies[0].__doc__
    return derive(
        name, about, *bodies, required=" ".join(("response_status", *required)), response_status=ResponseStatus
    )


Name = described(str, "Case-insensitive.", pattern=r"\S")
Port = Annotated[int, Meta(ge=0, le=PORT_MAX)]
Duration = described(int, "Milliseconds.", ge=0, extra_json_schema=INT64)
Held = described(
    bool,
    "The instance stays listed but may be dead: protection holds it although its lease is overdue "
    "or its check would fail, or it is imported over a stale link.",
)
Hints = described(list[str], "With `explain`, if the list is empty: the filters that match nothing, for people.")
Next = described(str, "The `after` of the next page. Absent on the last one.")
Expected = described(
    int,
    "Write only if the current registration has this value. 0: only if there is none.",
    ge=0,
    extra_json_schema=INT64,
)
_KEY = "region_id service_id instance_id"
_LISTED = f"{_KEY} zone_id ip port url status"
_CONDITIONAL: dict[str, Any] = {
    "service_id": Name,
    "instance_id": Name,
    "expected_revision": Expected,
    "expected_epoch": Expected,
}
_FAILURE: dict[str, Any] = {
    "error_code": str,
    "error_message": str,
    "current_revision": Revision,
    "current_epoch": Revision,
}

NewCheck = derive(
    "NewCheck",
    "A health check. While one of its checks is `starting` or `failing`, an instance is hidden.",
    CheckSpec,
    required="type",
    type=CheckType,
    url=described(str, "For `http`: a URL, or a path at the instance's address. If absent, `health_check_url`."),
    method=Literal["GET", "HEAD"],
    address=described(str, "For `tcp` and `grpc`: `host:port`. If absent, the instance's."),
    service=described(str, "For `grpc`: the service to ask about. If absent, the whole server."),
    interval_ms=described(int, "10000 if absent.", ge=definitions.INTERVAL_MS_MIN, le=definitions.INTERVAL_MS_MAX),
    timeout_ms=described(int, "2000 if absent.", ge=definitions.TIMEOUT_MS_MIN, le=definitions.TIMEOUT_MS_MAX),
    failures=described(
        int, "Consecutive failed probes at one member. 2 if absent.", ge=1, le=definitions.THRESHOLD_MAX
    ),
    passes=described(int, "Consecutive successful probes. 1 if absent.", ge=1, le=definitions.THRESHOLD_MAX),
    initial=Literal["starting", "passing"],
    remove_after_ms=described(
        int,
        "Unregister the instance when the check has failed for this long.",
        ge=definitions.REMOVE_AFTER_MS_MIN,
        le=definitions.DURATION_MS_MAX,
        extra_json_schema=INT64,
    ),
    ttl_ms=described(
        int,
        "For `ttl`: the check fails if no report arrives within this time.",
        ge=1,
        le=definitions.DURATION_MS_MAX,
        extra_json_schema=INT64,
    ),
)
NewInstance = derive(
    "NewInstance",
    "An instance to register. Region, service and instance id identify it.",
    InstanceSpec,
    required=f"{_KEY} url",
    port=Port,
    status=described(str, "`up` if absent. With any other status, the instance does not serve."),
    lease_ttl_ms=described(int, "Renew every third of this time.", ge=1, le=31_622_400_000, extra_json_schema=INT64),
    permanent=described(bool, "The instance has no lease. Without a check, this requires the `operate` permission."),
    checks=described(
        list[NewCheck], "Health checks, all of which must pass.", max_length=definitions.INSTANCE_CHECKS_MAX
    ),
    **_CONDITIONAL,
)
InstanceKey = derive(
    "InstanceKey", "The identity of an instance.", InstanceRef, required=_KEY, omit="zone_id group_id", **_CONDITIONAL
)
Instance = derive(
    "Instance",
    "A registered instance.",
    model.Instance,
    required=_LISTED,
    port=Port,
    status=Literal["starting", "up", "down", "unhealthy", "unknown"],
    held=Held,
    revision=Revision,
    lease_epoch=Revision,
)
FailedInstance = derive(
    "FailedInstance",
    "An instance that was not registered, and why. After a failed condition, `current_revision` "
    "and `current_epoch` are those of the existing registration, or 0 if there is none.",
    Instance,
    required=f"{_LISTED} error_code error_message",
    **_FAILURE,
)
FailedKey = derive("FailedKey", "A key that was refused or is unknown.", model.InstanceKey, required=_KEY, **_FAILURE)
_OPTIONAL_STATE = {
    "permanent",
    "imported_from",
    "team",
    "only_rolled_back",
    "only_pulled_out",
    "no_share",
    "pulled_out_by",
}
RegisteredInstance = derive(
    "RegisteredInstance",
    "An instance as it was registered, whether clients see it, and its lease.",
    model.Instance,
    InstanceState,
    required=" ".join(
        (
            "service_id instance_id port",
            *(set(InstanceState._fields) - _OPTIONAL_STATE),
        )
    ),
    omit="health",
    port=Port,
    in_traffic=described(bool, "No operator has pulled it out, and no check hides it."),
    permanent=described(bool, "The instance has no lease. `lease_ttl_ms` and `lease_left_ms` are 0."),
    verdict=described(model.Verdict, "The worst verdict of its checks. Absent without checks."),
    pulled_out=described(bool, "Whether an operator has pulled it out. Absent without checks."),
    pulled_out_by=described(list[TargetFields], "The targets whose pull-outs cover it."),
    no_share=described(bool, "It serves, but the rule `canary` or its own weight gives it no requests."),
    checks=list[CheckState],
    available=described(bool, "The instance serves and is not held."),
    state=described(
        str,
        "`pulled-out`, `starting`, `failing`, `held` (by a held check), `silent` (held with an "
        "overdue lease), `stale` (imported, and held), or its status in lower case.",
    ),
    routing_state=described(
        str, "Its state in the routing table: `pulled-out`, `failing`, `starting`, `down`, `held`, `warning` or `up`."
    ),
    imported_from=described(str, "The region of an imported or failover instance, whose lease times are all 0."),
    team=described(str, "The team that owns its service."),
    machine=described(str, "Its `ip`, or else the host of its `url`."),
    tags=described(list[str], "The comma-separated `tags` in its metadata."),
    held=Held,
    revision=Revision,
    lease_epoch=Revision,
    lease_ttl_ms=Duration,
    lease_left_ms=Duration,
    registered_at=Millis,
    renewed_at=Millis,
)
FieldChange = derive(
    "FieldChange",
    "A field that changed. A value is absent if it was not set, or if it could be a secret.",
    events.FieldChange,
    required="field",
)
Event = derive(
    "Event",
    "An instance event, an operator action with its target, `by` and `reason`, or an event that `include` names.",
    events.InstanceEvent,
    events.OperatorEvent,
    events.RuleEvent,
    events.KeyEvent,
    events.TokenEvent,
    events.LeaderEvent,
    TargetFields,
    required="at event",
    omit="action left",
    at=Millis,
    event=events.EventName,
    actor=ActorInfo,
    changes=list[FieldChange],
    serving=described(
        int, "The number of serving instances of the service afterwards. Absent if the member did not record it."
    ),
    url=described(
        str, "Only for an instance without `ip`, or a removed permanent one. Credentials and query are omitted."
    ),
    deleted_token=described(str, "For an expiry: the token that had registered the instance, if it was deleted since."),
    token_deleted_at=Millis,
    key=described(str, "The key, or the common prefix of several `keys`."),
    revision=Revision,
    member=described(str, "The leader."),
    address=described(str, "IP address of the client that requested it."),
    in_traffic=described(bool, "Whether lookups list the instance after the event."),
    detail=described(
        str, "The verdicts of the checks that caused the event, the weights of a rule, or a failover policy."
    ),
    instances=described(int, "With `collapse`: how many instances left or entered lookups."),
    operation=OperationName,
)
Outage = derive(
    "Outage",
    "A period in which a service had no serving instance.",
    required="service_id since orderly",
    service_id=described(str, "In lower case."),
    since=Millis,
    until=described(int, "Milliseconds since 1970. Absent while the outage lasts.", extra_json_schema=INT64),
    orderly=described(bool, "It began with an unregistration, and had no failing, down or lost instance."),
    drain=described(bool, "It began with a drain, and had no failing, down or lost instance."),
    by=described(str, "The author of the pull-out that began it."),
    reason=described(str, "The reason of that pull-out."),
    dismissed=derive(
        "OutageDismissal",
        "Who has dismissed the outage, and when.",
        required="at",
        at=Millis,
        address=str,
        actor=ActorInfo,
    ),
    start_unknown=described(
        bool, "The member found the outage after a gap in its history, so it may have begun before `since`."
    ),
    end_unknown=described(
        bool,
        "The outage was ongoing when a gap in the history began. It ended by `until`, or continues as a later entry.",
    ),
    team=described(str, "The team that owns the service now."),
    event=described(Event, "The event that began it. With `start_unknown`, the service's last removal, or absent."),
)
Reason = derive(
    "Reason",
    "A reason why an instance is missing, or not as expected.",
    model.InstanceKey,
    required="code text",
    code=FindingCode,
    text=str,
)


class Instances(Struct):
    instances: list[NewInstance]


class InstanceKeys(Struct):
    instance_keys: list[InstanceKey]


class ServiceName(Struct):
    service_id: Name


class ServiceNames(Struct):
    discovery_configs: list[ServiceName]


class ServiceRouteGroup(Struct):
    group_key: str
    weight: int
    instance_ids: list[str]
    metadata: dict[str, str]


class ServiceRoute(Struct):
    """How callers should divide their requests between groups of instances.

    In the rule `canary`, and in one with `by_name`, the weights of a group add up and apply wherever it runs. A caller
    that adds them up itself can ignore the reloads with `because: zones`.
    """

    route_id: str
    strategy: str
    groups: list[ServiceRouteGroup]
    by_name: bool | None = None


class Service(Struct):
    service_id: str
    instances: list[Instance]
    route_rules: list[ServiceRoute] | None = None
    logic_instances: list[Instance] | None = None


class Change(Struct):
    revision: Revision
    change_type: model.ChangeType
    change_time: Millis
    instance: Instance
    because: Literal[model.Cause, "zones"] | None = None


class Zone(Struct):
    region_id: str
    zone_id: str


class Node(Struct):
    url: str
    zone: Zone
