"""The setting ``dns_resolve_hosts``. The system's resolver is replaced, so that no test sends it a query.

``test_dns_system_resolver.py`` has the tests with the real one.
"""

import asyncio
import contextlib
import socket
import threading
from collections import Counter
from ipaddress import ip_address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import DnsSettings
from artemis.api.protocols.dns import directory, host_lookup, host_names, system_resolver
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.protocols.dns.resolver_config import read_resolver_config
from jepsen_lite.waiting import until_async
from tests.support.consul_agent import SETTINGS, A, Host, put
from tests.support.examples import examples
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import instance, name_server, register

pytestmark = pytest.mark.anyio

DEFAULT = DnsSettings().resolve_hosts
DB = "db.service.artemis."
TEMPORARY_FAILURE = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


class Resolver:
    """Stands in for ``socket.getaddrinfo``. A name that begins with ``slow`` blocks until ``released`` is set.

    ``query`` stands in for the name servers. They fail for a name whose entry is an error.
    """

    def __init__(self):
        self.names = {}
        self.canonical_names = {}
        self.failing_types = set()
        self.asked = Counter()
        self.released = threading.Event()

    def __call__(self, name, *_, **__):
        name = name.decode()
        self.asked[name] += 1
        if name.startswith("slow"):
            self.released.wait(60)
        result = self.names.get(name, socket.gaierror(socket.EAI_NONAME, "Name or service not known"))
        if isinstance(result, OSError):
            raise type(result)(*result.args)
        return [(0, 0, 0, self.canonical_names.get(name, name), (address, 0)) for address in result]

    def query(self, _resolver, name, rdtype, _is_in_zone):
        has_failed = isinstance(self.names.get(name.removesuffix(".")), OSError) or rdtype in self.failing_types
        return host_lookup.Answer("failed" if has_failed else "absent")

    async def until_asked_again(self, server, name):
        """Query until a lookup that began after this call has ended."""
        wanted = self.asked[name] + 2

        async def is_asked():
            await server.ask(DB)
            return self.asked[name] >= wanted

        await until_async(is_asked)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def resolver(monkeypatch, tmp_path):
    found = Resolver()
    monkeypatch.setattr(host_lookup, "getaddrinfo", found)
    monkeypatch.setattr(host_lookup, "_query", found.query)
    monkeypatch.setattr(host_lookup, "HOSTS_FILE", tmp_path / "hosts")
    monkeypatch.setattr(host_lookup, "RESOLV_CONF", tmp_path / "resolv.conf")
    host_lookup.RESOLV_CONF.write_text("nameserver 127.0.0.1\nsearch .\n")
    # So that a query waits for its lookups on a slow machine too.
    monkeypatch.setattr(host_names, "SHORT_WAIT_S", 4.0)
    yield found
    found.released.set()


@pytest.fixture
def refreshes_often(monkeypatch):
    monkeypatch.setattr(system_resolver, "REFRESH_S", 0.01)
    monkeypatch.setattr(directory, "FRESH_MS", 10)


@pytest.fixture
def waits_briefly(resolver, monkeypatch):
    monkeypatch.setattr(host_names, "SHORT_WAIT_S", 0.01)
    monkeypatch.setattr(host_names, "WAIT_S", 0.02)


@contextlib.asynccontextmanager
async def serving(*instances, resolve_hosts=DEFAULT, **hosts_by_service):
    node = LoopbackCluster()["n1"]
    await register(node, *instances)
    for service, hosts in hosts_by_service.items():
        await register(node, *(instance(service, f"i{number}", host) for number, host in enumerate(hosts)))
    async with name_server(node, resolve_hosts=resolve_hosts) as server:
        yield server


def srv(weight, address):
    return f"1 {weight} 80 {ip_address(address).packed.hex()}.addr.lab.artemis."


@pytest.mark.parametrize(
    ("name", "addresses", "is_local", "served"),
    [
        ("web1", ["127.0.1.1"], False, ["web1."]),
        ("WEB1.example", ["127.0.0.1", "::1"], False, ["web1.example."]),
        ("web1", ["127.0.0.2", "10.0.0.5"], False, ["10.0.0.5"]),
        ("web1", ["127.0.1.1"], True, ["127.0.1.1"]),
        ("web2", ["127.0.0.9"], False, ["127.0.0.9"]),
    ],
)
async def test_other_machines_get_no_loopback_address_for_the_members_own_name(
    resolver, monkeypatch, name, addresses, is_local, served
):
    monkeypatch.setattr(system_resolver, "gethostname", lambda: "Web1.example")
    if not is_local:
        monkeypatch.setattr("artemis.api.protocols.dns.server._is_loopback", lambda _: False)
    resolver.names = {name.lower(): addresses}
    async with serving(db=[name]) as server:
        assert [each.lower() for each in await server.records(DB)] == served


