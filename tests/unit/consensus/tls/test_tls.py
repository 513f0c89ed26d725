"""TLS: a connection without a network, and certificate files that change."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cryptography import x509

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.authority import CA_DAYS, CertificateAuthority
from artemis.client.connection.certificates import tls_context
from artemis.consensus.tls.certificates import Certificates, ClientCertificates, TlsFiles, TlsPolicy
from artemis.consensus.tls.connection import AT_ONCE_BYTES_MAX, CHUNK_BYTES, RECORD_BYTES, Defer, TlsConnection
from artemis.consensus.tls.validation import peer_names
from artemis.errors import InvalidInput
from tests.support.cycles import freed_at_once
from tests.support.transports import ToldTransport

CA = CertificateAuthority.create("test CA")
OTHER_CA = CertificateAuthority.create("other CA")


class Files:
    """The files of a node, and of a client in the same directory."""

    def __init__(self, directory: Path) -> None:
        self.node = TlsFiles(directory / "node.crt", directory / "node.key", directory / "ca.crt")
        self.client = TlsFiles(directory / "client.crt", directory / "client.key", directory / "ca.crt")
        self.put(CA)

    def put(self, authority: CertificateAuthority) -> None:
        for files in (self.node, self.client):
            issued = authority.issue("n1", ["localhost"])
            files.cert_file.write_bytes(issued.certificate)
            files.key_file.write_bytes(issued.key)
        assert self.node.ca_file is not None
        self.node.ca_file.write_bytes(authority.issued.certificate)

    def client_context(self, *, certificate: bool = False) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.node.ca_file)
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
        if certificate:
            context.load_cert_chain(self.client.cert_file, self.client.key_file)
        return context


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


class Echo(asyncio.Protocol):
    """Echoes all data. When the client closes its sending side, sends a last message and closes."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)

    def eof_received(self) -> bool:
        self.transport.write(b"bye")
        self.transport.close()
        return True


class Talk:
    """A client and a server that exchange pieces of ``piece`` bytes."""

    def __init__(
        self,
        certificates: Certificates,
        client: ssl.SSLContext,
        piece: int = 100_000,
        later: Defer | None = None,
    ) -> None:
        self.tcp = ToldTransport()
        self.server = TlsConnection(certificates.current.server, Echo(), certificates.client_failed, later=later)
        self.server.connection_made(self.tcp)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = client.wrap_bio(self._incoming, self._outgoing, server_hostname="localhost")
        self._piece = piece

    def shake_hands(self) -> None:
        for _ in range(3):
            try:
                self.client.do_handshake()
            except ssl.SSLWantReadError:
                self.exchange()
        self.exchange()

    def exchange(self) -> None:
        """Both sides get what the other one has sent."""
        sent = self._outgoing.read()
        for start in range(0, len(sent), self._piece):
            self.server.data_received(sent[start : start + self._piece])
        self._incoming.write(self.tcp.written)
        self.tcp.written = b""

    def ask(self, data: bytes) -> bytes:
        """Send ``data``, and return the server's echo."""
        sent = 0
        while sent < len(data):
            sent += self.client.write(data[sent:])
        self.exchange()
        return self.hear()

    def hear(self) -> bytes:
        heard = b""
        with suppress(ssl.SSLZeroReturnError):
            while self._incoming.pending or self.client.pending():
                heard += self.client.read(RECORD_BYTES)
        return heard


