"""Describes instances as Eureka's ``InstanceInfo``.

An instance that was registered through Eureka is returned as it was sent. For the others, the fields are derived.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

import msgspec

from artemis.api.common.foreign.eureka import (
    EurekaFields,
    LeaseInfo,
    PortInfo,
    Status,
    derived_fields,
    status_of,
    stored_fields,
)
from artemis.api.common.foreign.metadata import metadata_of
from artemis.api.common.instance_states import State
from artemis.api.common.integers import INT32_MAX
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.service.discovery.routing import RoutingTable
from artemis.model import Instance, Record

VIEW = "eureka"
PERMANENT_LEASE = LeaseInfo(duration_in_secs=INT32_MAX // 1000)
"""The lease shown for a permanent instance: the longest that Eureka can convert to milliseconds, about 25 days."""

Action = Literal["ADDED", "MODIFIED", "DELETED"]
Json = dict[str, object]


class ListedInstance(NamedTuple):
    """An instance as Eureka clients see it."""

    record: Record
    instance: Instance
    fields: EurekaFields
    host_name: str
    """The name that Java clients connect to."""
    ip: str
    state: State
    is_excluded: bool
    """Whether the instance has a traffic share of 0. Eureka has no weights, so it is ``OUT_OF_SERVICE``."""

    @property
    def pulled_out(self) -> bool:
        """Whether the instance is out of traffic because of an operator, rather than a Eureka status override."""
        return self.state is State.PULLED_OUT and not self.fields.drained

    @property
    def status(self) -> Status:
        if self.pulled_out or self.is_excluded:
            return "OUT_OF_SERVICE"
        if self.state.fails_check and not self.fields.drained:
            return "STARTING" if self.state is State.STARTING else "DOWN"
        return status_of(self.instance)


def listed(records: Iterable[Record], table: RoutingTable, skipped: SkippedInstances) -> Iterator[ListedInstance]:
    """Convert records of the service of ``table``. A record without a usable host or port is skipped, unless it was
    registered through Eureka with a host name and an IP address."""
    for record in records:
        fields, instance = stored_fields(record), record.instance
        verdict = table.state(record, instance), table.excludes(record)
        if fields is not None and instance.machine_name and instance.ip:
            yield ListedInstance(record, instance, fields, instance.machine_name, instance.ip, *verdict)
            continue
        for endpoint in skipped.endpoints(VIEW, (record,), table):
            fields = fields or derived_fields(instance, endpoint.port, endpoint.scheme)
            yield ListedInstance(
                record, instance, fields, endpoint.host, (instance.ip or "").strip() or endpoint.host, *verdict
            )


def describe(shown: ListedInstance, registered_ms: int, action: Action | None = None) -> Json:
    """The ``InstanceInfo`` of an instance. ``registered_ms``: the wall clock time of its last write.

    Renewal times are not reported, because every heartbeat would then invalidate the cached lists.
    """
    record, instance, fields = shown.record, shown.instance, shown.fields
    is_from_eureka = record.foreign is not None and record.foreign.protocol == VIEW
    plain, secure = fields.ports
    described = {
        "instanceId": {"given": instance.instance_id, "empty": "", "absent": None}[fields.sent_id],
        "hostName": shown.host_name,
        "app": instance.service_id.upper(),
        "ipAddr": shown.ip,
        "sid": fields.sid,
        "status": shown.status,
        "overriddenStatus": "OUT_OF_SERVICE" if shown.pulled_out else fields.override or "UNKNOWN",
        "port": _port(plain),
        "securePort": _port(secure),
        "countryId": fields.country_id,
        "dataCenterInfo": msgspec.to_builtins(fields.data_center_info),
        "leaseInfo": {
            **msgspec.to_builtins(PERMANENT_LEASE if record.permanent else fields.lease_info),
            "registrationTimestamp": registered_ms,
            "lastRenewalTimestamp": registered_ms,
            "evictionTimestamp": registered_ms if action == "DELETED" else 0,
            "serviceUpTimestamp": fields.service_up_timestamp if is_from_eureka else registered_ms,
        },
        "metadata": _without_nulls(instance.metadata or {}) if is_from_eureka else metadata_of(instance),
        "appGroupName": fields.app_group_name,
        "homePageUrl": fields.home_page_url,
        "statusPageUrl": fields.status_page_url,
        "healthCheckUrl": fields.health_check_url,
        "secureHealthCheckUrl": fields.secure_health_check_url,
        "vipAddress": fields.vip_address,
        "secureVipAddress": fields.secure_vip_address,
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": str(registered_ms),
        "lastDirtyTimestamp": str(fields.last_dirty_timestamp or (0 if is_from_eureka else registered_ms)),
        "actionType": action or ("MODIFIED" if fields.status_modified else "ADDED"),
        "asgName": fields.asg_name,
    }
    return _without_nulls(described)


def _without_nulls(values: Mapping[str, object]) -> Json:
    return {name: value for name, value in values.items() if value is not None}


def _port(port: PortInfo) -> Json:
    return {"$": port.number, "@enabled": "true" if port.enabled else "false"}
