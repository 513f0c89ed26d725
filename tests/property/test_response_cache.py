"""Every read gets the same response with and without the response cache, whatever has happened in between.

The same holds for the plans of repeated reads, whose responses are compared with those of their handlers.

The two deliberate delays are left out: the registries are small, and the delta is read at a linearizable level.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from uuid import uuid4

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis.api.config.settings import AccessSettings
from artemis.api.http import dispatch
from artemis.cluster.members import Announce
from artemis.consul.model import SetMemberMeta
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import Member
from tests.agreement.rules import Instance
from tests.agreement.scenario import SERVICES, Scenario
from tests.agreement.tour import tour
from tests.support.cache_comparison import Comparison, Read, StaleResponse, cached_reads
from tests.support.declared_writes import Node
from tests.support.http import snake_instance, snake_key
from tests.support.plan_comparison import PlanComparison
from tests.support.planting import plant
from tests.support.sample_writes import HOLDER, SETTINGS, WRITES, Write, consul, coordinate, in_catalog, order, post

ENFORCE = AccessSettings(mode="enforce")
LIMITS = {
    "everything": {"read_services": [], "read_keys": [""]},
    "orders": {"read_services": ["orders"], "read_keys": ["config/a"]},
    "others": {"read_services": ["web", "billing", "stock"], "read_keys": ["config/", "old"]},
}
READS = cached_reads(["orders", "billing", "shop", "web", "db"], ["external", "n1"], "eu")
PLANNED_READS = [
    *cached_reads(["orders", "web", "db"]),
    *map(Read, ("/v1/kv/config/a?raw", "/v1/kv/config/c", "/v1/kv/old?stale", "/api/keys/get?key=old")),
    *map(Read, ("/v1/health/service/orders?stale", "/api/discovery/service?service_id=orders&region_id=local")),
]


@pytest.fixture(autouse=True, scope="module")
def short_bodies_are_compressed():
    """Native lookups use the cache only for their compressed form."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dispatch, "COMPRESSED_BYTES_MIN", 1)
        yield


