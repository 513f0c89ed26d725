"""Replicas of the Kubernetes sync in the test's event loop, between an API server and a registry in memory."""

import asyncio
from contextlib import asynccontextmanager
from typing import NamedTuple

from artemis.api.programs.kubernetes import catalog, exporter, informer, sync
from artemis.api.programs.kubernetes.api_server import ApiServer
from artemis.api.programs.kubernetes.settings import ExportRule, Settings
from artemis.api.programs.kubernetes.status import Status
from artemis.api.programs.mirror import leadership, wakeup
from artemis.client import Instance, RetryPolicy
from artemis.client.testing import registry
from jepsen_lite.waiting import until_async
from tests.support.fake_kubernetes import Connection, FakeKubernetes

NAMESPACE = "shop"
IMPORT = {"artemis/import": "true"}
SERVICE_NAME = "kubernetes.io/service-name"
PATIENT = RetryPolicy(budget_s=60, read_timeout_s=30)


def hurry(monkeypatch):
    """Shorten the sync's pauses."""
    monkeypatch.setattr(wakeup, "DEBOUNCE_S", 0.002)
    monkeypatch.setattr(informer, "BACKOFF_S_MIN", 0.02)
    monkeypatch.setattr(informer, "BACKOFF_S_MAX", 0.05)
    monkeypatch.setattr(exporter, "RETRY_S", 0.05)
    monkeypatch.setattr(exporter, "RETRY_S_MAX", 0.2)
    monkeypatch.setattr(catalog, "HIDDEN_RELOAD_S", 0.5)
    monkeypatch.setattr(exporter, "HIDDEN_RELOAD_S", 0.5)
    monkeypatch.setattr(sync, "TICK_S", 0.05)
    monkeypatch.setattr(leadership, "RELEASE_S", 60)  # in memory, a lock that is not released never expires


class Replica(NamedTuple):
    connection: Connection
    status: Status
    task: asyncio.Task

    def reports(self, text):
        return any(text in line for line in self.status.describe())

    def writes(self, operation):
        labels = {"direction": "import", "operation": operation}
        return self.status.metrics.get_sample_value("artemis_kubernetes_writes_total", labels) or 0

    async def stop(self):
        self.task.cancel()
        await asyncio.wait([self.task])


class World:
    def __init__(self, memory, client, tasks, families):
        self.memory, self.client, self._tasks = memory, client, tasks
        self.kubernetes = FakeKubernetes(families)
        self.replicas = []

    def start(self, *exports, imports=(), intercept=None, **options):
        rules = tuple(map(ExportRule.parse, exports))
        settings = Settings(
            cluster="prod", import_namespaces=imports, export_namespace=NAMESPACE, exports=rules, **options
        )
        connection, status = Connection(self.kubernetes), Status(settings.directions)
        connection.intercept = intercept
        running = sync.Sync(settings, self.memory.async_client(policy=PATIENT), ApiServer(connection.client()), status)
        self.replicas.append(Replica(connection, status, self._tasks.create_task(running.run())))
        return self.replicas[-1]

    async def start_ready(self, *exports, **options):
        replica = self.start(*exports, **options)
        await until_async(lambda: replica.status.is_ready)
        return replica

    async def register(self, service_id, ip, port=8080, **fields):
        instance = Instance(service_id=service_id, instance_id=f"{ip}-{port}", ip=ip, port=port, url="u", **fields)
        return await self.client.register(instance)

    async def instances(self, service_id):
        """Return the status of each instance, by address and port."""
        return {(each.ip, each.port): each.status for each in (await self.client.lookup(service_id)).instances}

    def service(self, name, namespace=NAMESPACE):
        return self.kubernetes.items(namespace, "services").get(name)

    def create_service(self, name, annotations=IMPORT, namespace=NAMESPACE):
        spec = {"selector": {"app": name}, "ports": [{"name": "http", "port": 80}]}
        body = {"metadata": {"name": name, "annotations": annotations}, "spec": spec}
        return self.kubernetes.create(namespace, "services", body)

    def edit_service(self, name, metadata=None, **spec):
        service = self.service(name)
        service["spec"] |= spec
        for field, entries in (metadata or {}).items():
            service["metadata"][field] = service["metadata"].get(field, {}) | entries
        return self.kubernetes.replace(NAMESPACE, "services", service)

    def put_slice(self, name, pods, port=8080, namespace=NAMESPACE):
        """Write the EndpointSlice ``name``, of the form ``<service>-<suffix>``. ``pods`` maps IPs to readiness."""
        endpoints = [
            {"addresses": [ip], "conditions": {"ready": ready}, "targetRef": {"name": f"pod-{ip}"}}
            for ip, ready in pods.items()
        ]
        before = self.kubernetes.items(namespace, "endpointslices").get(name)
        metadata = before["metadata"] if before else {"name": name, "labels": {SERVICE_NAME: name.rpartition("-")[0]}}
        ports = [{"name": "http", "port": port}]
        body = {"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": ports}
        return (self.kubernetes.replace if before else self.kubernetes.create)(namespace, "endpointslices", body)

    def exported_slices(self, name):
        slices = self.kubernetes.items(NAMESPACE, "endpointslices").values()
        labels = {SERVICE_NAME: name, "artemis/cluster": "prod"}
        return [each for each in slices if labels.items() <= each["metadata"]["labels"].items()]

    def endpoints(self, name):
        """Return whether each exported endpoint of a Service is ready, by address and port."""
        return {
            (endpoint["addresses"][0], each["ports"][0]["port"]): endpoint["conditions"]["ready"]
            for each in self.exported_slices(name)
            for endpoint in each["endpoints"]
        }


@asynccontextmanager
async def new_world(families=("IPv4",)):
    with registry() as memory:
        client = memory.async_client(policy=PATIENT, default_ttl_ms=3_600_000)
        async with client, asyncio.TaskGroup() as tasks:
            world = World(memory, client, tasks, families)
            try:
                yield world
            finally:
                for replica in world.replicas:
                    replica.task.cancel()
