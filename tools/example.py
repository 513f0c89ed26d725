"""``make example``: three nodes and the programs of ``examples/shop/`` on loopback, until Ctrl-C."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import ClusterError, inherited_environment
from tools.local_cluster import STOP_S, Interrupted, LocalCluster, interruptible

SOURCE = Path(__file__).parent.parent / "examples" / "shop"
PROGRAMS = Path(sys.executable).parent
DIRECTORY = Path(".artemis") / "example"


class Shop:
    """The processes of the example, by name. Their data and logs are in ``directory``."""

    def __init__(self, directory: Path, servers: Sequence[str]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory.absolute()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {
            **inherited_environment(),
            "ARTEMIS_SERVERS": ",".join(servers),
            "HOST": HOST,
            "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
            "SHOP_DATA": str(self.directory),
        }

    def start(self, name: str, *command: str, **variables: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                cwd=SOURCE,
                env={**self.environment, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only this process, which then stops them in order
            )

    def start_storefront(self, port: int, **variables: str) -> None:
        command = ("gunicorn", "--no-control-socket", "storefront.wsgi")  # the copies would share the socket's path
        self.start(f"storefront-{port}", *command, PORT=str(port), **variables)

    def start_stock(self, port: int) -> None:
        self.start(f"stock-{port}", "uvicorn", "stock:app", f"--port={port}", PORT=str(port))

    def start_worker(self) -> None:
        self.start("worker", "celery", "-A", "tasks", "worker", "--concurrency=1", "--without-mingle", "-l", "info")

    def start_scheduler(self, name: str, *wrapper: str) -> None:
        """Run Celery beat whenever this candidate is the elected primary. ``wrapper`` prefixes beat's command."""
        beat = ("celery", "-A", "tasks", "beat", "-l", "info")
        self.start(name, "artemis", "run", "scheduler", "--primary", "--", *wrapper, *beat)

    def wait_for(self, service: str, count: int) -> None:
        """Wait until ``count`` instances of a service are up. Raises ``ClusterError``."""
        command = ["artemis", "wait", service, f"--count={count}", "--quiet"]
        if subprocess.run(command, env=self.environment, check=False).returncode:
            raise ClusterError(f"{service} has not started; see the logs in {self.directory}")

    def stop(self, *names: str) -> None:
        """Send SIGTERM to these processes or all, and wait for them. Kill those that do not exit."""
        stopping = [self.processes.pop(name) for name in names or list(self.processes)]
        for process in stopping:
            process.terminate()
        deadline = time.monotonic() + STOP_S
        for process in stopping:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def _start(shop: Shop, ports: Sequence[int]) -> None:
    for port in ports[:2]:
        shop.start_storefront(port)
    for port in ports[2:]:
        shop.start_stock(port)
    shop.wait_for("stock", 2)
    shop.start_worker()
    shop.start_scheduler("scheduler-1")
    shop.start_scheduler("scheduler-2")
    shop.wait_for("storefront", 2)
    shop.wait_for("scheduler", 1)


def _describe(shop: Shop, node_url: str, port: int) -> None:
    print(f"The shop is ready. Its logs are in {shop.directory}/")
    for name, process in shop.processes.items():
        print(f"  {name:17} pid {process.pid}")
    print(f"\nSee it in a browser: {node_url}/ui/\nTry in another terminal:\n")
    print(f'export PATH="{PROGRAMS}:$PATH" ARTEMIS_SERVERS={shop.environment["ARTEMIS_SERVERS"]}')
    print(f'export SHOP_DATA="{shop.directory}"')
    print(f"curl --noproxy {HOST} -d item=tea -d count=3 http://{HOST}:{port}/orders")
    print("artemis services\nartemis kv put shop/limit 2\nartemis primary move scheduler")
    print("\nCtrl-C stops everything.\n", flush=True)


def main(directory: Path) -> int:
    """Run the example with new data in ``directory``, and return the exit code."""
    shutil.rmtree(directory, ignore_errors=True)
    ports = free_ports(4)
    cluster = LocalCluster(directory / "cluster")
    urls = list(cluster.urls.values())
    shop = Shop(directory / "shop", urls)
    try:
        with interruptible():
            cluster.start()
            _start(shop, ports)
            _describe(shop, urls[0], ports[0])
            while True:
                for name, process in list(shop.processes.items()):
                    if process.poll() is not None:
                        print(f"{name} has exited with code {process.returncode}", flush=True)
                        del shop.processes[name]
                time.sleep(0.2)
    except Interrupted:
        print("\nstopping", flush=True)
        return 0
    except ClusterError as exc:
        print(f"make example: {exc}", file=sys.stderr)
        return 1
    finally:
        shop.stop()
        cluster.close()


if __name__ == "__main__":
    sys.exit(main(DIRECTORY))
