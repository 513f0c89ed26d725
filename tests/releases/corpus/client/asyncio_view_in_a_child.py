"""A worker of ``multiprocessing`` reads the views of an asyncio client."""

import asyncio
import multiprocessing
import sys

from programs import NAME, NODES, instance

from artemis.client import AsyncArtemisClient


async def main():
    async with AsyncArtemisClient(NODES) as client:
        await client.register(instance("a"))
        view = await client.follow(NAME)
        keys = await client.keys.follow(NAME)
        child = multiprocessing.get_context("fork").Process(target=lambda: print(view.pick().instance_id, len(keys)))
        child.start()
        await asyncio.to_thread(child.join)
        return child.exitcode


sys.exit(asyncio.run(main()))

# Result:
# a 0
# [exit 0]
