"""Writes that fill a node's history, and reads that wait for it."""

from jepsen_lite.waiting import until
from tests.releases.writes import instance

SIZE_BYTES = 8 * 1024 * 1024
SIZE_FLAG = f"--history-bytes={SIZE_BYTES}"


def history(node, **query):
    def current():
        found = node.http.get("/api/history", params={"limit": 1_000, **query}).json()
        return None if "degraded" in found else found

    return until(current)


def send(node, action, instances):
    body = {"instances": instances}
    assert node.http.post(f"/api/registry/{action}", json=body).json()["response_status"]["status"] == "success"


def outage(node, service_id, **fields):
    for action in ("register", "unregister", "register"):
        send(node, action, [instance(service_id, "a") | {"lease_ttl_ms": 3_600_000, **fields}])
    assert [each["serving"] for each in history(node, service=service_id)["events"]] == [1, 0, 1]


def run_jobs(node, prefix, thousands):
    """Fill the history with short-lived services, whose eviction frees the ids of their subjects."""
    for batch in range(thousands):
        instances = [instance(f"{prefix}-{batch}-{number}", "a") for number in range(1_000)]
        send(node, "register", instances)
        send(node, "unregister", instances)
        history(node, limit=1)


def set_status(node, status, *names):
    send(node, "register", [instance(name, "a") | {"lease_ttl_ms": 3_600_000, "status": status} for name in names])
    history(node)
