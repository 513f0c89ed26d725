"""A cluster behind HAProxy, as ``docs/`` shows."""

from __future__ import annotations

import re
import threading
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.waiting import eventually
from tests.support.paths import ROOT
from tests.support.programs import running

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

DOCS = ROOT / "docs"
WORKERS = 4
REQUESTS = 50
"""How many each worker sends before the kill, and after it."""


def block(page: str, language: str) -> str:
    """The first block of the page in this language."""
    found = re.search(rf"^```{language}\n(.*?)^```$", (DOCS / page).read_text("utf-8"), re.MULTILINE | re.DOTALL)
    assert found is not None
    return found[1]


def instance(name: str, **fields: object) -> dict[str, object]:
    keys = {"regionId": "lab", "zoneId": "z1", "serviceId": "orders", "instanceId": name}
    return {**keys, "ip": HOST, "port": 9000, "url": f"http://{HOST}:9000/", "status": "up", **fields}


@pytest.mark.needs("haproxy")
def test_behind_haproxy_no_request_fails_when_the_leader_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    config = block("load-balancers.md", "haproxy")
    for number, address in enumerate(cluster.addresses.values(), start=1):
        config = config.replace(f"10.0.0.{number}:8080", f"{HOST}:{address.http_port}")
    (port,) = free_ports(1)
    (tmp_path / "haproxy.cfg").write_text(config.replace("bind :8080", f"bind {HOST}:{port}"))
    url = f"http://{HOST}:{port}"
    failures: list[str] = []
    halfway = threading.Barrier(WORKERS + 1)

    def work(worker: int) -> None:
        with httpx.Client(base_url=f"{url}/api", headers={"x-artemis-timeout-ms": "10000"}, timeout=20) as client:
            for number in range(2 * REQUESTS):
                if number == REQUESTS:
                    halfway.wait()
                sent = {"instances": [instance(f"orders-{worker}", metadata={"number": str(number)})]}
                for answer in (
                    client.post("/registry/register.json", json=sent),
                    client.post("/registry/heartbeat.json", json=sent),
                    client.get("/discovery/service.json", params={"serviceId": "orders"}),
                ):
                    if answer.status_code != 200 or '"status":"success"' not in answer.text:
                        failures.append(f"{answer.status_code} {answer.text}")

    def balances() -> None:
        assert httpx.get(f"{url}/readyz", timeout=READY_S).status_code == 200

    with running(tmp_path, "haproxy", "-db", "-f", str(tmp_path / "haproxy.cfg")):
        eventually(balances, "HAProxy passes requests on")
        workers = [threading.Thread(target=work, args=(number,)) for number in range(WORKERS)]
        for worker in workers:
            worker.start()
        halfway.wait()
        cluster.kill(cluster.leader())
        for worker in workers:
            worker.join()
    assert failures == []
