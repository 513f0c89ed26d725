"""``make demo``: a demonstration of leader failover, on real processes. Fails if any step is not as promised."""

from __future__ import annotations

import json
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import httpx

from jepsen_lite.process import ClusterError
from tools.local_cluster import Interrupted, LocalCluster, interruptible

FAILOVER_S = 15.0
POLL_S = 0.05
HEADERS = ("x-artemis-node", "x-artemis-leader", "x-artemis-revision", "x-artemis-consistency")

REGISTER = "/api/registry/register.json"
SERVICE = "/api/discovery/service.json?service_id=orders"


class WrongStep(Exception):
    """A step did not show what was promised."""


def instance(name: str, port: int) -> dict[str, object]:
    return {
        "region_id": "local",
        "zone_id": "z1",
        "service_id": "orders",
        "instance_id": name,
        "ip": "127.0.0.1",
        "port": port,
        "url": f"http://127.0.0.1:{port}/",
        "status": "up",
        "lease_ttl_ms": 600_000,
    }


class Story:
    """The steps, their real output, and the checks between them."""

    def __init__(self, cluster: LocalCluster, client: httpx.Client) -> None:
        self.cluster = cluster
        self.client = client
        self.registered: list[dict[str, object]] = []
        self.step_number = 0

    def step(self, text: str) -> None:
        self.step_number += 1
        print(f"\n{self.step_number}. {text}", flush=True)

    def register(self, node_id: str, new: dict[str, object]) -> None:
        body = json.dumps({"instances": [new]})
        url = self.cluster.urls[node_id] + REGISTER
        print(f"$ curl -si {url} -H 'content-type: application/json' -d '{body}'")
        response = self.client.post(url, content=body, headers={"content-type": "application/json"})
        self._show(response)
        self._expect(_code(response) == "success", "the registration is acknowledged")
        self.registered.append(new)

    def look_up(self, node_id: str, *, within_s: float = 0.0) -> str:
        """Look up on the node and compare every field; returns the leader the response names.

        For ``within_s`` seconds the node may refuse: while there is no leader it must not respond from memory.
        """
        url = self.cluster.urls[node_id] + SERVICE
        print(f"$ curl -si '{url}'")
        began = time.monotonic()
        refusals: list[str] = []
        while True:
            response = self.client.get(url)
            code = _code(response)
            if code != "service-unavailable" or time.monotonic() - began >= within_s:
                break
            refusals.append(code)
            time.sleep(POLL_S)
        if refusals:
            seconds = time.monotonic() - began
            print(
                f"({node_id} had no leader: service-unavailable {len(refusals)} times, responded after {seconds:.1f} s)"
            )
        self._show(response)
        self._expect(code == "success", "the lookup succeeds")
        found = sorted(response.json()["service"]["instances"], key=lambda item: str(item["instance_id"]))
        wanted = [{key: value for key, value in new.items() if key != "lease_ttl_ms"} for new in self.registered]
        names = ", ".join(str(new["instance_id"]) for new in self.registered)
        self._expect(found == wanted, f"{node_id} shows exactly {names}, every field as registered")
        return str(response.headers.get("x-artemis-leader", ""))

    def _show(self, response: httpx.Response) -> None:
        print(f"HTTP {response.status_code} after {response.elapsed.total_seconds() * 1000:.0f} ms")
        for name in HEADERS:
            if name in response.headers:
                print(f"{name}: {response.headers[name]}")
        print(response.text, flush=True)

    def _expect(self, holds: bool, what: str) -> None:
        print(f"{'ok' if holds else 'WRONG'}: {what}", flush=True)
        if not holds:
            raise WrongStep(f"step {self.step_number}: expected that {what}")

    def play(self) -> None:
        nodes = list(self.cluster.nodes)
        self.step(f"Start three nodes in {self.cluster.directory}")
        self.cluster.start()
        for node_id, url in self.cluster.urls.items():
            print(f"{node_id} is ready at {url}", flush=True)

        self.step("Register an instance on n1")
        self.register("n1", instance("orders-1", 9000))
        self.step("Look it up on n3, at once")
        leader = self.look_up("n3")
        self._expect(leader in nodes, f"the response names the leader: {leader or 'nobody'}")

        process = self.cluster.nodes[leader]
        self.step(f"Kill the leader, {leader}")
        print(f"$ kill -9 {process.pid}")
        self.cluster.kill(leader)
        survivors = [node_id for node_id in nodes if node_id != leader]
        self.step(f"Look up on {survivors[-1]}: what was acknowledged is there")
        successor = self.look_up(survivors[-1], within_s=FAILOVER_S)
        self._expect(successor in survivors, f"the leader is a running node: {successor or 'nobody'}")
        self.step(f"Register another instance on {survivors[0]}")
        self.register(survivors[0], instance("orders-2", 9001))

        self.step(f"Start {leader} again, with its old data")
        self.cluster.restart(leader)
        self.cluster.wait_ready([leader])
        print(f"{leader} is ready")
        self.step(f"Look up on {leader}: it has caught up")
        self.look_up(leader, within_s=FAILOVER_S)

        self.step("Stop all nodes")
        codes = self.cluster.stop()
        print("exit codes: " + ", ".join(f"{node_id} {code}" for node_id, code in codes.items()))
        self._expect(codes == dict.fromkeys(nodes, 0), "each node stopped cleanly")


def _code(response: httpx.Response) -> str:
    """The application's outcome code; HTTP status for responses that have none."""
    try:
        return str(response.json()["response_status"]["error_code"])
    except (ValueError, KeyError, TypeError):
        return f"HTTP {response.status_code}"


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="artemis-demo-") as directory:
        cluster = LocalCluster(Path(directory))
        try:
            with interruptible(), httpx.Client(timeout=10.0, trust_env=False) as client:
                Story(cluster, client).play()
        except Interrupted as exc:
            print(f"\nmake demo: stopped by {exc}", file=sys.stderr)
            return 130
        except (WrongStep, ClusterError, httpx.HTTPError) as exc:
            print(f"\nmake demo: {exc}", file=sys.stderr)
            for node in cluster.nodes.values():
                if node.log_path.exists():
                    print(textwrap.indent(node.log_tail(8), f"  {node.node_id}: "), file=sys.stderr)
            return 1
        finally:
            cluster.close()
    print("\nThe story went as promised.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
