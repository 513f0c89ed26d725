"""TLS on the links between members: who may connect, and what both ends say if not."""

from __future__ import annotations

import asyncio
import gc
import itertools
import random
import socket
import weakref
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.consensus import messages
from artemis.consensus.members import PeerSet
from artemis.consensus.tls.certificates import Certificates, TlsFiles
from artemis.consensus.transport.handshake import NONCE_BYTES, PROCESS_MARK, RefusalReason, refusal
from artemis.consensus.transport.inbound import InboundConnection
from artemis.consensus.transport.tcp import TcpTransport
from artemis.consensus.transport.tls import LinkTls
from artemis.errors import InvalidInput
from jepsen_lite.proxy import Proxies
from jepsen_lite.waiting import until_async
from tests.support.links import RUNNERS, SECRET, Nodes, Run, closed_by_peer, hint, run_clean

Mode = Literal["off", "accept", "send", "require"]
MODES: tuple[Mode, ...] = ("off", "accept", "send", "require")
CA = CertificateAuthority.create("test CA")


Member = Callable[..., LinkTls | None]


@pytest.fixture(params=RUNNERS, ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    return partial(run_clean, request.param)


@pytest.fixture
def member(tmp_path: Path) -> Member:
    """TLS of a member. Its certificate names ``name``."""
    ca_file = tmp_path / "ca.crt"
    ca_file.write_bytes(CA.issued.certificate)
    numbers = itertools.count()

    crl_file = tmp_path / "crl"
    crl_file.write_bytes(CA.revoke(CA.issue("nobody").certificate, None))

    def made(name: str, mode: Mode = "require", days: int = 1, *, revoked: bool = False) -> LinkTls | None:
        issued, number = CA.issue(name, days=days), next(numbers)
        if revoked:
            crl_file.write_bytes(CA.revoke(issued.certificate, crl_file.read_bytes()))
        files = TlsFiles(tmp_path / f"{number}.crt", tmp_path / f"{number}.key", ca_file, crl_file)
        files.cert_file.write_bytes(issued.certificate)
        files.key_file.write_bytes(issued.key)
        return None if mode == "off" else LinkTls(Certificates(files), mode)

    return made


@pytest.mark.sample(2)
@pytest.mark.parametrize(("one", "other"), list(itertools.combinations_with_replacement(MODES, 2)))
def test_each_step_of_a_rolling_change_works_with_the_next(member: Member, one: Mode, other: Mode) -> None:
    def connects(dialer: Mode, listener: Mode) -> bool:
        return listener != "off" if dialer in ("send", "require") else listener != "require"

    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member("n1", one), "n2": member("n2", other)}) as nodes:
            for dialer, listener, works in (("n1", "n2", connects(one, other)), ("n2", "n1", connects(other, one))):
                links = nodes.links[dialer]
                await until_async(partial(links.connected, listener) if works else links.counters.lost.total)
                assert links.connected(listener) == works

    run_clean(RUNNERS[1], scenario)


def test_a_second_process_is_refused_through_tls(member: Member, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member("n1"), "n2": member("n2")}) as nodes:
            await nodes.all_up()
            first = nodes.links["n1"]
            await first.refuse_second_process()
            monkeypatch.setattr(first, "_nonce", lambda: PROCESS_MARK.ljust(NONCE_BYTES, b"\0"))
            with pytest.raises(InvalidInput, match="another process runs with this id"):
                await first.refuse_second_process()
            monkeypatch.setattr(first, "_tls", member("n1", days=-1))
            await first.refuse_second_process()  # the link will say why it fails

    monkeypatch.setattr("artemis.consensus.transport.tcp.SECOND_PROCESS_S", 0.0)
    run(scenario)


@pytest.mark.parametrize(("name", "is_believed"), [("n2", True), ("orders", False)])
def test_only_a_peer_with_its_own_certificate_can_report_a_second_process(member, monkeypatch, name, is_believed):
    async def refuse(reader, writer):
        await reader.read(1)
        writer.write(refusal(RefusalReason.SECOND_PROCESS).reply)
        writer.close()

    async def scenario():
        listener = await asyncio.start_server(refuse, "127.0.0.1", 0, ssl=member(name).certificates.current.listener)
        async with listener:
            with socket.create_server(("127.0.0.1", 0)) as own:
                members = {"n1": own.getsockname(), "n2": listener.sockets[0].getsockname()}
                identity = {"node_id": "n1", "cluster": "lab", "members": members, "secret": None}
                starting = TcpTransport(**identity, server_socket=own, rng=random.Random(0), tls=member("n1"))
                starting.settings = replace(starting.settings, first_answer_s=60)
                with pytest.raises(InvalidInput, match="another process") if is_believed else nullcontext():
                    await starting.refuse_second_process()

    monkeypatch.setattr("artemis.consensus.transport.tcp.SECOND_PROCESS_S", 0.0)
    asyncio.run(scenario())