async def test_a_host_name_is_served_as_its_addresses(resolver):
    resolver.names = {"pg.example": ["10.0.0.5", "fd00::5"]}
    async with serving(db=["PG.example"], mixed=["10.0.0.1", "pg.example"]) as server:
        assert await server.records(DB) == ["10.0.0.5"]
        assert await server.records(DB, "AAAA") == ["fd00::5"]
        assert await server.records(DB, "SRV") == [srv(1, "10.0.0.5")]
        assert await server.records("mixed.service.artemis.") == ["10.0.0.1", "10.0.0.5"]
    assert resolver.asked.keys() == {"pg.example"}


async def test_with_the_setting_off_nothing_is_resolved(resolver):
    async with serving(db=["pg.example"], mixed=["10.0.0.1", "pg.example"], resolve_hosts=False) as server:
        assert await server.records(DB) == ["pg.example."]
        assert await server.records(DB, "SRV") == ["1 1 80 pg.example."]
        assert await server.records("mixed.service.artemis.") == ["10.0.0.1"]
    assert not resolver.asked


async def test_only_the_names_of_serving_instances_are_resolved(resolver):
    async with serving(instance("off", "i", "off.example", status="down"), db=["pg.example"]) as server:
        assert await server.records("pg.example.") == "REFUSED"
        for name in ("other.example.service", "other.example.node.lab", "other.example", "off.service"):
            assert await server.records(f"{name}.artemis.") == "NXDOMAIN"
    assert not resolver.asked


async def test_the_addresses_of_an_instance_share_its_weight(resolver):
    resolver.names = {"three.example": ["10.0.0.1", "10.0.0.2", "10.0.0.3"]}
    async with serving(db=["three.example", "10.0.0.9"]) as server:
        expected = [*(srv(21_845, each) for each in resolver.names["three.example"]), srv(65_535, "10.0.0.9")]
        assert await server.records(DB, "SRV") == expected


@pytest.mark.parametrize(("count", "expected"), [(2, (18_000, 9_000)), (15, (65_535, 4_369))])
async def test_names_that_share_an_address_add_up_their_weights(resolver, count, expected):
    resolver.names = {f"{number}.example": ["10.0.0.1"] for number in range(count)} | {"own.example": ["10.0.0.2"]}
    instances = [instance("db", name, name, metadata={"weight": "9000"}) for name in resolver.names]
    async with serving(*instances) as server:
        assert set(await server.records(DB, "SRV")) == set(map(srv, expected, ("10.0.0.1", "10.0.0.2")))


async def test_results_are_cached(resolver, monkeypatch):
    monkeypatch.setattr(system_resolver, "REFRESH_S", 600)
    monkeypatch.setattr(directory, "FRESH_MS", 1)
    resolver.names = {"pg.example": ["10.0.0.5"]}
    async with serving(db=["pg.example", "missing.example"]) as server:
        for rdtype in ("A", "AAAA", "SRV") * 5:
            await server.ask(DB, rdtype)
    assert resolver.asked == {"pg.example": 1, "missing.example": 1}


async def test_an_address_follows_its_name_and_outlives_a_failure(resolver, refreshes_often, caplog):
    resolver.names["pg.example"] = ["10.0.0.5"]
    async with serving(db=["pg.example"]) as server:
        assert await server.records(DB) == ["10.0.0.5"]
        resolver.names["pg.example"] = ["10.0.0.6"]
        await until_async(lambda: server.records(DB), equals=["10.0.0.6"])

        for failure in (TEMPORARY_FAILURE, socket.gaierror(socket.EAI_NODATA, "No address"), OSError("No files")):
            resolver.names["pg.example"] = failure
            await resolver.until_asked_again(server, "pg.example")
            assert await server.records(DB) == ["10.0.0.6"]
        await until_async(lambda: "cannot resolve the host name pg.example" in caplog.text)
        assert "its last addresses are still served" in caplog.text

        del resolver.names["pg.example"]
        await until_async(lambda: server.records(DB), equals=["pg.example."])


async def test_a_family_outlives_its_failure_but_not_its_withdrawal(resolver, refreshes_often):
    resolver.names["pg.example"] = ["10.0.0.5", "fd00::5"]
    async with serving(db=["pg.example"]) as server:
        assert await server.records(DB) == ["10.0.0.5"]
        resolver.failing_types = {"A"}
        resolver.names["pg.example"] = ["fd00::6"]
        await until_async(lambda: server.records(DB, "AAAA"), equals=["fd00::6"])
        assert await server.records(DB) == ["10.0.0.5"]
        resolver.failing_types = set()
        await until_async(lambda: server.records(DB), equals=[])


