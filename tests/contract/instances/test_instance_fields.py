"""Every field of ``Instance`` survives every encoding and copy.

The sample takes its fields from the class, so a new field fails here until each of them carries it. The steps for
adding one are in ``docs/architecture.md``. Eureka, Consul and the views have their own fixed fields.
"""

from pathlib import Path

import httpx
import pytest
from msgspec.structs import asdict

from artemis import snapshot
from artemis.api.common.text import camel
from artemis.api.config.settings import HttpSettings
from artemis.api.programs.cli import removals
from artemis.api.programs.mirror.registry import Registry as Mirror
from artemis.api.programs.mirror.registry import Write, instance_of
from artemis.client import AsyncArtemisClient, Instance
from artemis.cluster import backup
from tests.support.applying import Site, write
from tests.support.backups import saved
from tests.support.http import ADMIN, Api
from tests.support.linked_regions import World
from tests.support.replica import frozen_bytes
from tests.support.sockets import CHANGES, play, serving

FIELDS = Instance.__struct_fields__
KEY = ("service_id", "instance_id", "region_id")
VARIABLE = [name for name in FIELDS if name not in KEY]
CONSTRAINED = {
    "region_id": ("lab",),
    "ip": ("10.0.0.1", "10.0.0.2"),
    "port": (8001, 8002),
    "url": ("https://one.test:8003/", "https://two.test:8004/"),
    "health_check_url": ("https://one.test/health", "https://two.test/health"),
    "status": ("up", "starting"),
    "metadata": ({"color": "red"}, {"shape": "round"}),
}
"""A value and a different one, for the fields that do not take any text."""
SAMPLE, OTHER = (
    Instance(**{name: CONSTRAINED.get(name, (f"{name}-1", f"{name}-2"))[position] for name in FIELDS})
    for position in (0, -1)
)
SERVICE = SAMPLE.service_id


def in_camel_case(instance):
    return {camel(name): value for name, value in asdict(instance).items()}


def from_json(fields):
    """The instance in a JSON object of either spelling. A missing field is None."""
    return Instance(**{name: fields.get(name, fields.get(camel(name))) for name in FIELDS})


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Site(monkeypatch, capsys)


def post(site, path, body, **headers):
    return site.api.post(path, body, **ADMIN, **headers).json()


def stored(registry, service_id=SERVICE):
    (record,) = registry.whole_service(service_id).records
    return record.instance


def with_client(site, use):
    """Return the result of ``use(client)``, for the Python client."""
    results = []

    async def story():
        transport = httpx.ASGITransport(app=Api(site.node, HttpSettings(region_id="lab")).app)
        async with AsyncArtemisClient(["http://node.test"], transport=transport) as client:
            results.append(await use(client))

    play(story)
    return results[0]


def apply(site, fields):
    write(Path("set"), instances=[fields])
    site.run("apply -f set")


REGISTER, JAVA_REGISTER = "/api/registry/register", "/artemis/api/registry/register.json"
QUOTED_PORT = {"port": str(SAMPLE.port)}
WRITES = {
    "snake": lambda site: post(site, REGISTER, {"instances": [asdict(SAMPLE)]}),
    "rust": lambda site: post(site, REGISTER, {"instances": [in_camel_case(SAMPLE)]}),
    "java": lambda site: post(site, JAVA_REGISTER, {"instances": [in_camel_case(SAMPLE)]}),
    # A number in quotes makes the node use its lenient decoder, which has its own list of fields.
    "lenient snake": lambda site: post(site, REGISTER, {"instances": [asdict(SAMPLE) | QUOTED_PORT]}),
    "lenient java": lambda site: post(site, JAVA_REGISTER, {"instances": [in_camel_case(SAMPLE) | QUOTED_PORT]}),
    "client": lambda site: with_client(site, lambda client: client.register(SAMPLE, permanent=True)),
    "mirror": lambda site: with_client(site, lambda client: Mirror(client).register([Write(SAMPLE, 0)], 60_000)),
    "apply": lambda site: apply(site, asdict(SAMPLE)),
}


@pytest.mark.parametrize("way", WRITES)
def test_a_write_stores_every_field(site, way):
    WRITES[way](site)
    assert stored(site.node.registry) == SAMPLE


def looked_up(site, path, body, **headers):
    return from_json(post(site, path, body, **headers)["service"]["instances"][0])


