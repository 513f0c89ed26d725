"""The bridge's Consul adapter against a scripted server. ``tests/cluster/bridge/`` has the real one."""

import asyncio

import httpx
import orjson
import pytest

from artemis.api.programs.bridge.adapter import Entry, Key, SourceError
from artemis.api.programs.bridge.consul import catalog
from artemis.api.programs.bridge.consul.adapter import ConsulAdapter
from artemis.api.programs.bridge.consul.copies import Copies
from artemis.api.programs.bridge.http import Http
from artemis.api.programs.bridge.settings import Settings
from artemis.consul.registrations import CatalogNode, Registration, Service
from artemis.model import Instance


def row(service, address="10.0.0.1", **fields):
    check = {"Node": address, "CheckID": "alive", "Status": "passing", "ServiceName": service}
    service = {"Service": service, "ID": service, "Port": 80, **fields}
    return {"Node": {"Node": address, "Address": address}, "Service": service, "Checks": [check]}


class Chunks(httpx.AsyncByteStream):
    """A body that repeats for ever if it is ``endless``."""

    def __init__(self, content, *, endless=False):
        self.content, self.endless = content, endless

    async def __aiter__(self):
        yield self.content
        while self.endless:
            yield self.content
            await asyncio.sleep(0)


def response(content, status=200, index=1, **options):
    body = content if isinstance(content, bytes) else orjson.dumps(content)
    return httpx.Response(status, headers={"x-consul-index": str(index)}, stream=Chunks(body, **options))


class Consul:
    """Services with the index of their last change. ``faults`` replace the responses of paths."""

    def __init__(self, **services):
        self.index, self.services, self.faults, self.requests = 10, {}, {}, []
        for name, rows in {"consul": [row("consul")], **services}.items():
            self.set(name, rows)
        http = Http(["http://consul"], transport=httpx.MockTransport(self.handle))
        self.adapter = ConsulAdapter(http, Settings(name="consul"))
        self.adapter._restores.period = object()  # as in a leader, which watches for restores

    def set(self, name, rows):
        self.index += 1
        self.services[name] = self.index, rows

    def handle(self, request):
        path = request.url.path.removeprefix("/v1/")
        self.requests.append(path)
        if path in self.faults:
            return self.faults[path]()
        if path.startswith("acl/"):
            return response(b"ACL support disabled", 401)
        if path.startswith("health/service/"):
            index, rows = self.services.get(path.rpartition("/")[2], (1, []))
            return response([] if "node-meta" in request.url.params else rows, index=index)
        if path == "catalog/services":
            return response({name: [] for name, (_, rows) in self.services.items() if rows}, index=self.index)
        rows = [each for _, rows in self.services.values() for each in rows] if path == "health/state/any" else []
        return response([check for each in rows for check in each["Checks"]])

    def fetch(self):
        self.requests.clear()
        return asyncio.run(self.adapter.fetch())


FAULTS = {
    "not JSON": lambda: response(b"<html>"),
    "truncated": lambda: response(b'[{"Node":'),
    "another shape": lambda: response([1]),
    "deeply nested": lambda: response(b'[{"x":' + b"[" * 100_000),
    "endless": lambda: response(b" " * 2**20, endless=True),
    "no leader": lambda: response(b"No cluster leader", 500),
    "a proxy's 404": lambda: httpx.Response(404, stream=Chunks(b"")),
}


@pytest.mark.sample(6)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("path", ["catalog/services", "health/state/critical", "health/service/web"])
def test_an_unusable_response_fails_the_listing_and_loses_no_change(path, fault, monkeypatch):
    monkeypatch.setattr(catalog, "BODY_BYTES_MAX", 2**21)
    monkeypatch.setattr(catalog, "SERVICE_BYTES_MAX", 2**21)
    consul = Consul(web=[row("web")])
    consul.fetch()
    consul.set("web", [row("web"), row("web", "10.0.0.2")])
    consul.faults[path] = FAULTS[fault]
    with pytest.raises(SourceError):
        consul.fetch()
    consul.faults.clear()
    listing = consul.fetch()
    assert (len(listing.originals), listing.departed) == (2, set())


@pytest.mark.parametrize("bound", ["SERVICES_MAX", "INSTANCES_MAX", "CATALOG_BYTES_MAX"])
def test_a_catalog_beyond_its_bounds_fails_the_listing(bound, monkeypatch):
    monkeypatch.setattr(catalog, bound, 2)
    with pytest.raises(SourceError, match="the catalog"):
        Consul(**{name: [row(name)] for name in "abc"}).fetch()