async def test_a_name_ends_with_its_line_in_the_hosts_file(resolver, refreshes_often):
    host_lookup.HOSTS_FILE.write_text("bad pg.example\n10.0.0.9 pg.example.org # pg.example\n10.0.0.5\tpg PG.example")
    resolver.names["pg.example"] = ["10.0.0.5"]
    async with serving(db=["pg.example."]) as server:
        assert await server.records(DB) == ["10.0.0.5"]
        resolver.names = dict.fromkeys(("pg.example", "pg.example."), TEMPORARY_FAILURE)
        await resolver.until_asked_again(server, "pg.example")
        assert await server.records(DB) == ["10.0.0.5"]
        host_lookup.HOSTS_FILE.write_text("# 10.0.0.5 pg.example\n")
        await until_async(lambda: server.records(DB), equals=["pg.example."])


@pytest.mark.parametrize(("outcome", "owner", "expected"), [("present", "pg.a.example.", 5), ("absent", "", 9)])
def test_a_failure_that_has_ended_again_does_not_lead_to_a_wildcard(resolver, monkeypatch, outcome, owner, expected):
    host_lookup.RESOLV_CONF.write_text("search a.example b.example\n")
    monkeypatch.setattr(host_lookup, "_query", lambda *_: host_lookup.Answer(outcome, owner))
    result = host_lookup.LookupResult()
    for address, domain in (("10.0.0.5", "a"), ("10.0.0.9", "b")):
        resolver.names["pg"], resolver.canonical_names["pg"] = [address], f"pg.{domain}.example"
        result = host_lookup.HostLookup("pg", result, lambda _name: False).run()
    assert result.addresses == (bytes((10, 0, 0, expected)),)


def test_the_check_with_dns_follows_the_resolvers_options(tmp_path, monkeypatch):
    (path := tmp_path / "resolv.conf").write_text("search a.example\n options use-vc\n")
    assert not read_resolver_config(path).uses_tcp
    monkeypatch.setenv("RES_OPTIONS", "use-vc ndots:3")
    monkeypatch.setenv("LOCALDOMAIN", "b.example")
    resolver, uses_tcp = read_resolver_config(path)
    assert (uses_tcp, resolver.ndots, list(map(str, resolver.search))) == (True, 3, ["b.example."])


async def test_a_name_with_and_without_its_final_dot_has_one_srv_record(resolver):
    async with serving(db=["no.example", "no.example."], same=["no.example", "no.example"]) as server:
        assert await server.records(DB, "SRV") == await server.records("same.service.artemis.", "SRV")


async def test_the_resolver_gets_the_final_dot(resolver):
    resolver.names = {"pg.example.": ["10.0.0.5"], "pg.example": ["10.0.0.6"]}
    by_url = instance("url", "i", None, url="http://PG.example.:80/")
    async with serving(by_url, db=["pg.example."], short=["pg.example"], inner=[DB]) as server:
        for service, address in {"db": "10.0.0.5", "url": "10.0.0.5", "inner": "10.0.0.5", "short": "10.0.0.6"}.items():
            assert await server.records(f"{service}.service.artemis.") == [address]


async def test_the_resolver_gets_the_final_dot_of_a_node_or_member(resolver):
    resolver.names = {"pg.example.": ["10.0.0.5"], "pg.example": ["10.0.0.6"]}
    node = LoopbackCluster("n1", url="http://pg.example.:8080")["n1"]
    body = {"Node": "db1", "Address": "pg.example."}
    await asyncio.to_thread(put, Host(Api(node, SETTINGS), A), "catalog/register", body)
    async with name_server(node, consul=ConsulNames(node, lambda: False), resolve_hosts=True) as server:
        for name in ("db1", "n1"):
            assert await server.records(f"{name}.node.lab.artemis.") == ["10.0.0.5"]


async def test_a_result_within_the_zone_is_followed_unless_it_is_a_loop(resolver):
    host_lookup.RESOLV_CONF.write_text("nameserver 127.0.0.1\nsearch service.artemis corp.example\n")
    for number, name in enumerate(("db", "cache")):
        resolver.names |= {name: ["10.9.9.9"], f"{name}.corp.example.": [f"10.0.1.{number}"]}
        resolver.canonical_names[name] = f"{name}.service.artemis"
    async with serving(db=["db"], web=["cache"], cache=["10.0.0.1"]) as server:
        assert await server.records("web.service.artemis.") == ["10.0.0.1"]
        assert await server.records(DB) == ["10.0.1.0"]


