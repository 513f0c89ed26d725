"""What resolvers and load balancers are told about names (``docs/integrations.md``, DNS)."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import subprocess
import time
from subprocess import Popen
from typing import Any

import dns.asyncquery
import dns.edns
import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import DnsSettings, HttpSettings
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.dns.access import ClientPolicy
from artemis.api.protocols.dns.messages import QueryBatch
from artemis.api.protocols.dns.node_client import NodeClient
from artemis.api.protocols.dns.process import DnsProcess
from artemis.api.protocols.dns.wire import HEADER_BYTES, empty_response
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.cluster.members import Announce
from artemis.model import Member
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.examples import examples
from tests.support.linked_node import at, in_failover
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import HOST, Server, bound, in_order, instance, name_server, register


def section(records: list[Any]) -> list[str]:
    """Records without their class and time to live."""
    return sorted(f"{found.name} {dns.rdatatype.to_text(found.rdtype)} {data}" for found in records for data in found)


def test_names_stand_for_services_tags_addresses_and_members() -> None:
    cases: dict[tuple[str, str], list[str]] = {
        ("orders.service.artemis.", "A"): ["10.0.0.1", "10.0.0.2"],
        ("ORDERS.Service.artemis.", "AAAA"): ["::1"],
        ("orders.service.lab.artemis.", "ANY"): ["10.0.0.1", "10.0.0.2", "::1"],
        ("blue.orders.service.artemis.", "A"): ["10.0.0.2"],
        ("_orders._blue.service.artemis.", "SRV"): ["1 5 81 0a000002.addr.lab.artemis."],
        ("_orders._tcp.artemis.", "SRV"): [
            "1 1 80 0a000001.addr.lab.artemis.",
            "1 1 80 00000000000000000000000000000001.addr.lab.artemis.",
            "1 5 81 0a000002.addr.lab.artemis.",
        ],
        ("orders.service.artemis.", "TXT"): ['"tags=blue" "weight=5"'],
        ("a.b.v1.service.artemis.", "A"): ["10.0.0.3"],
        ("named.service.artemis.", "A"): ["db.example."],
        ("named.service.artemis.", "SRV"): ["1 1 80 db.example."],
        ("0a000002.addr.lab.artemis.", "A"): ["10.0.0.2"],
        ("n1.node.lab.artemis.", "A"): ["10.9.9.9"],
        ("ns.artemis.", "A"): ["10.9.9.9"],
        ("artemis.", "NS"): ["ns.artemis."],
        ("artemis.", "SOA"): ["ns.artemis. hostmaster.artemis. 6 3600 600 86400 0"],
    }

    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(
            node,
            instance("Orders", "o1", "10.0.0.1"),
            instance("Orders", "o2", "10.0.0.2", port=81, metadata={"tags": "blue", "weight": "5"}),
            instance("Orders", "o3", "::1"),
            instance("Orders", "o4", "10.0.0.4", status="down"),
            instance("a.b.v1", "a1", "10.0.0.3"),
            instance("named", "d1", None, url="http://db.example"),
        )
        member = Member(node_id="n1", url="http://10.9.9.9:8080", region_id="lab", zone_id="")
        await node.propose(Announce(member), timeout_ms=1_000)
        async with name_server(node) as server:
            for (name, rdtype), expected in cases.items():
                for tcp in (False, True):
                    answer = await server.ask(name, rdtype, tcp=tcp, use_edns=tcp)
                    assert answer.rcode() == dns.rcode.NOERROR
                    assert answer.flags & dns.flags.AA
                    assert str(answer.question[0].name) == name
                    assert sorted(str(data) for found in answer.answer for data in found) == sorted(expected), name
            answer = await server.ask("_orders._tcp.artemis.", "SRV")
            assert "0a000001.addr.lab.artemis. A 10.0.0.1" in section(answer.additional)

    asyncio.run(run())


def test_only_what_does_not_exist_is_said_not_to_exist() -> None:
    cases = {
        ("none.service.artemis.", "A"): ("NXDOMAIN", True),
        ("none.service.artemis.", "SRV"): ("NXDOMAIN", True),
        ("down.service.artemis.", "A"): ("NXDOMAIN", True),
        ("orders.service.artemis.", "AAAA"): ("NOERROR", True),
        ("service.artemis.", "A"): ("NOERROR", True),
        ("zz.addr.lab.artemis.", "A"): ("NXDOMAIN", True),
        ("artemis.", "AXFR"): ("REFUSED", False),
        ("example.com.", "A"): ("REFUSED", False),
    }

    async def run() -> None:
        cluster = LoopbackCluster()
        node = cluster["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"), instance("down", "d1", "10.0.0.1", status="down"))
        async with name_server(node) as server:
            for (name, rdtype), (code, has_soa) in cases.items():
                question = dns.message.make_query(name, rdtype)
                answer = await dns.asyncquery.udp(question, HOST, timeout=5, port=server.port)
                assert (dns.rcode.to_text(answer.rcode()), bool(answer.authority)) == (code, has_soa), name
                assert answer.answer == []
            strange = dns.message.make_query("orders.service.artemis.", "A")
            strange.set_opcode(dns.opcode.NOTIFY)
            answer = await dns.asyncquery.udp(strange, HOST, timeout=5, port=server.port)
            assert answer.rcode() == dns.rcode.NOTIMP
        cluster.leader_id = None
        async with name_server(node) as server:
            assert (await server.ask("orders.service.artemis.")).rcode() == dns.rcode.NOERROR
        node.ready = False
        async with name_server(node) as server:
            for name in ("orders.service.artemis.", "none.service.artemis."):
                assert (await server.ask(name)).rcode() == dns.rcode.SERVFAIL

    asyncio.run(run())


@pytest.mark.slow
def test_every_name_above_an_existing_one_exists() -> None:
    """RFC 8020: a resolver that gets NXDOMAIN for a name denies all names below it."""
    forms = ("{}.service", "{}.service.lab", "blue.{}.service.lab", "_{}._tcp.service.lab", "_{}._blue.service")
    services = ("orders", "eu.west.stock", "eu.down")
    dotted = ("v1.2.3.{}.service", "_{}._v1.2.3.service.lab", "_{}._v1.2.3", "build=4.RC.{}.service.lab")
    names = [form.format(service) for form in (*forms, *dotted, "_{}._tcp") for service in services]
    metadata = {"tags": "blue,v1.2.3", "build": "4.RC"}
    missing = ("_none._tcp.service.lab", "est.stock.service", "stock", "green.orders.service", "n2.node.lab")

    async def run() -> None:
        node = LoopbackCluster("n1.rack")["n1.rack"]
        await register(node, *(instance(name, "i1", "10.0.0.1", metadata=metadata) for name in services))
        await register(node, instance("down", "d1", "10.0.0.1", status="down"))
        async with name_server(node) as server:
            for name in (*names, "n1.rack.node.lab", "0a000001.addr.lab"):
                assert (await server.ask(f"{name}.artemis.")).answer, name
                labels = [*name.split("."), "artemis."]
                for above in (".".join(labels[start:]) for start in range(1, len(labels))):
                    assert (await server.ask(above)).rcode() == dns.rcode.NOERROR, f"{above} above {name}"
            for name in (*missing, "2.orders.service", "3.down.service", "2.service", "c.service"):
                assert (await server.ask(f"{name}.artemis.")).rcode() == dns.rcode.NXDOMAIN, name

    asyncio.run(run())


def test_identical_txt_records_are_sent_once() -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        versions = enumerate(("1", "2", "1", "1"))
        await register(node, *(instance("orders", f"o{n}", f"10.0.0.{n}", metadata={"v": v}) for n, v in versions))
        async with name_server(node) as server:
            query = dns.message.make_query("orders.service.artemis.", "TXT")
            for send in (dns.asyncquery.udp, dns.asyncquery.tcp):
                # dnspython would otherwise merge the duplicates.
                response = await send(query, HOST, timeout=5, port=server.port, one_rr_per_rrset=True)
                assert sorted(in_order(response)) == ['"v=1"', '"v=2"']

    asyncio.run(run())


@pytest.mark.parametrize("reason", ["not allowed", "rate limit", "opcode", "opcode over TCP", "other zone"])
def test_a_rejection_has_an_opt_record_if_the_query_has_one(reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Loopback is always allowed, and never limited.
    monkeypatch.setattr(ClientPolicy, "_is_allowed", lambda *_: reason != "not allowed")
    monkeypatch.setattr(ClientPolicy, "admits", lambda *_: reason != "rate limit")
    rcode = {"not allowed": "REFUSED", "other zone": "REFUSED", "rate limit": "NOERROR"}.get(reason, "NOTIMP")
    name = "example." if reason == "other zone" else "artemis."
    send = dns.asyncquery.tcp if reason == "opcode over TCP" else dns.asyncquery.udp
    cookie = dns.edns.GenericOption(dns.edns.COOKIE, bytes(8))

    async def run() -> None:
        async with name_server(LoopbackCluster()["n1"]) as server:
            for options in ({}, {"use_edns": 0}, {"want_dnssec": True}, {"use_edns": 0, "options": [cookie]}):
                query = dns.message.make_query(name, "SOA", **options)
                if rcode == "NOTIMP":
                    query.set_opcode(dns.opcode.NOTIFY)
                    query.answer.append(dns.rrset.from_text(name, 0, "IN", "SOA", "ns.artemis. a.artemis. 1 2 3 4 5"))
                response = await send(query, HOST, timeout=5, port=server.port)
                assert dns.rcode.to_text(response.rcode()) == rcode
                assert response.question == query.question
                assert bool(response.flags & dns.flags.TC) == (reason == "rate limit")
                assert (response.edns, response.ednsflags, response.options) == (query.edns, query.ednsflags, ())

    asyncio.run(run())


NAME = b"\6OrDeRs\7service\7artemis\0"
A_IN = b"\0\1\0\1"


def opt(options: bytes = b"", *, owner: bytes = b"\0", size: int | None = None) -> bytes:
    return owner + struct.pack("!HHIH", dns.rdatatype.OPT, 1232, 0, len(options) if size is None else size) + options


MALFORMED = {
    # The numbers of questions and additional records, the sections, and whether question and OPT are returned.
    "an option that is longer than its record": (1, 1, NAME + A_IN + opt(b"\0\x0a\0\x08abc"), True, True),
    "half an option header": (1, 1, NAME + A_IN + opt(b"\0\x0a"), True, True),
    "an OPT record that is longer than the message": (1, 1, NAME + A_IN + opt(size=9), True, True),
    "an OPT record with a name": (1, 1, NAME + A_IN + opt(owner=b"\1a\0"), True, True),
    "two OPT records": (1, 2, NAME + A_IN + opt() + opt(), True, True),
    "a missing record": (1, 1, NAME + A_IN, True, False),
    "trailing bytes": (1, 0, NAME + A_IN + b"junk", True, False),
    "no question": (0, 1, opt(), False, True),
    "two questions": (2, 1, 2 * (NAME + A_IN) + opt(), False, True),
    "half a question": (1, 0, NAME + b"\0", False, False),
    "a name that points to itself": (1, 1, b"\xc0\x0c" + A_IN + opt(), False, True),
    "a name of 256 bytes": (1, 1, 126 * b"\1a" + b"\2aa\0" + A_IN + opt(), False, True),
}


@pytest.mark.parametrize("over_tcp", [False, True])
def test_formerr_has_the_question_if_it_parses_and_opt_if_the_query_has_one(over_tcp: bool) -> None:
    """RFC 6891, section 7. Without OPT, a client concludes that the server has no EDNS."""

    def ask(port: int, questions: int, additional: int, sections: bytes) -> dns.message.Message:
        wire = struct.pack("!6H", 7, 0, questions, 0, 0, additional) + sections
        with socket.socket(type=socket.SOCK_STREAM if over_tcp else socket.SOCK_DGRAM) as client:
            client.connect((HOST, port))
            client.setblocking(False)
            if over_tcp:
                dns.query.send_tcp(client, wire)
                return dns.query.receive_tcp(client, time.time() + 30)[0]
            client.send(wire)
            return dns.query.receive_udp(client, expiration=time.time() + 30)[0]

    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"))
        async with name_server(node) as server:
            for case, (*malformed, has_question, has_opt) in MALFORMED.items():
                # The cached response to a valid query must not be used for a malformed one.
                valid = await asyncio.to_thread(ask, server.port, 1, 1, NAME + A_IN + opt(b"\0\x0a\0\x08abcdefgh"))
                assert in_order(valid) == ["10.0.0.1"]
                response = await asyncio.to_thread(ask, server.port, *malformed)
                assert (response.id, response.rcode(), response.edns == 0) == (7, dns.rcode.FORMERR, has_opt), case
                assert [each.name.to_wire() for each in response.question] == ([NAME] if has_question else []), case

    asyncio.run(run())


@pytest.mark.slow
def test_an_instance_out_of_traffic_leaves_soon() -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"), instance("orders", "o2", "10.0.0.2"))
        async with name_server(node) as server:
            assert len((await server.ask("orders.service.artemis.")).answer[0]) == 2
            edit = Begin(Target("instance", "", "orders", name="o1"), "pull-out")
            await node.propose(Manage((edit,), Author()), timeout_ms=1_000)
            async with asyncio.timeout(10):
                while len((await server.ask("orders.service.artemis.")).answer[0]) == 2:
                    pass

    asyncio.run(run())


def test_filters_of_a_deployment_count_here_too() -> None:
    filters = DiscoveryFilters({"first": lambda _, instances: instances[:1]})

    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"), instance("orders", "o2", "10.0.0.2"))
        async with name_server(node, filters) as server:
            assert len((await server.ask("orders.service.artemis.")).answer[0]) == 1

    asyncio.run(run())


def test_a_long_answer_is_cut_over_udp_and_whole_over_tcp() -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, *[instance("orders", f"o{n}", f"10.0.0.{n}") for n in range(1, 101)])
        async with name_server(node) as server:
            sizes: tuple[tuple[dict[str, Any], int], ...] = (({}, 512), ({"use_edns": 0, "payload": 4096}, 1232))
            for options, size in sizes:
                answer = await server.ask("orders.service.artemis.", **options)
                assert answer.flags & dns.flags.TC
                assert size - 16 < len(answer.to_wire()) <= size
            answer = await server.ask("orders.service.artemis.", tcp=True)
            assert len(answer.answer[0]) == 100

    asyncio.run(run())


def test_several_questions_share_a_connection() -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"))
        async with name_server(node) as server:
            reader, writer = await asyncio.open_connection(HOST, server.port)
            sent = [dns.message.make_query(f"{name}.service.artemis.", "A") for name in ("orders", "none", "orders")]
            for question in sent:
                wire = question.to_wire()
                writer.write(len(wire).to_bytes(2) + wire)
            answers = [await reader.readexactly(int.from_bytes(await reader.readexactly(2))) for _ in sent]
            assert {int.from_bytes(answer[:2]) for answer in answers} == {question.id for question in sent}
            writer.close()

    asyncio.run(run())


QUESTION = dns.message.make_query("orders.service.artemis.", "SRV", use_edns=0).to_wire()
CHANGES = st.lists(st.tuples(st.integers(2, len(QUESTION) - 1), st.integers(0, 255)), max_size=4)


@settings(max_examples=examples(20), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.one_of(st.binary(max_size=80), CHANGES), min_size=5, max_size=20))
def test_no_datagram_stops_the_server(sent: list[bytes | list[tuple[int, int]]]) -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, *[instance("orders", f"o{n}", f"10.0.0.{n}") for n in range(1, 101)])
        failed: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: failed.append(context))
        async with name_server(node) as server:
            client = socket.socket(type=socket.SOCK_DGRAM)
            client.connect((HOST, server.port))
            client.setblocking(False)
            for each in sent:
                message = bytearray(QUESTION)
                if isinstance(each, bytes):
                    message = bytearray(each)
                else:
                    for position, value in each:
                        message[position] = value
                client.send(message)
            assert (await server.ask("orders.service.artemis.")).answer
            with contextlib.suppress(BlockingIOError):
                while True:
                    assert len(client.recv(65_535)) <= 1232
            client.close()
        assert failed == []

    asyncio.run(run())


@settings(max_examples=examples(300))
@given(CHANGES, st.integers(HEADER_BYTES, len(QUESTION)))
@example([(12, 0xC0), (14, 1), (15, 1), (16, 1), (17, 1), (18, 0), (19, 0), (20, 41)], 29)  # a compressed question
def test_no_rejection_is_longer_than_its_query(changes: list[tuple[int, int]], size: int) -> None:
    changed = bytearray(QUESTION)
    for position, value in changes:
        changed[position] = value
    message = bytes(changed[:size])
    response = empty_response(message, dns.rcode.FORMERR)
    assert len(response) <= size
    # Whatever the query was, its response is well-formed. Other opcodes give the sections other rules.
    parsed = dns.message.from_wire(response[:2] + b"\x80" + response[3:])
    if message[4:6] == b"\0\1" and message.startswith(QUESTION[HEADER_BYTES:-11], HEADER_BYTES):
        assert parsed.question == dns.message.from_wire(QUESTION).question


def test_it_ends_with_its_node_which_may_start_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        near, far = socket.socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=far)
        lookups = NodeClient(reader, writer, QueryBatch)
        async with asyncio.timeout(10):
            running = asyncio.ensure_future(lookups.run())
            await asyncio.sleep(0)
            assert near.recv(1024), "it reports as soon as it starts"
            near.close()
            await running
            writer.close()
            await writer.wait_closed()

    monkeypatch.setattr("artemis.api.protocols.dns.node_client.REPORT_S", 1e6)
    asyncio.run(run())


@pytest.mark.slow
def test_a_new_process_takes_over(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        node = LoopbackCluster()["n1"]
        await register(node, instance("orders", "o1", "10.0.0.1"))
        sockets = bound()
        process = DnsProcess(node, SkippedInstances(), sockets, DnsSettings(), HttpSettings())
        running = asyncio.ensure_future(process.run())
        server = Server(sockets.udp.getsockname()[1])
        for _ in range(2):
            async with asyncio.timeout(30):
                while True:
                    with contextlib.suppress(dns.exception.Timeout):
                        question = dns.message.make_query("orders.service.artemis.", "A")
                        answer = await dns.asyncquery.udp(question, HOST, timeout=1, port=server.port)
                        break
            assert answer.rcode() == dns.rcode.NOERROR
            started[-1].kill()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        assert all(each.returncode is not None for each in started)
        for each in sockets:
            each.close()

    started: list[subprocess.Popen[bytes]] = []

    def start(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        started.append(Popen(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr("artemis.api.jobs.supervisor.BACKOFF_S_MIN", 0.01)
    asyncio.run(run())


def test_a_region_is_named_after_service_and_failover_needs_no_name() -> None:
    linked = in_failover()
    linked.add(at("eu", "orders", 2, metadata={"tags": "blue,v1.2"}), at("eu", "pay.api", 3))
    both = ["10.2.0.1", "10.2.0.2"]
    cases: dict[tuple[str, str], list[str] | None] = {
        ("orders.service", "A"): ["10.1.0.1", *both],
        ("orders.service.lab", "A"): ["10.1.0.1", *both],
        ("Orders.service.EU", "A"): both,
        ("orders.service.ap", "A"): ["10.3.0.1"],
        ("blue.orders.service.eu", "A"): ["10.2.0.2"],
        ("v1.2.orders.service.eu", "A"): ["10.2.0.2"],
        ("_stock._tcp.service.eu", "SRV"): ["1 1 80 0a020002.addr.lab.artemis."],
        ("_orders._blue.service.eu", "SRV"): ["1 1 80 0a020002.addr.lab.artemis."],
        **{
            (name, "A"): [] for name in ("eu", "service.eu", "_tcp.service.eu", "api.service.eu", "2.orders.service.eu")
        },
        **{
            (name, "A"): None for name in ("us", "service.us", "orders.service.us", "stock.service", "stock.service.ap")
        },
        **{(name, "A"): None for name in ("api.service", "api.service.ap", "2.orders.service.ap", "node.eu")},
    }

    async def ask_all() -> None:
        async with name_server(linked.node) as server:
            for (name, rdtype), expected in cases.items():
                response = await server.ask(f"{name}.artemis.", rdtype)
                found = sorted(str(data) for records in response.answer for data in records)
                assert (None if response.rcode() == dns.rcode.NXDOMAIN else found) == expected, name

    asyncio.run(ask_all())
