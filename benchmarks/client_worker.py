"""A worker process for ``client_cost``: it uses the Python client, stays idle, and prints what that has cost as JSON.

Arguments: ``blocking`` or ``asyncio``, a node's URL, the idle seconds, and the services to follow. It imports nothing
before the measurement that the client would import.
"""

import sys
import time


def resident_mb() -> float:
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS:")) / 1024


def main(kind: str, node: str, idle_s: float, services: list[str]) -> None:
    # httpx imports its own command line wherever click, rich and pygments are installed, as in the development
    # environment. An installation of the client has none of them.
    sys.modules["rich"] = None  # type: ignore[assignment]
    sys.modules["click"] = None  # type: ignore[assignment]
    began_mb = resident_mb()
    began = time.process_time()
    import asyncio

    import httpx  # noqa: F401

    libraries_s = time.process_time() - began
    libraries_mb = resident_mb() - began_mb
    from artemis.client import ArtemisClient, AsyncArtemisClient, Instance

    import_s = time.process_time() - began
    instance = Instance(service_id="worker", instance_id=kind, url="http://127.0.0.1:9/")

    def stay_idle() -> tuple[float, float]:
        """Return the share of a core that the process uses, and its memory."""
        time.sleep(min(idle_s, 3))  # the watch begins with a delay
        before = time.process_time()
        time.sleep(idle_s)
        return (time.process_time() - before) / idle_s, resident_mb()

    async def work_with_asyncio() -> tuple[float, float]:
        async with AsyncArtemisClient([node]) as client:
            await client.register(instance)
            for service in services:
                await client.follow(service)
            return await asyncio.to_thread(stay_idle)

    if kind == "asyncio":
        idle_share, running_mb = asyncio.run(work_with_asyncio())
    else:
        with ArtemisClient([node]) as client:
            client.register(instance)
            for service in services:
                client.follow(service)
            idle_share, running_mb = stay_idle()

    import json

    figures = {
        "kind": kind,
        "import_ms": 1000 * import_s,
        "libraries_import_ms": 1000 * libraries_s,
        "added_mb": running_mb - began_mb,
        "libraries_mb": libraries_mb,
        "idle_cpu_percent": 100 * idle_share,
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4:])