@pytest.mark.parametrize("host", ["slow.example", "failing.example"])
async def test_a_name_that_is_not_resolved_yet_is_a_server_failure(resolver, refreshes_often, waits_briefly, host):
    resolver.names[host] = TEMPORARY_FAILURE
    async with serving(db=[host], mixed=[host, "10.0.0.1"]) as server:
        for rdtype in ("A", "AAAA", "SRV"):
            assert await server.records(DB, rdtype) == "SERVFAIL"
        assert await server.records("mixed.service.artemis.") == ["10.0.0.1"]
        resolver.names[host] = ["10.0.0.5"]
        resolver.released.set()
        await until_async(lambda: server.records(DB), equals=["10.0.0.5"])


def hanging(count, prefix=""):
    return [f"slow{prefix}{number}.example" for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "stuck",
    [
        {"db": [*hanging(100), "pg.example"]},
        {"stuck": hanging(system_resolver.THREADS_MAX + 1)},
        {f"stuck{number}": hanging(32, f"{number}-") for number in range(9)},
    ],
    ids=["in the same service", "in a large service", "in many services"],
)
async def test_lookups_that_hang_delay_no_other_name(resolver, waits_briefly, stuck):
    resolver.names["pg.example"] = ["10.0.0.5"]
    async with serving(**{"db": ["pg.example"], **stuck}, plain=["10.0.0.1"]) as server:
        for service in stuck:
            await server.ask(f"{service}.service.artemis.")
        started = sum(min(len(each), system_resolver.GROUP_THREADS_MAX) for each in stuck.values())
        await until_async(lambda: len(resolver.asked), equals=started)
        assert await server.records("plain.service.artemis.") == ["10.0.0.1"]
        await until_async(lambda: server.records(DB), equals=["10.0.0.5"])


@pytest.mark.slow
async def test_names_that_keep_hanging_do_not_delay_one_that_failed_quickly(
    resolver, refreshes_often, waits_briefly, monkeypatch
):
    monkeypatch.setattr(system_resolver, "GROUP_THREADS_MAX", 2)
    unresolved = [f"1 1 80 {name}." for name in hanging(4)]
    async with serving(stuck=hanging(4), db=["pg.example"]) as server:
        await until_async(lambda: server.records(DB), equals=["pg.example."])
        with monkeypatch.context() as patch:
            patch.setattr(system_resolver, "SLOW_S", 0)
            resolver.released.set()
            await until_async(lambda: server.records("stuck.service.artemis.", "SRV"), equals=unresolved)
        resolver.released.clear()
        resolver.names["pg.example"] = ["10.0.0.5"]

        async def query_both():
            await server.ask("stuck.service.artemis.")
            return await server.records(DB)

        await until_async(query_both, equals=["10.0.0.5"])


async def test_the_cache_and_the_addresses_of_a_name_are_bounded(resolver, monkeypatch, caplog):
    monkeypatch.setattr(system_resolver, "NAMES_MAX", 1)
    monkeypatch.setattr(directory, "FRESH_MS", 10)
    resolver.names = {"pg.example": [f"10.0.1.{number}" for number in range(100)], "new.example": ["10.0.0.7"]}
    async with serving(db=["pg.example"], new=["new.example"]) as server:
        assert len(await server.records(DB)) == host_lookup.ADDRESSES_MAX
        assert await server.records("new.service.artemis.") == "SERVFAIL"
        await until_async(lambda: "host names are in use, which is the limit" in caplog.text)
        monkeypatch.setattr(system_resolver, "UNUSED_S", 0)
        await until_async(lambda: server.records("new.service.artemis."), equals=["10.0.0.7"])


SERVICES = "abcd"
HOSTS = [*(f"{name}.service.artemis" for name in SERVICES + "x"), "0a000009.addr.lab.artemis", "10.0.0.1", "10.0.0.2"]


@settings(max_examples=examples(15), deadline=None)
@given(st.fixed_dictionaries({name: st.sets(st.sampled_from(HOSTS), min_size=1, max_size=2) for name in SERVICES}))
def test_names_within_the_zone_lead_to_the_reachable_addresses_and_never_loop(hosts):
    def reachable(service):
        found = set(hosts[service])
        for _ in SERVICES:
            found = found.union(*(hosts.get(host.partition(".")[0], ()) for host in found))
        return sorted("10.0.0.9" if ".addr." in host else host for host in found if ".service." not in host)

    async def run():
        async with serving(**{name: sorted(each) for name, each in hosts.items()}) as server:
            for service in SERVICES:
                assert await server.records(f"{service}.service.artemis.") == reachable(service)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(host_lookup, "getaddrinfo", resolver := Resolver())
        asyncio.run(run())
    assert not resolver.asked
