"""The body of a ``with`` statement gives way, and acquires the lock again with a timeout."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from programs import NAME, NODES, is_taken

from artemis.client import ArtemisClient, AsyncArtemisClient


async def main():
    async with AsyncArtemisClient(NODES) as other:
        async with other.lock(f"{NAME}/task") as lock:
            await lock.release()
            await asyncio.wait_for(asyncio.create_task(lock.acquire()), 60)
        print("task:", lock.held)


asyncio.run(main())
with ArtemisClient(NODES) as client, ThreadPoolExecutor(1) as pool:
    with client.lock(NAME) as lock:
        lock.release()
        pool.submit(lock.acquire).result(60)
    print("pool:", is_taken(client))
    lock.release()

# Result:
# task: False
# pool: False
# [exit 0]