class World:
    """A node in the state of the sample writes, with a token for each of ``LIMITS``."""

    def __init__(self, monkeypatch, reads=READS):
        self.node = Node(monkeypatch, ENFORCE)
        self.comparison = Comparison(self.node.app, reads)
        self.secrets = {}
        for name, limits in LIMITS.items():
            created = self.write(post("tokens/create", {"id": name, "right": "read", **limits}))
            self.secrets[name] = created.json()["token"]
        self.write(post("registry/register", {"instances": [snake_instance("db", "anywhere", region_id="")]}))

    def write(self, write):
        """A write may be refused, because earlier ones have removed what it refers to."""
        return self.node._request(write)

    def register_on_member(self):
        """What a scoped token registers on a member's node is shown with the member's own address."""
        services = ["db", "_consul-nodes"]
        created = self.write(post("tokens/create", {"id": str(uuid4()), "right": "register", "services": services}))
        write = consul("catalog/register", in_catalog("n1", "on-a-member", Checks=[]))
        return self.node._request(write, authorization=f"Bearer {created.json()['token']}")

    def commit(self, command):
        asyncio.run(self.node.member.propose(command, timeout_ms=1_000))

    def expire(self, ms):
        for _ in range(ms // 1_000):
            self.node.cluster.advance(1_000)

    def reload(self, mode):
        self.node.app.use(replace(SETTINGS, access=AccessSettings(mode=mode)))

    def change_token(self, name, limits):
        assert self.write(post("tokens/update", {"id": name, "force": True, **LIMITS[limits]})).status_code in (
            200,
            404,
        )

    def delete_token(self, name):
        self.write(post("tokens/delete", {"id": name}))

    def install_snapshot(self):
        self.node.member.install_snapshot(self.node.member)

    def lag(self, ms):
        """A member that lags is listed as failing."""
        self.node.member.apply_lag_ms = ms

    def compare(self, callers=LIMITS, encodings=("gzip", "identity")):
        asyncio.run(self.comparison.run({name: self.secrets[name] for name in callers}, encodings))


class PlanWorld(World):
    """Repeats the reads on connections that stay open."""

    def __init__(self, monkeypatch, reads=PLANNED_READS):
        super().__init__(monkeypatch)
        self.comparison = PlanComparison(self.node.app, reads)
        self._runner = asyncio.Runner()

    def compare(self, callers=LIMITS, encodings=("gzip", "identity")):
        self._runner.run(self.comparison.run({name: self.secrets[name] for name in callers}, encodings))

    def close(self):
        self.comparison.close()
        self._runner.close()


def member(region="local", host="n1.test"):
    return Announce(Member(node_id="n1", url=f"http://{host}:8080", region_id=region, zone_id="zone1"))


def protection(*, enabled):
    return SetProtection(ProtectionSettings(enabled=enabled, share_percent=1, leases_min=1, hold_ms=3_600_000))


SHORT_LEASES = [order("x", lease_ttl_ms=5_000), order("y", lease_ttl_ms=5_000), order("z", lease_ttl_ms=9_000)]
EVENTS = [
    ("write", coordinate("keys/put", key="config/a", value="AQ==")),
    ("write", coordinate("keys/put", key="config/c", value="AQ==")),
    ("write", Write("DELETE", "/v1/kv/config/b")),
    ("write", consul(f"kv/old?acquire={HOLDER}", "locked")),
    ("write", consul(f"kv/old?release={HOLDER}", "locked")),
    ("write", consul(f"kv/old?acquire={HOLDER}", "locked")),
    ("write", consul(f"session/destroy/{HOLDER}")),
    ("expire", 5_000),
    ("write", post("registry/register", {"instances": SHORT_LEASES})),
    ("expire", 1_000),
    ("write", post("registry/heartbeat", {"instance_keys": list(map(snake_key, SHORT_LEASES))})),
    ("commit", protection(enabled=True)),
    ("expire", 6_000),
    ("expire", 5_000),  # a further hold takes no revision
    ("commit", protection(enabled=False)),
    ("write", post("registry/register", {"instances": [order("a", port=81, metadata={"tags": "blue"})]})),
    ("write", consul("catalog/register", {"Node": "empty", "Address": "127.0.0.9", "NodeMeta": {"rack": "7"}})),
    ("commit", SetMemberMeta("n1", (("rack", "7"),))),
    ("commit", member("elsewhere")),
    ("register_on_member",),
    ("commit", member(host="moved.test")),
    ("lag", 60_000),
    ("lag", 0),
    ("install_snapshot",),
    *(("change_token", name, limits) for name, limits in (("everything", "orders"), ("orders", "others"))),
    *(("reload", mode) for mode in ("warn", "off", "enforce")),
    ("delete_token", "others"),
    ("expire", 90_000),
]
"""What the sample writes lack. In this order, they reach every dependency."""
STEPS = st.one_of(
    st.sampled_from(EVENTS),
    st.tuples(st.just("write"), st.sampled_from(WRITES)),
    st.tuples(st.just("change_token"), st.sampled_from(list(LIMITS)), st.sampled_from(list(LIMITS))),
)


def run_events(world):
    world.compare()
    for action, *arguments in EVENTS:
        response = getattr(world, action)(*arguments)
        assert response is None or response.is_success, response.text
        world.compare()


def run_regions(reads=None, comparison_class=Comparison):
    """The tour of the agreement test: imports, failover, canaries, pull-outs and holds."""
    reads = reads or cached_reads([*SERVICES, "orders@eu"], ["10.1.0.2"], "eu", "orders-1")
    with Scenario(observed=["us"], only=[]) as scenario:
        region = scenario.sites["us"].region
        region.app.state.deps.layer.authorizer.use(ENFORCE)
        tokens = {name: {"id": name, "right": "read", **LIMITS[name]} for name in ("everything", "orders")}
        secrets = {name: region.post("/api/tokens/create", body)["token"] for name, body in tokens.items()}
        comparison = comparison_class(region.app, reads)
        scenario._compare_views = lambda *_: comparison.run(secrets, ["gzip"])
        tour(scenario)
        scenario.register(Instance("snake", "eu", "stock", 1))  # changes only an import
        if isinstance(comparison, PlanComparison):
            comparison.close()


@settings(max_examples=settings().max_examples // 8, phases=[Phase.generate])  # shrinking takes minutes
@given(
    st.lists(
        st.tuples(STEPS, st.sampled_from(list(LIMITS)), st.sampled_from(["gzip", "identity"])), min_size=4, max_size=12
    )
)
def test_generated_steps_between_reads_by_different_tokens(steps):
    with pytest.MonkeyPatch.context() as monkeypatch:
        world = World(monkeypatch)
        world.compare(encodings=["gzip"])
        for (action, *arguments), caller, encoding in steps:
            getattr(world, action)(*arguments)
            world.compare([caller], [encoding])


@pytest.mark.slow
def test_expiry_reloads_and_changes_of_tokens_and_members(monkeypatch):
    run_events(World(monkeypatch))


@pytest.mark.slow
def test_every_kind_of_write(monkeypatch):
    world = World(monkeypatch)
    for write in WRITES:
        world.write(write)
        world.compare(["everything"], ["gzip"])
    assert world.comparison.served == set(READS)


@pytest.mark.slow
def test_imports_failover_and_canaries():
    run_regions()


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 8, phases=[Phase.generate])
@given(st.lists(STEPS, min_size=4, max_size=12), st.sampled_from(list(LIMITS)), st.sampled_from(["gzip", "identity"]))
def test_generated_steps_between_repeats(steps, caller, encoding):
    with pytest.MonkeyPatch.context() as monkeypatch, closing(PlanWorld(monkeypatch)) as world:
        world.compare([caller], [encoding])
        for action, *arguments in steps:
            getattr(world, action)(*arguments)
            world.compare([caller], [encoding])


@pytest.mark.slow
def test_repeats_after_expiry_reloads_and_changes_of_tokens_and_members(monkeypatch):
    with closing(PlanWorld(monkeypatch)) as world:
        run_events(world)
    families = ("/v1/kv/", "/v1/health/", "/eureka/apps", "/api/keys/", "/api/discovery/traefik", "/artemis/")
    assert all(any(read.target.startswith(each) for read in world.comparison.planned) for each in families)


@pytest.mark.slow
def test_repeats_after_every_kind_of_write(monkeypatch):
    with closing(PlanWorld(monkeypatch)) as world:
        for write in WRITES:
            world.write(write)
            world.compare(["everything"], ["gzip"])


@pytest.mark.slow
def test_repeats_with_imports_failover_and_canaries():
    run_regions(comparison_class=PlanComparison)


CONSUL, NATIVE = "api.protocols.consul.catalog:CatalogRoutes", "api.protocols.artemis.discovery.routes:DiscoveryRoutes"
EUREKA, VIEWS = "api.protocols.eureka.routes:EurekaRoutes", "api.protocols.views.lists:ListRoute"
KEYS, ENVOY = "api.protocols.consul.kv:KeyRoutes._respond", "api.protocols.views.envoy:serve_envoy"
OMISSIONS = {
    "Consul: the service": (
        f"{CONSUL}._service_version",
        "self._catalog.service_version(service_id)",
        "0",
        "/v1/health/s",
    ),
    "Consul: the members": (
        f"{CONSUL}._service_version",
        "self._rows.version(region, with_health=is_members)",
        "0",
        "/v1/health/s",
    ),
    "Consul: the members' nodes": (f"{CONSUL}._service_version", 'self._nodes.revision("any")', "0", "/v1/health/s"),
    "Consul: the members' addresses": (
        "api.protocols.consul.rows:RowSource.version",
        "self._deps.layer.catalog.members.values()",
        "()",
        "/v1/health/s",
    ),
    "Consul: the query": (f"{CONSUL}._service_content", "request.parsed(body_key)", "service_id", "/v1/health/s"),
    "Consul's lists: the services": (f"{CONSUL}._of_catalog", "self._catalog.list_version(regions)", "0", "/v1/cat"),
    "Consul's lists: the members": (
        f"{CONSUL}._of_catalog",
        "with_health=True",
        "with_health=False",
        "/v1/health/st",
    ),
    "Consul's lists: the nodes": (f"{CONSUL}._of_catalog", 'self._nodes.revision("any")', "0", "/v1/catalog/n"),
    "Consul's lists: the read limit": (
        f"{CONSUL}._of_catalog",
        "region, scope),\n        version",
        "region),\n        version",
        "/v1/cat",
    ),
    "Consul's names: the lines": (f"{CONSUL}._names_content", "lambda: names.version", "lambda: 0", "/v1/cat"),
    "Consul's names: the read limit": (
        f"{CONSUL}._names_content",
        '"services", region, scope',
        '"services"',
        "/v1/cat",
    ),
    "keys: the index": (KEYS, "view.consul_index", "0", "/v1/kv"),
    "keys: the granted prefixes": (KEYS, "view.prefixes", "0", "/v1/kv"),
    "Eureka: the application": (f"{EUREKA}._list", "tuple(map(self._catalog.service_version, apps))", "0", "/eureka"),
    "Eureka: the services": (f"{EUREKA}._list", "self._catalog.list_version()", "0", "/eureka"),
    "Eureka: the format": (f"{EUREKA}._list", '"raw_path"], media_type', '"raw_path"]', "/eureka"),
    "Eureka: the read limit": (f"{EUREKA}._list", "None if apps else scope", "None", "/eureka"),
    "Eureka's list: the services": (f"{EUREKA}._shared_list", "self._catalog.list_version(regions)", "0", "/eureka"),
    "Eureka's list: the read limit": (
        f"{EUREKA}._shared_list",
        "media_type, regions, scope",
        "media_type, regions",
        "/eureka",
    ),
    "views: the services": (f"{VIEWS}._version", "catalog.list_version(selection.regions)", "0", "/api/discovery/t"),
    "views: the named services": (
        f"{VIEWS}._version",
        "map(catalog.service_version, selection.services)",
        "()",
        "/api/discovery/t",
    ),
    "views: the members' region": (f"{VIEWS}._version", "catalog.regions_version", "0", "/api/discovery/t"),
    "views: the read limit": (f"{VIEWS}.serve", "healthy, regions, scope)", "healthy, regions)", "/api/discovery/t"),
    "Envoy: the service": (ENVOY, "catalog.service_version(each)", "0", "/v3"),
    "a lookup: the service": (f"{NATIVE}.lookup", "self._services.version(service)", "0", "/artemis"),
    "a lookup: its services": (f"{NATIVE}.lookup", "self._services.version(found[name])", "0", "/artemis"),
    "a service: its version": (f"{NATIVE}.service", "self._services.version(service)", "0", "/api/discovery/service?"),
    "all services: the read limit": (
        f"{NATIVE}.services",
        "self._discovery.read_scope(options.principal)",
        "0",
        "/artemis",
    ),
    "all services: holds": (
        "api.service.discovery.service:DiscoveryService.list_services",
        "registry.has_holds",
        "False",
        "/artemis",
    ),
}
"""By name: a function, the dependency in it and what replaces it, and the start of the reads that must show the bug."""
OMISSIONS_WITH_REGIONS = {
    "lists: the imports": (
        "api.service.discovery.catalog:CatalogReads.list_version",
        "if regions",
        "if False",
        "/eureka/apps?",
    ),
    "Envoy: the standby regions": (
        ENVOY,
        "for each in imports.by_priority(name)])\n\n",
        "for each in [name]])\n\n",
        "/v3",
    ),
}
OMISSIONS_OF_PLANS = {
    "the access policy": (
        "api.http.repeated_reads:ReadRepeater._current_body",
        "self.policy_version() != read.policy_version",
        "False",
        "/v1/kv",
    ),
    "keys: the index": ("api.protocols.consul.kv:KeyRoutes._version", "view.consul_index", "0", "/v1/kv"),
    "a lookup: its services": (f"{NATIVE}._version", "map(catalog.service_version, names)", "()", "/artemis"),
}


@pytest.mark.tools
def test_every_omission_still_applies():
    for *edit, _ in (*OMISSIONS.values(), *OMISSIONS_WITH_REGIONS.values(), *OMISSIONS_OF_PLANS.values()):
        with pytest.MonkeyPatch.context() as patch:
            plant(patch, *edit)


@pytest.mark.ci_sample(4)
@pytest.mark.tools
@pytest.mark.parametrize("omission", OMISSIONS)
def test_an_omitted_dependency_is_found(monkeypatch, omission):
    *edit, prefix = OMISSIONS[omission]
    plant(monkeypatch, *edit)
    with pytest.raises(StaleResponse):
        run_events(World(monkeypatch, [read for read in READS if read.target.startswith(prefix)]))


@pytest.mark.tools
@pytest.mark.parametrize("omission", OMISSIONS_WITH_REGIONS)
def test_an_omitted_dependency_on_another_region_is_found(monkeypatch, omission):
    *edit, prefix = OMISSIONS_WITH_REGIONS[omission]
    plant(monkeypatch, *edit)
    with pytest.raises(StaleResponse):
        run_regions([read for read in cached_reads(SERVICES, region="eu") if read.target.startswith(prefix)])


@pytest.mark.ci_sample(1)
@pytest.mark.tools
@pytest.mark.parametrize("omission", OMISSIONS_OF_PLANS)
def test_an_omitted_dependency_of_a_plan_is_found(monkeypatch, omission):
    *edit, prefix = OMISSIONS_OF_PLANS[omission]
    plant(monkeypatch, *edit)
    reads = [read for read in PLANNED_READS if read.target.startswith(prefix)]
    with pytest.raises(StaleResponse), closing(PlanWorld(monkeypatch, reads)) as world:
        run_events(world)
