"""A process that competes for one lock with the Python client: ``python lock_contender.py TTL_S SECONDS NODE…``.

With ``--campaign`` as its last argument, it competes to be the primary of the service ``jepsen`` instead.

It is a process so that it can be paused and killed. While it holds the lock it increments a counter, without atomicity.
It prints one line for each step, and ``jepsen_lite.locks`` replies to the last two on stdin:

    held TOKEN TIME       it believed that it held the lock at this ``time.monotonic()``
    stored VALUE          the cluster acknowledged this value of a second counter, a key that the lock guards
    read TOKEN            reply: the counter, or ``fenced``
    write TOKEN VALUE     reply: ``ok`` or ``fenced``
"""

from __future__ import annotations

import logging
import os
import random
import sys
import time
from contextlib import suppress
from queue import Empty, SimpleQueue

from artemis.client import ArtemisClient, ArtemisError, Instance, Lock

STEPS_MAX = 40
STEP_S = 0.02


def ask(request: str) -> str:
    print(request, flush=True)
    return sys.stdin.readline().strip() or sys.exit(0)


def hold(client: ArtemisClient, lock: Lock) -> None:
    for _ in range(random.randint(1, STEPS_MAX)):
        now = time.monotonic()  # read first, or a pause after the check would report the lock as held too late
        if not lock.held:
            return
        print(f"held {lock.token} {now:.9f}", flush=True)
        value = ask(f"read {lock.token}")
        time.sleep(STEP_S)
        if value != "fenced":
            ask(f"write {lock.token} {int(value) + 1}")
    count = next_count(client, lock)
    time.sleep(STEP_S)
    store(client, lock, count)


def next_count(client: ArtemisClient, lock: Lock) -> int:
    entry = client.keys.get(f"counter/{lock.name}")
    return 1 + (0 if entry is None else int(entry.value))


def store(client: ArtemisClient, lock: Lock, count: int) -> None:
    client.keys.put(f"counter/{lock.name}", str(count), lock=lock)
    print(f"stored {count}", flush=True)


def take_locks(client: ArtemisClient, ttl_ms: int, end: float) -> None:
    while time.monotonic() < end:
        with suppress(ArtemisError), client.lock("jepsen", ttl_ms=ttl_ms, timeout_s=60) as lock:
            hold(client, lock)
        time.sleep(STEP_S)


def serve_terms(client: ArtemisClient, ttl_ms: int, end: float) -> None:
    """Work during each term as primary. Delay one write until the next term, when its stale lock must be rejected."""
    terms = SimpleQueue[Lock]()
    instance = Instance(service_id="jepsen", instance_id=str(os.getpid()), url="http://127.0.0.1/")
    registration = client.register(instance, wait=False)
    client.campaign(registration, on_elected=lambda campaign: terms.put(campaign.lock), ttl_ms=ttl_ms)
    late_write: tuple[Lock, int] | None = None
    while time.monotonic() < end:
        try:
            lock = terms.get(timeout=1)
        except Empty:
            continue
        if late_write is not None:
            with suppress(ArtemisError):
                store(client, *late_write)
        with suppress(ArtemisError):
            hold(client, lock)
            late_write = lock, next_count(client, lock)
        lock.release()


def main() -> None:
    logging.disable()
    ttl_s, end = float(sys.argv[1]), time.monotonic() + float(sys.argv[2])
    compete = serve_terms if "--campaign" in sys.argv else take_locks
    with ArtemisClient([f"http://{node}" for node in sys.argv[3:] if node != "--campaign"]) as client:
        compete(client, round(ttl_s * 1000), end)


if __name__ == "__main__":
    main()
