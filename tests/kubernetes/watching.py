"""An informer in the test's own process."""

import asyncio
from contextlib import asynccontextmanager

import httpx2
from lightkube.resources.core_v1 import Service

from artemis.api.programs.kubernetes import informer as informers
from artemis.api.programs.kubernetes import kubeconfig
from artemis.api.programs.kubernetes.api_server import ApiServer
from artemis.api.programs.kubernetes.status import Status
from jepsen_lite.waiting import until_async


@asynccontextmanager
async def following(namespace, first_version=None):
    """Yield a running informer, and the list of the versions from which it has watched."""
    http = kubeconfig.http_client(kubeconfig.from_files([namespace.plane.kubeconfig], None))
    http.timeout = httpx2.Timeout(3)
    client = ApiServer(http)
    watch, versions = client.watch, []

    def recording_watch(kind, namespace, query, version):
        versions.append(version if versions else first_version or version)
        return watch(kind, namespace, query, versions[-1])

    client.watch = recording_watch
    informer = informers.Informer(client, namespace.name, Service, Status([]), "import", lambda: None)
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
            await until_async(lambda: versions)
            namespace.plane.delete(namespace.name, "services/missed")
            await until_async(lambda: "missed" not in informer.objects)
            assert len(versions) > 1

    asyncio.run(scenario())
