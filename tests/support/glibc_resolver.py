"""Runs a test with glibc's resolver, in mount and network namespaces of its own. No query can leave them."""

import asyncio
import contextlib
import functools
import shutil
import tempfile
from pathlib import Path

import dns.asyncquery
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest

from artemis.api.protocols.dns import directory, system_resolver
from artemis.catalog.commands import Register, Registration
from jepsen_lite.waiting import until_async
from tests.support.environment import require
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import HOST, in_order, instance, name_server
from tests.support.namespaces import own_directory, run_in_namespaces

MYHOSTNAME = "libnss_myhostname.so.2"
"""``.ci/install`` puts this library on PATH."""
TIMEOUT_S = 60
FILES = ("hosts", "host.conf", "nsswitch.conf", "resolv.conf")
SETUP = f"""
for name in {" ".join(FILES)}; do mount --bind "$0/$name" "/etc/$name" || exit; done
if [ -d /run/nscd ]; then mount -t tmpfs none /run/nscd || exit; fi  # that daemon would query for us, from outside
"""


def with_glibc(test):
    """Run an async test in a new process, inside the namespaces. Its parameters must be JSON values."""

    @functools.wraps(test)
    def run(**parameters):
        require(MYHOSTNAME)
        with tempfile.TemporaryDirectory() as etc:
            for name in FILES:
                Path(etc, name).touch()
            libraries = {"LD_LIBRARY_PATH": str(Path(shutil.which(MYHOSTNAME)).resolve().parent)}
            run_in_namespaces(test, parameters, etc, SETUP, libraries)

    return run


class Recursor(asyncio.DatagramProtocol):
    """The name server in ``resolv.conf``. It forwards the zone ``consul`` to the server under test."""

    def __init__(self, records, zone_port):
        self.records = records
        """Addresses, or the target of a CNAME, by name. The first label may be ``*``."""
        self.faults = {}
        """A response code or ``timeout``, by domain or by ``"domain type"``. The domain ``""`` is the root."""
        self._zone_port = zone_port
        self._tasks = set()

    def connection_made(self, transport):
        self._transport = transport

    def datagram_received(self, data, peer):
        task = asyncio.ensure_future(self._respond(dns.message.from_wire(data), peer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, query, peer):
        response = dns.message.make_response(query, recursion_available=True)
        question = query.question[0]
        name, rdtype = question.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(question.rdtype)
        rcode = await self._resolve(name, rdtype, response.answer)
        if rcode != "timeout":
            response.set_rcode(dns.rcode.from_text(rcode))
            self._transport.sendto(response.to_wire(), peer)

    async def _resolve(self, name, rdtype, answer):
        labels = name.split(".")
        domains = [".".join(labels[start:]) for start in range(len(labels) + 1)]
        for domain in domains:
            if fault := self.faults.get(domain) or self.faults.get(f"{domain} {rdtype}"):
                return fault
        if "consul" in domains:
            response = await dns.asyncquery.udp(dns.message.make_query(name, rdtype), HOST, 5, self._zone_port)
            answer += response.answer
            return dns.rcode.to_text(response.rcode())
        owners = [name, *(f"*.{domain}" for domain in domains[1:])]
        data = next((self.records[owner] for owner in owners if owner in self.records), None)
        if data is None:
            return "NXDOMAIN"
        if isinstance(data, str):
            answer.append(dns.rrset.from_text(f"{name}.", 0, "IN", "CNAME", f"{data}."))
            return await self._resolve(data, rdtype, answer)
        if addresses := [each for each in data if (":" in each) == (rdtype == "AAAA")]:
            answer.append(dns.rrset.from_text(f"{name}.", 0, "IN", rdtype, *addresses))
        return "NOERROR"


class Machine:
    """A node that serves the zone ``consul``, and the name server that its system resolver asks."""

    def __init__(self, node, server, recursor, resolutions):
        self.node = node
        self.server = server
        self.records = recursor.records
        self.faults = recursor.faults
        self._resolutions = resolutions

    async def register(self, **hosts_by_service):
        """Register instances, or change their hosts."""
        for service, hosts in hosts_by_service.items():
            items = (Registration(instance(service, f"i{n}", host), 600_000) for n, host in enumerate(hosts))
            await self.node.propose(Register(tuple(items)), timeout_ms=1_000)

    async def addresses(self, service):
        """The data of the responses for ``A``, over UDP, and for ``AAAA``, over TCP."""
        name = f"{service}.service.consul."
        responses = await self.server.ask(name), await self.server.ask(name, "AAAA", tcp=True)
        return sorted({data for response in responses for data in in_order(response)})

    async def expect(self, service, *expected):
        """Wait until the service has these addresses, and check that they outlast two whole refreshes."""
        await until_async(lambda: self.addresses(service), f"{service} has {expected}", TIMEOUT_S, equals=[*expected])
        self._resolutions.clear()
        finished = {}

        async def is_refreshed():
            found = await self.addresses(service)
            assert found == [*expected], f"{service} has {found}, and not {expected}"
            for name, resolution in self._resolutions.items():
                finished.setdefault(name, set()).add(resolution.finished_at)
            # One lookup has ended before this call, and the next one may have begun before it.
            return any(len(times) > 3 for times in finished.values())

        await until_async(is_refreshed, "the host names are refreshed", TIMEOUT_S)
        await is_refreshed()


def write_hosts(content):
    (own_directory() / "hosts").write_text(content)


@contextlib.asynccontextmanager
async def machine(
    records, *, sources="files dns myhostname", search=".", ndots=1, hosts="", first_server="", extra=b""
):
    """Configure the system resolver and start the servers.

    ``first_server`` is asked before the ``Recursor``. ``extra`` is added to ``resolv.conf``.
    """
    etc = own_directory()
    servers = "".join(f"nameserver {each}\n" for each in (first_server, HOST) if each)
    settings = f"{servers}search {search}\noptions ndots:{ndots} timeout:1 attempts:1\n"
    (etc / "resolv.conf").write_bytes(settings.encode() + extra)
    (etc / "nsswitch.conf").write_text(f"hosts: {sources}\n")
    (etc / "host.conf").write_text("multi on\n")
    write_hosts(hosts)

    resolutions, request = {}, system_resolver.SystemResolver.request

    def record_request(resolver, names):
        found = request(resolver, names)
        resolutions.update(found)
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(system_resolver.SystemResolver, "request", record_request)
        patch.setattr(system_resolver, "REFRESH_S", 0.05)
        patch.setattr(directory, "FRESH_MS", 5)
        node = LoopbackCluster()["n1"]
        async with name_server(node, domain="consul", resolve_hosts=True) as server:
            recursor = Recursor(records, server.port)
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: recursor, (HOST, 53))
            with contextlib.closing(transport):
                yield Machine(node, server, recursor, resolutions)