@pytest.mark.sample(1)
@pytest.mark.parametrize("secret", [SECRET, None], ids=["secret", "certificates"])
def test_messages_of_every_size_arrive_in_order(run: Run, member: Member, secret: bytes | None) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", secret=secret, tls={"n1": member("n1"), "n2": member("n2")}) as nodes:
            await nodes.all_up()
            sizes = [0, 1, 16_384, 300_000, 8_000_000, 3]
            sent = [messages.SnapshotChunk(1, 1, 1, size, 0, random.Random(size).randbytes(size)) for size in sizes]
            hints = [hint(term) for term in range(3_000)]
            for message in (*sent, *hints):
                nodes.links["n1"].send("n2", message)
            heard = nodes.told["n2"].messages
            await until_async(lambda: len(heard) == len(sent) + len(hints))
            assert [message for _, message in heard] == [*sent, *hints]

    run(scenario)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("mode", "name", "days", "reason", "text"),
    [
        ("require", "n4", 1, "dialer_id", "not a member"),
        ("require", "n2", 1, "certificate", "the certificate does not name the node id"),
        ("require", "n1", 0, "tls", "certificate has expired"),
        ("accept", "n1", 1, "plain", "accepts only TLS connections"),
    ],
)
def test_both_ends_say_why_a_member_is_refused(
    run: Run,
    member: Member,
    caplog: pytest.LogCaptureFixture,
    mode: Mode,
    name: str,
    days: int,
    reason: str,
    text: str,
) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member(name, mode, days), "n2": member("n2")}) as nodes:
            await until_async(lambda: nodes.links["n2"].counters.refused[reason] > 0)
            await until_async(lambda: nodes.links["n1"].counters.lost[reason] > 0)
            assert not nodes.links["n1"].connected("n2")

    run(scenario)
    told = {record.getMessage().partition(" ")[0] for record in caplog.records if text.split()[-1] in record.message}
    assert told >= {"closed", "no"}, caplog.text


@pytest.mark.parametrize("encrypted", [False, True])
def test_much_garbage_at_once_is_refused_and_leaves_nothing(
    run: Run, member: Member, monkeypatch: pytest.MonkeyPatch, encrypted: bool
) -> None:
    get_buffer, alive = InboundConnection.get_buffer, weakref.WeakSet[InboundConnection]()

    def with_room(connection: InboundConnection, size: int) -> memoryview:
        alive.add(connection)
        room = get_buffer(connection, size)
        assert room, "the node would try for ever to fill it"
        return room

    async def scenario() -> None:
        tls = member("n2")
        assert tls is not None
        context = tls.certificates.current.dialer if encrypted else None
        async with Nodes("n1", "n2", started=("n1",), tls={"n1": member("n1")}) as nodes:
            reader, writer = await asyncio.open_connection(*nodes.members["n1"], ssl=context)
            writer.write(b"x" * 10_000)
            await closed_by_peer(reader, writer)
            assert nodes.links["n1"].counters.refused.total() == 1
            await until_async(lambda: not alive)

    monkeypatch.setattr(InboundConnection, "get_buffer", with_room)
    gc.disable()
    try:
        run(scenario)
    finally:
        gc.enable()


def test_a_grown_cluster_accepts_only_certificates_that_were_named(run: Run, member: Member) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member("n1"), "n2": member("n2")}) as nodes:
            peer_set = PeerSet({}, frozenset({"n1"}), "grown")
            nodes.links["n1"].set_peers(peer_set)
            await until_async(lambda: nodes.links["n2"].counters.lost["dialer_id"] > 0)
            nodes.links["n1"].set_peers(peer_set._replace(named=frozenset({"n2"})))
            await until_async(lambda: nodes.links["n2"].connected("n1"))

    run(scenario)


def test_a_member_with_a_revoked_certificate_has_no_link(run: Run, member: Member) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member("n1", revoked=True), "n2": member("n2")}) as nodes:
            n2 = nodes.links["n2"]
            await until_async(lambda: n2.counters.refused["tls"] > 0 and n2.counters.lost["tls"] > 0)
            assert not n2.connected("n1")
            assert not nodes.links["n1"].connected("n2")

    run(scenario)


def test_a_member_that_shows_a_certificate_of_another_one_gets_no_proof(run: Run, member: Member) -> None:
    async def scenario() -> None:
        async with Nodes("n1", "n2", tls={"n1": member("n1"), "n2": member("orders")}) as nodes:
            await until_async(lambda: nodes.links["n1"].counters.lost["certificate"] > 0)
            assert not nodes.links["n1"].connected("n2")

    run(scenario)


@pytest.mark.slow
def test_members_connect_with_default_settings_at_a_round_trip_of_two_seconds(member: Member) -> None:
    async def scenario() -> None:
        # n1 dials with TLS, and n2 with only the secret.
        async with Nodes(
            "n1", "n2", started=(), tls={"n1": member("n1", "send"), "n2": member("n2", "accept")}
        ) as nodes:
            with closing(Proxies(["n1", "n2"])) as proxies:
                proxies.delay("n1", ["n2"], 2.0)
                proxies.start({name: port for name, (_, port) in nodes.members.items()})
                for (name, peer), port in proxies.ports.items():
                    await nodes.start(name, members={**nodes.members, peer: ("127.0.0.1", port)})
                await nodes.all_up()

    run_clean(RUNNERS[1], scenario)
