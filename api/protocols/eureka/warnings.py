"""Warns about the unknown fields and statuses in a Eureka registration, which the Eureka server ignores silently."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

from artemis.api.common.foreign.eureka import status_named
from artemis.api.service.registration.input_warnings import (
    WARNINGS_MAX,
    InputWarning,
    likely_spelling,
    spellings_of,
    unknown_field,
    unknown_status,
)

_INSTANCE = (
    *("instanceId", "app", "appGroupName", "ipAddr", "sid", "port", "securePort", "homePageUrl", "statusPageUrl"),
    *("healthCheckUrl", "secureHealthCheckUrl", "vipAddress", "secureVipAddress", "countryId", "dataCenterInfo"),
    *("hostName", "status", "overriddenstatus", "overriddenStatus", "leaseInfo", "isCoordinatingDiscoveryServer"),
    *("metadata", "lastUpdatedTimestamp", "lastDirtyTimestamp", "actionType", "asgName"),
)
_LEASE = (
    *("renewalIntervalInSecs", "durationInSecs", "registrationTimestamp", "lastRenewalTimestamp", "renewalTimestamp"),
    *("evictionTimestamp", "serviceUpTimestamp"),
)
_SYNONYMS = {
    "instanceId": "id",
    "metadata": "meta labels tags",
    "metadata.zone": "zone zoneid",
    "metadata.version": "version",
    "leaseInfo.durationInSecs": "ttl ttlms leasettlms duration durationinsecs",
}
_INSTANCE_SPELLINGS = spellings_of(_INSTANCE, _SYNONYMS)
_LEASE_SPELLINGS = spellings_of(_LEASE, {"durationInSecs": "ttl duration evictiondurationinsecs"})
_INSTANCE_NAMES, _LEASE_NAMES = frozenset(_INSTANCE), frozenset(_LEASE)


def registration_warnings(instance: Mapping[str, object]) -> Iterator[InputWarning]:
    """The warnings for an ``InstanceInfo`` that was decoded successfully."""
    status, lease = instance.get("status"), instance.get("leaseInfo")
    if isinstance(status, str) and status_named(status) is None:
        yield unknown_status(status, upper_case=True)
    yield from _unknown_fields(instance, _INSTANCE_NAMES, _INSTANCE_SPELLINGS)
    if isinstance(lease, dict):
        yield from _unknown_fields(lease, _LEASE_NAMES, _LEASE_SPELLINGS)


def _unknown_fields(
    sent: Mapping[str, object], known: frozenset[str], spellings: Mapping[str, str]
) -> Iterator[InputWarning]:
    if sent.keys() <= known:
        return
    # "$" and "@…" are the text and the attributes of an XML element.
    unknown = (name for name, value in sent.items() if name not in known and value and name[:1] not in "$@")
    for name in islice(unknown, WARNINGS_MAX):
        yield unknown_field(name, likely_spelling(name, spellings))
