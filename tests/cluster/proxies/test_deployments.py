"""A cluster behind HAProxy, as ``docs/`` shows."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import HOST, READY_S, free_ports
from jepsen_lite.waiting import eventually
from tests.cluster.calls import checked
from tests.support.command_line import ARTEMIS
from tests.support.programs import PAGE, running, snippets
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

WORKERS = 4
REQUESTS = 50
"""How many each worker sends before the kill, and after it."""


def instance(name: str, **fields: object) -> dict[str, object]:
    keys = {"regionId": "lab", "zoneId": "z1", "serviceId": "orders", "instanceId": name}
    return {**keys, "ip": HOST, "port": 9000, "url": f"http://{HOST}:9000/", "status": "up", **fields}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[StandardCluster]:
    with checked(StandardCluster(tmp_path / "cluster")) as cluster:
        yield cluster


@pytest.mark.needs("haproxy")
def test_behind_haproxy_no_request_fails_when_the_leader_is_killed(cluster: StandardCluster, tmp_path: Path) -> None:
    certificate, config, _ = snippets("HAProxy", PAGE.with_name("load-balancers.md"))
    variables = {"PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}"}
    script = certificate.replace("10.0.0.9", HOST)
    subprocess.run(["sh", "-ec", script], cwd=cluster.directory, env=variables, check=True, timeout=60)
    (port,) = free_ports(1)
    config = config.replace("bind :8443", f"bind {HOST}:{port}")
    config = config.replace("/etc/haproxy/artemis.pem", str(cluster.directory / "artemis.pem"))
    (tmp_path / "haproxy.cfg").write_text(cluster.adapt(config))
    url = f"https://{HOST}:{port}"
    headers = {"x-artemis-timeout-ms": "10000", **cluster.credentials}
    failures: list[str] = []
    halfway = threading.Barrier(WORKERS + 1)

    def work(worker: int) -> None:
        with httpx.Client(base_url=f"{url}/api", headers=headers, verify=cluster.tls, timeout=20) as client:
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
        assert httpx.get(f"{url}/readyz", verify=cluster.tls, timeout=READY_S).status_code == 200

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