@pytest.mark.sample(1)
@pytest.mark.parametrize("piece", [1, 1_000, 100_000])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_bytes_arrive_in_order_whatever_the_pieces(files: Files, version: ssl.TLSVersion, piece: int) -> None:
    context = files.client_context()
    context.maximum_version = version
    talk = Talk(Certificates(files.node), context, piece)
    talk.shake_hands()
    assert talk.client.version() == version.name.replace("_", ".")
    for data in (b"hello", bytes(range(256)) * (3 * RECORD_BYTES // 256) + b"end", b"again"):
        assert talk.ask(data) == data
    assert not talk.tcp.closing


def test_openssl_buffers_one_record_at_a_time(files: Files) -> None:
    """Its buffer never shrinks, and no memory budget counts it."""
    talk = Talk(Certificates(files.node), files.client_context())
    talk.shake_hands()
    talk.server._tls = tls = Mock(wraps=talk.server._tls)
    talk.server.write(bytes(3 * RECORD_BYTES))
    assert [len(call.args[0]) for call in tls.write.call_args_list] == [RECORD_BYTES] * 3


def test_tls_1_1_is_refused(files: Files) -> None:
    certificates = Certificates(files.node)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(files.node.ca_file)
    context.set_ciphers("ALL:@SECLEVEL=0")
    for limit in ("minimum_version", "maximum_version"):
        with pytest.warns(DeprecationWarning, match=r"TLSv1_1 is deprecated"):
            setattr(context, limit, ssl.TLSVersion.TLSv1_1)
    talk = Talk(certificates, context)
    with pytest.raises(ssl.SSLError, match="alert protocol version"):
        talk.shake_hands()
    assert talk.tcp.closing
    assert certificates.client_errors == 1


def test_what_is_no_tls_ends_the_connection(files: Files) -> None:
    certificates = Certificates(files.node)
    talk = Talk(certificates, files.client_context())
    talk.server.data_received(b"GET / HTTP/1.1\r\n\r\n")
    assert talk.tcp.closing
    assert certificates.client_errors == 1


def test_a_client_that_has_said_its_last_gets_an_answer(files: Files) -> None:
    talk = Talk(Certificates(files.node), files.client_context())
    talk.shake_hands()
    assert talk.ask(b"x") == b"x"
    with pytest.raises(ssl.SSLWantReadError):  # it waits for the other end to say the same
        talk.client.unwrap()
    talk.exchange()
    assert talk.hear() == b"bye"
    assert talk.tcp.closing


def test_a_client_may_end_without_saying_so(files: Files) -> None:
    talk = Talk(Certificates(files.node), files.client_context())
    talk.shake_hands()
    talk.server.eof_received()
    talk.exchange()
    assert talk.hear() == b"bye"


@pytest.mark.parametrize("stays", [True, False])
def test_a_handshake_waits_and_is_cancelled_if_its_client_leaves(files: Files, stays: bool) -> None:
    later = Mock()
    talk = Talk(Certificates(files.node), files.client_context(), 100, later)
    talk.shake_hands()
    assert (later.call_count, talk.tcp.reading) == (1, True)
    if stays:
        later.call_args.args[0]()
        talk.shake_hands()
        assert talk.ask(b"x") == b"x"
    talk.server.eof_received()
    assert talk.tcp.closing
    talk.server.connection_lost(None)
    assert later.return_value.called != stays


@pytest.mark.parametrize("connects", [True, False])
def test_a_connection_without_a_handshake_is_freed_at_once(files: Files, connects: bool) -> None:
    class Holder(asyncio.BufferedProtocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = transport

        def later(self, begin: Callable[[], None]) -> Callable[[], None]:
            return begin

    context = Certificates(files.node).current.server
    with freed_at_once(TlsConnection):
        connection = TlsConnection(context, holder := Holder(), print, later=holder.later)
        if connects:
            connection.connection_made(ToldTransport())
            connection.connection_lost(None)
        del connection, holder


def test_little_is_read_while_a_handshake_waits(files: Files) -> None:
    talk = Talk(Certificates(files.node), files.client_context(), later=Mock())
    talk.server.data_received(bytes(RECORD_BYTES))
    talk.server.data_received(b"x")
    assert not talk.tcp.reading


@pytest.mark.parametrize(
    ("clients", "shown", "served"),
    [("ignored", False, True), ("accepted", False, True), ("required", False, False), ("required", True, True)],
)
def test_a_certificate_of_the_client_may_be_required(
    files: Files, clients: ClientCertificates, shown: bool, served: bool
) -> None:
    certificates = Certificates(files.node, TlsPolicy(clients))
    talk = Talk(certificates, files.client_context(certificate=shown))
    talk.shake_hands()
    if served:
        assert talk.ask(b"x") == b"x"
        assert bool(talk.server.get_extra_info("ssl_object").getpeercert()) == (shown and clients != "ignored")
    else:
        with pytest.raises(ssl.SSLError, match="certificate required"):
            talk.hear()
        assert talk.tcp.closing
    assert certificates.client_errors == (not served)


def test_new_files_hold_for_new_connections_and_open_ones_go_on(files: Files) -> None:
    certificates = Certificates(files.node, TlsPolicy("required"))
    client = files.client_context(certificate=True)
    before = Talk(certificates, client)
    before.shake_hands()
    certificates.reload()
    assert certificates.current.server is before.server.get_extra_info("sslcontext"), "nothing has changed"
    files.put(OTHER_CA)
    certificates.reload()
    assert before.ask(b"x") == b"x"
    after = Talk(certificates, files.client_context(certificate=True))
    after.shake_hands()
    assert after.ask(b"x") == b"x"
    with pytest.raises(ssl.SSLCertVerificationError):
        Talk(certificates, client).shake_hands()


@pytest.mark.parametrize("days", [30, CA_DAYS + 30])
def test_the_end_is_that_of_the_certificate_or_of_its_authority(files: Files, days: int) -> None:
    issued = CA.issue("n1", days=days)
    files.node.cert_file.write_bytes(issued.certificate)
    files.node.key_file.write_bytes(issued.key)
    left_days = (Certificates(files.node).current.not_after - time.time()) / 86_400
    assert left_days == pytest.approx(min(days, CA_DAYS), abs=1)


def test_the_successor_of_a_ca_does_not_hide_its_expiry(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("artemis.api.programs.cli.authority.CA_DAYS", 3)
    expiring = CertificateAuthority.create("test CA")  # the same name as its successor
    assert files.node.ca_file is not None
    for issuer, days in ((expiring, 3), (CA, 365)):
        files.put(issuer)
        files.node.ca_file.write_bytes(expiring.issued.certificate + CA.issued.certificate)
        left_days = (Certificates(files.node).current.not_after - time.time()) / 86_400
        assert left_days == pytest.approx(days, abs=1)


def test_new_certificates_are_valid_for_a_clock_that_is_a_time_zone_behind() -> None:
    for issued in (CA.issued, CA.issue("n1")):
        begins = x509.load_pem_x509_certificate(issued.certificate).not_valid_before_utc
        assert begins.timestamp() < time.time() - 14 * 3600


def test_broken_files_leave_the_earlier_ones(files: Files, caplog: pytest.LogCaptureFixture) -> None:
    certificates = Certificates(files.node)
    client = files.client_context()
    files.node.key_file.write_bytes(CA.issue("n1").key)
    certificates.reload()
    assert certificates.failures == 1
    assert "tls_key_file" in caplog.text
    talk = Talk(certificates, client)
    talk.shake_hands()
    assert talk.ask(b"x") == b"x"
    files.put(CA)
    certificates.reload()
    assert certificates.failures == 1


def test_a_revoked_certificate_opens_no_connection_from_then_on(tmp_path: Path) -> None:
    home = tmp_path / "cluster"
    for arguments in (["init", home, "n1=localhost:1"], ["issue", home, "orders"], ["issue", home, "billing"]):
        assert tools.main(["tls", *map(str, arguments)]) == 0

    def files(name: str, crl_file: Path | None = None) -> TlsFiles:
        return TlsFiles(home / name / "cert.pem", home / name / "key.pem", home / "ca.pem", crl_file)

    def open_doors(certificates: Certificates) -> list[str]:
        found = []
        for name in ("n1", "orders", "billing"):
            talk = Talk(certificates, Certificates(files(name)).current.dialer)
            talk.shake_hands()
            found += [name] if not talk.tcp.closing and talk.ask(b"x") == b"x" else []
        return found

    assert tools.main(["tls", "revoke", str(home), "billing"]) == 0
    certificates = Certificates(files("n1", home / "crl.pem"), TlsPolicy("required"))
    assert open_doors(certificates) == ["n1", "orders"]
    assert tools.main(["tls", "revoke", str(home), "orders"]) == 0
    certificates.reload()
    assert open_doors(certificates) == ["n1"]
    assert tools.main(["tls", "revoke", str(home), "n1"]) == 0
    member = Talk(certificates, Certificates(files("n1", home / "crl.pem")).current.dialer)
    with pytest.raises(ssl.SSLError, match="certificate revoked"):
        member.shake_hands()


ENCRYPTED = b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIGjMF8=\n-----END ENCRYPTED PRIVATE KEY-----\n"


@pytest.mark.parametrize(
    ("name", "content", "field"),
    [
        ("node.crt", b"", "tls_cert_file"),
        ("node.crt", None, "tls_cert_file"),
        ("node.key", CA.issue("n1").key, "tls_key_file"),
        ("node.key", ENCRYPTED, "tls_key_file"),
        ("ca.crt", b"no certificate", "tls_ca_file"),
        ("node.crl", b"no list", "tls_crl_file"),
    ],
)
def test_the_error_names_the_setting(
    files: Files, tmp_path: Path, name: str, content: bytes | None, field: str
) -> None:
    if content is None:
        (tmp_path / name).unlink()
    else:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(InvalidInput) as raised:
        Certificates(files.node._replace(crl_file=tmp_path / name if name == "node.crl" else None))
    assert raised.value.field == field


def test_a_client_reads_its_files_again_when_they_change(files: Files, caplog: pytest.LogCaptureFixture) -> None:
    certificates = Certificates(files.node, TlsPolicy("required"))
    client = tls_context(str(files.client.ca_file), (str(files.client.cert_file), str(files.client.key_file)))

    def served() -> bool:
        talk = Talk(certificates, client)
        talk.shake_hands()
        return talk.ask(b"x") == b"x"

    assert served()
    files.client.key_file.write_bytes(b"")
    assert served()
    assert "changed certificates are not used: cert: " in caplog.text
    files.put(OTHER_CA)
    certificates.reload()
    assert served()


@pytest.mark.parametrize(("verify", "cert", "field"), [("missing.crt", None, "verify"), (True, "missing.crt", "cert")])
def test_a_client_names_the_file_that_it_cannot_use(verify: str | bool, cert: str | None, field: str) -> None:
    with pytest.raises(InvalidInput, match=r"missing\.crt") as raised:
        tls_context(verify, cert)
    assert raised.value.field == field


@pytest.mark.anyio
@pytest.mark.parametrize("closes", [False, True])
async def test_a_long_answer_is_encrypted_as_the_client_reads_it(files: Files, closes: bool) -> None:
    talk = Talk(Certificates(files.node), files.client_context())
    talk.shake_hands()
    protocol, pieces = Mock(asyncio.Protocol), [b"a", b"b" * 3 * CHUNK_BYTES, b"", b"c"]
    talk.server.set_protocol(protocol)
    talk.server.writelines(pieces)
    talk.server.write(b"next")
    if closes:
        talk.server.close()
    await asyncio.sleep(0)
    talk.server.pause_writing()
    for _ in range(5):
        await asyncio.sleep(0)
    assert CHUNK_BYTES < len(talk.tcp.written) < 2 * CHUNK_BYTES < talk.server.get_write_buffer_size()
    talk.server.resume_writing()
    for _ in range(5):
        await asyncio.sleep(0)
    talk.exchange()
    assert talk.hear() == b"".join(pieces) + b"next"
    assert talk.tcp.is_closing() == closes
    assert (protocol.pause_writing.call_count, protocol.resume_writing.call_count) == (1, not closes)


@pytest.mark.anyio
@pytest.mark.parametrize("size", [AT_ONCE_BYTES_MAX + 1, 3 * CHUNK_BYTES])
async def test_little_of_a_long_answer_is_encrypted_for_a_client_that_does_not_read(files: Files, size: int) -> None:
    talk = Talk(Certificates(files.node), files.client_context())
    talk.shake_hands()
    talk.server.set_protocol(Mock(asyncio.Protocol))
    write = talk.tcp.write
    talk.tcp.write = lambda data: write(data) or talk.server.pause_writing()
    talk.server.writelines([bytes(size)])
    for _ in range(5):
        await asyncio.sleep(0)
    assert RECORD_BYTES < len(talk.tcp.written) < 2 * RECORD_BYTES


def test_a_directory_name_is_no_name_of_a_peer():
    alternatives = (("DirName", ((("commonName", "other"),),)), ("DNS", "billing.example"))
    certificate = {"subject": ((("commonName", "billing"),),), "subjectAltName": alternatives}
    assert peer_names(SimpleNamespace(getpeercert=lambda: certificate)) == {"billing", "billing.example"}
