"""A sample Eureka instance, and the calls that register and list it."""

from __future__ import annotations

from typing import Any

import httpx

from tests.support.http import Api

ORDERS = "/eureka/apps/ORDERS"
INSTANCE: dict[str, Any] = {
    "instanceId": "10.0.0.9:orders:8080",
    "hostName": "h1.test",
    "app": "ORDERS",
    "ipAddr": "10.0.0.9",
    "status": "UP",
    "overriddenstatus": "UNKNOWN",
    "port": {"$": 8080, "@enabled": "true"},
    "securePort": {"$": 443, "@enabled": "false"},
    "countryId": 1,
    "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
    "leaseInfo": {"renewalIntervalInSecs": 5, "durationInSecs": 60, "registrationTimestamp": 0},
    "metadata": {"@class": "java.util.Collections$EmptyMap", "zone": "z1", "a_b $1ü😀": "<&>\n"},
    "homePageUrl": "http://h1.test:8080/",
    "statusPageUrl": "http://h1.test:8080/info",
    "healthCheckUrl": None,
    "vipAddress": "orders,shop",
    "isCoordinatingDiscoveryServer": "false",
    "lastUpdatedTimestamp": "1700000000000",
    "lastDirtyTimestamp": "1700000000001",
}
ID = INSTANCE["instanceId"]


def register(api: Api, **fields: Any) -> httpx.Response:
    instance = {**INSTANCE, **fields}
    return api.post(f"/eureka/apps/{instance['app']}", {"instance": instance})


def listed(api: Api, path: str = "/eureka/apps") -> dict[str, Any]:
    answer = api.get(path, accept="application/json")
    assert answer.status_code == 200, answer.text
    found: dict[str, Any] = answer.json()["applications"]
    return found