def watched(site, path):
    return from_json(site.api.get(f"{path}?since=0&wait=0", **ADMIN).json()["changes"][0]["instance"])


async def looked_up_by_client(client):
    return (await client.lookup(SERVICE)).instances[0]


JAVA_LOOKUP = "/artemis/api/discovery/service.json", {"discoveryConfig": {"serviceId": SERVICE}}
READS = {
    "snake": lambda site: looked_up(site, "/api/discovery/service", {"discovery_config": {"service_id": SERVICE}}),
    "rust": lambda site: looked_up(site, "/api/discovery/service", JAVA_LOOKUP[1]),
    "java": lambda site: looked_up(site, *JAVA_LOOKUP),
    "java with revisions": lambda site: looked_up(site, *JAVA_LOOKUP, x_artemis_instance_revisions="true"),
    "snake watch": lambda site: watched(site, "/api/watch"),
    "java watch": lambda site: watched(site, "/artemis/api/watch"),
    "client": lambda site: with_client(site, looked_up_by_client),
    "inventory": lambda site: from_json(site.get("instances")["instances"][0]),
    "mirror": lambda site: instance_of(site.get("mirror/instances")["instances"][0]),
    "snapshot": lambda site: stored(snapshot.decode(frozen_bytes(site.node.registry))),
    "backup": lambda site: stored(backup.decode(saved(site.node.registry)).registry),
}


@pytest.mark.parametrize("way", READS)
def test_a_read_has_every_field(site, way):
    site.add(SAMPLE)
    assert READS[way](site) == SAMPLE


def test_the_pushes_have_every_field(site):
    async def story():
        async with serving(site.node) as server, server.open(CHANGES) as java, server.open("/ws") as rust:
            await java.subscribe(SERVICE)
            await rust.ask({"type": "subscribe", "service_id": SERVICE})
            site.add(SAMPLE)
            assert from_json((await java.hear())["instance"]) == SAMPLE
            assert from_json((await rust.hear())["changes"][0]["instance"]) == SAMPLE

    play(story)


def test_a_logical_instance_has_every_field_but_the_status(site):
    body = {"serviceInstances": [in_camel_case(SAMPLE)], "operatorId": "ann", "token": "t", "operation": "create"}
    post(site, "/artemis/api/management/group/insert-service-instances.json", body)
    (logical,) = post(site, *JAVA_LOOKUP)["service"]["logicInstances"]
    assert from_json(logical).replace(status=SAMPLE.status) == SAMPLE


def test_another_region_gets_every_field():
    with World() as world:
        exporter, importer = world.region("lab"), world.region("us")
        exporter.register(asdict(SAMPLE))
        world.link(exporter, importer)
        importer.failover(SERVICE, "lab")
        world.until(lambda: importer.ids(SERVICE))
        copy = SAMPLE.replace(instance_id=f"{SAMPLE.instance_id}@lab")
        assert stored(importer.node.registry, f"{SERVICE}@lab") == copy.replace(service_id=f"{SERVICE}@lab")
        assert stored(importer.node.registry) == copy


@pytest.mark.slow
def test_an_export_restores_every_field(site, monkeypatch, capsys):
    apply(site, asdict(SAMPLE))
    site.run("export exported")
    empty = Site(monkeypatch, capsys)
    empty.run("apply -f exported")
    assert stored(empty.node.registry) == SAMPLE


@pytest.mark.slow
def test_the_notice_of_a_removal_restores_every_field(site, monkeypatch):
    monkeypatch.setattr(removals, "stderr_is_terminal", lambda: True)
    apply(site, asdict(SAMPLE))
    printed = site.run(f"unregister {SERVICE} {SAMPLE.instance_id}")
    Path("restored.toml").write_text(printed.partition("artemis apply:")[2], encoding="utf-8")
    site.run("apply -f restored.toml")
    assert stored(site.node.registry) == SAMPLE


@pytest.mark.parametrize("field", VARIABLE)
def test_the_history_names_the_changed_field(site, field):
    changed = SAMPLE.replace(**{field: getattr(OTHER, field)})
    site.add(SAMPLE, changed)
    changes = site.get("history")["events"][0]["changes"]
    assert {change["field"].partition(".")[0] for change in changes} == {field}
