"""Both clients register and look up, and closing them unregisters."""

import asyncio

from programs import NAME, NODES, instance

from artemis.client import ArtemisClient, AsyncArtemisClient


async def main():
    async with AsyncArtemisClient(NODES) as other:
        await other.register(instance("b"))
        print(sorted(each.instance_id for each in (await other.lookup(NAME)).instances))


with ArtemisClient(NODES) as client:
    client.register(instance("a"))
    asyncio.run(main())
    print([each.url for each in client.lookup(NAME).instances])

# Result:
# ['a', 'b']
# ['http://a.test/']
# [exit 0]
