"""A realistic registry for pictures of the console: 40 services with 300 instances, and a few things going on."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterator
from typing import Any

import httpx

from jepsen_lite.process import ClusterError
from jepsen_lite.waiting import until

REGION, OTHER_REGION = "eu", "us"
KEYS = {
    "config/orders/limits": b"orders_per_minute = 50\nitems_per_order = 200\n",
    "config/logo": b"\x89PNG\r\n\x1a\n\x00\x00\x00\rIHDR",
    "config/banner": b"Free shipping until Friday",
}
NAMES = (
    "accounts ads analytics auth billing cart catalog cdn-origin checkout coupons currency delivery exports feed "
    "fraud gateway geo images inventory invoices ledger loyalty mail media notifications orders payments pricing "
    "profiles ranking recommendations returns reviews search sessions shipping sms taxes users vault"
)
SIZES = {"checkout": 8, "gateway": 16, "orders": 12, "search": 12, "sms": 2, "vault": 2, "ledger": 3, "users": 13}
DEFAULT_SIZE = 7
MACHINES_PER_ZONE = 12
FAILING = {("checkout", 3): "database pool exhausted", ("payments", 2): "certificate of the bank has expired"}
WARNING = {("checkout", 5): "disk is 91% full", ("payments", 5): "the bank responds slowly"}
DOWN = {("search", 3), ("search", 8), ("sms", 1), ("sms", 2), ("checkout", 6), ("ledger", 2)}
CANARIES = {("checkout", 7), ("checkout", 8)}
EXPORTED = ("orders", "sms", "vault")
HOUR_MS = 3_600_000
PAST_MINUTES = 65


def instances() -> Iterator[dict[str, Any]]:
    """The instances of a shop in two zones."""
    for number, service in enumerate(NAMES.split()):
        for copy in range(1, SIZES.get(service, DEFAULT_SIZE + (number % 4 == 3)) + 1):
            yield _instance(REGION, service, number, copy)


def _instance(region: str, service: str, number: int, copy: int) -> dict[str, Any]:
    zone, host = "ba"[copy % 2], 5 + (5 * number + (copy - 1) // 2) % MACHINES_PER_ZONE
    ip, port = f"10.{30 if region == REGION else 40}.{2 - copy % 2}.{host}", 8000 + number
    is_canary = (service, copy) in CANARIES
    tags = "http,beta" if is_canary else ("http", "grpc", "http,public")[number % 3]
    checks = [{"type": "ttl", "name": "ready", "ttl_ms": HOUR_MS, "initial": "passing"}]
    return {
        "region_id": region,
        "zone_id": f"{region}-{zone}",
        "group_id": "canary" if is_canary else "stable",
        "service_id": service,
        "instance_id": f"{service}-{copy}",
        "machine_name": f"host-{zone}{host}",
        "ip": ip,
        "port": port,
        "url": f"http://{ip}:{port}/",
        "status": "down" if region == REGION and (service, copy) in DOWN else "up",
        "metadata": {"version": "2.10.0" if is_canary else f"2.{9 - number % 8}.1", "tags": tags},
        "lease_ttl_ms": HOUR_MS,
        **({"checks": checks} if service in ("checkout", "payments") else {}),
    }


def play_past(client: httpx.Client, set_minutes_ago: Callable[[int], None]) -> None:
    """Give ``checkout`` a history: a drained zone, and then an outage of its database."""
    checkout = [each | {"status": "up"} for each in instances() if each["service_id"] == "checkout"]
    post(client, "registry/register", {"instances": checkout})

    zone = {"zone": {"service_id": "checkout", "zone_id": "eu-b"}, "by": "ann"}
    set_minutes_ago(50)
    post(client, "pull-out", {**zone, "reason": "network maintenance"})
    set_minutes_ago(44)
    post(client, "bring-back", {**zone, "reason": "done"})

    for minutes, verdict, affected in (
        (29, "failing", checkout[:3]),
        (27, "failing", checkout[3:]),
        (24, "passing", checkout[:5]),
        (21, "passing", checkout[5:]),
    ):
        set_minutes_ago(minutes)
        for each in affected:
            key = {name: each[name] for name in ("region_id", "service_id", "instance_id")}
            post(client, "checks/report", {**key, "verdict": verdict})
    set_minutes_ago(7)


def fill(client: httpx.Client) -> None:
    """Register all instances, start a canary, drain a machine and an instance, and let a few checks fail or warn."""
    post(client, "registry/register", {"instances": list(instances())})
    post(client, "tokens/create", {"id": "deploy-bot", "right": "operate"})
    post(client, "tokens/create", {"id": "shop", "right": "register", "services": ["cart", "checkout"]})
    canary = {"service_id": "checkout", "rule": "canary", "canary": {"group_id": "canary", "percent": 10}}
    post(client, "rules/set", {**canary, "by": "deploy-bot", "reason": "release 2.10.0"})
    post(client, "pull-out", {"machine": {"ip": "10.30.1.9"}, "by": "ann", "reason": "failing disk"})
    heap_dump = {"service_id": "orders", "instance_id": "orders-4"}
    post(client, "pull-out", {"instance": heap_dump, "by": "raj", "reason": "taking a heap dump"})
    for verdict, notes in (("failing", FAILING), ("warning", WARNING)):
        for (service, copy), note in notes.items():
            key = {"region_id": REGION, "service_id": service, "instance_id": f"{service}-{copy}"}
            post(client, "checks/report", {**key, "verdict": verdict, "note": note})
    _coordinate(client)


def _coordinate(client: httpx.Client) -> None:
    """Add a lock with a queue, a semaphore, both kinds of primary, and a few keys."""

    def call(path: str, **body: object) -> Any:
        return client.post(f"/api/{path}", json=body).raise_for_status().json()

    for copy in (1, 2, 3):
        session = call("sessions/create", name=f"orders-{copy}", ttl_ms=3_600_000)["session"]["id"]
        instance = {"service_id": "orders", "instance_id": f"orders-{copy}"}
        call("locks/acquire", name="primary/orders", session=session, instance=instance)
        call("locks/acquire", name="reports/nightly", session=session, value=b64encode(b"job %d" % copy).decode())
        call("locks/acquire", name="imports/slots", session=session, limit=2)
    call("primaries/enable", service_id="cart")
    earlier = KEYS["config/orders/limits"].replace(b"50", b"40")
    for key, value in [("config/orders/limits", earlier), *KEYS.items()]:
        call("keys/put", key=key, value=b64encode(value).decode())


def link(importer: httpx.Client, exporter: httpx.Client) -> None:
    """Link both regions, and let ``sms``, whose own instances are down, fail over to the other one."""
    remote = [_instance(OTHER_REGION, name, 30 + n, copy) for n, name in enumerate(EXPORTED) for copy in (1, 2, 3)]
    post(exporter, "registry/register", {"instances": remote})
    invitation = post(exporter, "regions/export", {"name": REGION, "services": EXPORTED})
    post(importer, "regions/import", {name: invitation[name] for name in ("region", "urls", "token")})
    post(importer, "regions/export", {"name": OTHER_REGION, "services": ["catalog", "pricing"]})
    for service, min_up in (("sms", 1), ("orders", 4)):
        policy = {"service_id": service, "regions": [OTHER_REGION], "min_up": min_up}
        post(importer, "failover", {**policy, "by": "ann", "reason": "second site"})
    until(lambda: importer.get("/api/failover").json()["in_failover"] == 1, "the failover of sms")


def post(client: httpx.Client, path: str, body: object) -> dict[str, Any]:
    """POST to the API, and return the response. Raises ``ClusterError`` unless it succeeds."""
    response = client.post(f"/api/{path}", json=body, headers={"x-artemis-timeout-ms": "20000"})
    content: dict[str, Any] = response.json()
    if content.get("response_status", {}).get("status") != "success":
        raise ClusterError(f"{path}: {response.text}")
    return content
