"""The API server in memory, which the sync's unit tests use, responds as the real one does."""

import asyncio
from contextlib import aclosing

import pytest
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice
from msgspec.structs import replace

from artemis.api.programs.kubernetes import kubeconfig
from artemis.api.programs.kubernetes.api_server import ApiError, ApiServer
from artemis.api.programs.kubernetes.ownership import foreign_managers
from artemis.api.programs.kubernetes.services import desired_service
from artemis.api.programs.kubernetes.settings import ExportRule, Settings
from artemis.api.programs.kubernetes.slices import endpoints_of, plan_slices
from artemis.client import Instance
from tests.support.fake_kubernetes import Connection, FakeKubernetes
from tools.control_plane import ControlPlane

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTINGS = Settings(cluster="prod", exports=(ExportRule("db", port=80),))
FOUR, SIX = "192.0.2.1", "2001:db8::1"
OURS = {"labelSelector": "artemis/cluster=prod"}


def exported(*addresses):
    instances = [Instance(service_id="db", instance_id=ip, ip=ip, port=80) for ip in addresses]
    return endpoints_of("db", instances, (), "prod")


async def observe(http, namespace):
    """Make the kinds of request that the sync and its tests make, and return what matters of each response."""
    server, seen, addresses = ApiServer(http), [], {}

    def summary(service):
        spec = service.spec
        numbers = [addresses.setdefault(each, len(addresses)) for each in spec.clusterIPs]
        return spec.ipFamilyPolicy, spec.ipFamilies, numbers, [each.manager for each in foreign_managers(service)]

    async def attempt(call):
        try:
            result = await call
        except ApiError as exc:
            seen.append(exc.code)
            return None
        seen.append(summary(result) if isinstance(result, Service) else "done")
        return result

    async def edit_as_user(service):
        path = f"/api/v1/namespaces/{namespace}/services/db"
        done = await http.put(path, params={"fieldManager": "kubectl"}, json=service.to_dict())
        seen.append(summary(service := Service.from_dict(done.json())))
        return service

    ((_, version),) = [page async for page in server.pages(Service, namespace, OURS)]
    first = service = await attempt(server.create(namespace, desired_service("db", "db", exported(), None, SETTINGS)))
    await attempt(server.create(namespace, desired_service("db", "db", exported(FOUR), None, SETTINGS)))
    for present in ([FOUR, SIX], [FOUR], [SIX], [SIX], [SIX], [FOUR], [FOUR]):
        desired = desired_service("db", "db", exported(*present), service, SETTINGS)
        if desired.metadata.uid is None:
            await attempt(server.replace(namespace, replace(desired, metadata=service.metadata)))
            await attempt(server.delete(namespace, service))
            service = await attempt(server.create(namespace, desired))
        elif desired != service:
            service = await attempt(server.replace(namespace, desired))
    await attempt(server.replace(namespace, first))
    await attempt(server.delete(namespace, first))

    (new,) = plan_slices(service, [], exported(FOUR).groups, "prod").create
    created = await attempt(server.create(namespace, new))
    seen.append(plan_slices(service, [created], exported(FOUR).groups, "prod"))
    seen.append([len(items) async for items, _ in server.pages(EndpointSlice, namespace, OURS)])
    await attempt(server.delete(namespace, created))
    await attempt(server.delete(namespace, created))

    service.metadata.annotations["note"] = "a\x85b"
    service = await edit_as_user(service)
    service.spec.selector = {"app": "db"}
    service = await edit_as_user(service)
    del service.metadata.labels["artemis/cluster"]
    await edit_as_user(service)
    async with aclosing(server.watch(Service, namespace, OURS, version)) as events, asyncio.timeout(60):
        async for kind, each in events:
            if kind != "BOOKMARK":
                seen.append((kind, each.metadata.annotations.get("note"), *summary(each)))
            if kind == "DELETED" and each.spec.selector:
                break
    await attempt(server.create(namespace, desired_service("six", "db", exported(SIX), None, SETTINGS)))
    await server.close()
    return seen


def assert_same_responses(plane, families):
    real = kubeconfig.http_client(kubeconfig.from_files([plane.kubeconfig], None))
    plane.create(None, "namespaces", {"metadata": {"name": "compared"}})
    fake = Connection(FakeKubernetes(families)).client()
    assert asyncio.run(observe(fake, "compared")) == asyncio.run(observe(real, "compared"))


def test_with_one_family(plane):
    assert_same_responses(plane, ["IPv4"])


@pytest.mark.repetition(of="kubernetes/test_fake.py::test_with_one_family")
@pytest.mark.usefixtures("plane")  # skips if the programs are missing
def test_with_two_families(tmp_path):
    # The ranges are large, so that an address that was given up is not drawn again by chance.
    with ControlPlane(tmp_path, "10.96.0.0/12,2001:db8:5::/108") as plane:
        assert_same_responses(plane, ["IPv4", "IPv6"])
