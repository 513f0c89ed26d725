"""An informer in the test's own process."""

import asyncio
from contextlib import asynccontextmanager

import httpx2
from lightkube import AsyncClient, KubeConfig
from lightkube.resources.core_v1 import Service

from artemis.client.kubernetes import informer as informers
from artemis.client.kubernetes.status import Status


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for each of these conditions
            await asyncio.sleep(0.02)


@asynccontextmanager
async def following(namespace, first_version=None):
    """Yield a running informer, and the list of the versions from which it has watched."""
    config = KubeConfig.from_file(namespace.plane.kubeconfig)
    client = AsyncClient(config, namespace=namespace.name, timeout=httpx2.Timeout(3), trust_env=False)
    watch, versions = client.watch, []

    def recording_watch(*arguments, resource_version, **options):
        versions.append(resource_version if versions else first_version or resource_version)
        return watch(*arguments, resource_version=versions[-1], **options)

    client.watch = recording_watch
    informer = informers.Informer(client, Service, Status([]), "import", lambda: None)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(informer.run())
        try:
            yield informer, versions
        finally:
            task.cancel()
    await client.close()


def assert_a_deletion_is_found_after_a_watch_from(version, namespace):
    """A watch from ``version`` does not report the deletion, so only a new list can."""

    async def scenario():
        namespace.service("missed", {})
        async with following(namespace, version) as (informer, versions):
            await until(lambda: versions)
            namespace.plane.delete(namespace.name, "services/missed")
            await until(lambda: "missed" not in informer.objects)
            assert len(versions) > 1

    asyncio.run(scenario())