@pytest.mark.slow
def test_only_changed_services_are_read_and_probes_are_paced():
    consul = Consul(**{f"s{number}": [row(f"s{number}")] for number in range(250)})
    assert len(consul.fetch().originals) == 250
    consul.fetch()
    assert len(consul.requests) == 5

    # A new instance shows in the list of checks. A changed port has no such sign, and waits for its probe.
    consul.set("s1", [row("s1"), row("s1", "10.0.0.2")])
    consul.set("s2", [row("s2", Port=81)])
    assert len(consul.fetch().originals) == 251
    assert len(consul.requests) <= catalog.PROBES_PER_REFRESH + 8
    consul.fetch()
    assert consul.fetch().originals[Key("s2", "s2")].instance.port == 81


def test_instances_that_artemis_cannot_list_are_skipped():
    bad = [
        row("web", "not an address"),
        row("web", ID="port", Port=70_000),
        row("web", ID="proxy", Kind="connect-proxy"),
    ]
    listing = Consul(web=[row("web", ID="good"), *bad]).fetch()
    assert list(listing.originals) == [Key("web", "good")]
    assert sorted(key.instance_id for key in listing.skipped) == ["port", "proxy", "web"]


def test_an_id_stays_with_the_address_that_has_it_in_artemis():
    consul = Consul(web=[row("web", f"10.0.0.{number}") for number in (1, 2, 3)])
    in_artemis = {Key("web", "web"): Instance(service_id="web", instance_id="web", ip="10.0.0.2")}
    consul.adapter.find_in_artemis = in_artemis.get

    def addresses():
        return {entry.instance.instance_id: entry.instance.ip for entry in consul.fetch().originals.values()}

    assert addresses() == {"web@10.0.0.1": "10.0.0.1", "web": "10.0.0.2", "web@10.0.0.3": "10.0.0.3"}
    consul.set("web", [row("web", "10.0.0.3")])
    assert addresses() == {"web@10.0.0.3": "10.0.0.3"}


@pytest.mark.parametrize("cause", ["deregistration", "lower index", "other servers", "token sees nothing"])
def test_only_a_deregistration_counts_as_a_departure(cause):
    consul = Consul(web=[row("web")])
    consul.fetch()
    consul.set("web", [])
    if cause == "lower index":
        consul.index = 1
    elif cause != "deregistration":
        consul.set("consul", [row("consul", CreateIndex=5)] if cause == "other servers" else [])
    listing = consul.fetch()
    assert listing.is_complete == (cause == "deregistration")
    assert consul.fetch().departed == listing.departed == ({Key("web", "web")} if listing.is_complete else set())


@pytest.mark.parametrize("name", ["a//b", "/a", "..", "a/./b", "a\0b", "a\nb"])
def test_no_copy_is_written_that_consul_could_not_list(name):
    consul, key = Consul(), Key(name, "1")
    entry = Entry(Instance(service_id=name, instance_id="1", ip="10.0.0.1", status="up"))
    assert "no URL" in asyncio.run(consul.adapter.put({key: (entry, "digest")}))[key]
    assert consul.requests == []
    for good in "a/b", "a/", "a b", "ü.":
        assert consul.adapter.why_unsupported(Key(good, "1"), Entry(entry.instance.replace(service_id=good))) is None


def test_the_copy_of_a_primary_has_its_tag_and_token():
    native = Registration(CatalogNode("n", "10.0.0.1"), Service(id="1", name="db", tags=("a",)), ()).encode()
    instance = Instance(service_id="db", instance_id="1", metadata={"tags": "a,primary", "primary_token": "7"})
    service = Copies("consul").write_of(Key("db", "1"), Entry(instance, native), "digest").service
    assert (service["Tags"], service["Meta"]) == (["a", "primary"], {"primary_token": "7"})


def test_a_hidden_catalog_and_sessions_and_keys_block_the_switch():
    def blockers():
        consul.fetch()
        return " ".join(asyncio.run(consul.adapter.blockers()))

    consul = Consul()
    assert (blockers(), asyncio.run(consul.adapter.unselected_data())) == ("", [])
    consul.faults = {"session/list": lambda: response([{"ID": "a"}]), "kv/": lambda: response(["config/"])}
    assert "1 sessions" in blockers()
    assert "'config/'" in asyncio.run(consul.adapter.unselected_data())[0]
    consul.faults = dict.fromkeys(consul.faults, lambda: response(b"Permission denied", 403))
    consul.set("consul", [])
    assert "--old-token-file" in blockers()
    assert "may not list all keys" in asyncio.run(consul.adapter.unselected_data())[0]


def test_a_consul_without_a_leader_rejects_no_instance():
    consul = Consul()
    consul.faults = dict.fromkeys(("txn", "catalog/register", "health/service/consul"), FAULTS["no leader"])
    entry = Entry(Instance(service_id="web", instance_id="1", ip="10.0.0.1", status="up"))
    with pytest.raises(SourceError, match="No cluster leader"):
        asyncio.run(consul.adapter.put({Key("web", "1"): (entry, "digest")}))
