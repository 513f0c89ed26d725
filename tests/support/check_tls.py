"""Server certificates that a probe must accept or reject, and Python servers that record what they would log."""

import contextlib
import datetime
import http.server
import ssl
import sys
import threading
import time
from functools import cache

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

NAME = "localhost"


class Authorities:
    """A CA hierarchy and sample server certificates. Probes trust only the intermediate CA ``issuing``."""

    def __init__(self):
        self.root = trustme.CA()
        self.issuing = self.root.create_child_ca()
        now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        issue = self.issuing.issue_cert
        self.certificates = {
            "good": issue(NAME, "127.0.0.1"),
            "name-only": issue(NAME),
            "rsa": issue(NAME, key_type=trustme.KeyType.RSA),
            "below-issuing": self.issuing.create_child_ca().issue_cert(NAME),
            "common-name": _common_name_only(now - day, now + day, self.issuing),
            "expired": issue(NAME, not_before=now - 2 * day, not_after=now - day),
            "future": issue(NAME, not_before=now + day, not_after=now + 2 * day),
            "wrong-name": issue("other.test", common_name=NAME),
            "unknown-ca": trustme.CA().issue_cert(NAME),
            "sibling-ca": self.root.create_child_ca().issue_cert(NAME),
            "self-signed": _common_name_only(now - day, now + day),
        }

    def server_context(self, name="good", *, version=ssl.TLSVersion.TLSv1_3, client=ssl.CERT_NONE):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.certificates[name].configure_cert(context)
        context.maximum_version, context.verify_mode = version, client
        self.root.configure_trust(context)
        return context


authorities = cache(Authorities)


def _common_name_only(not_before, not_after, ca=None):
    """A certificate as ``openssl req`` makes it, without alternative names. Without ``ca`` it is self-signed."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={NAME}")
    issuer, issuer_key = name, key
    if ca is not None:
        issuer = x509.load_pem_x509_certificate(ca.cert_pem.bytes()).subject
        issuer_key = serialization.load_pem_private_key(ca.private_key_pem.bytes(), None)
    builder = x509.CertificateBuilder(issuer, name, key.public_key(), 1, not_before, not_after)
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return trustme.LeafCert(key_pem, builder.sign(issuer_key, hashes.SHA256()).public_bytes(pem), [])


class _Application(http.server.BaseHTTPRequestHandler):
    """Writes its response in several pieces, as frameworks do. The path chooses how the body is delimited."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.requests.append(self.headers)
        pieces = [b"x" * 50_000] * 4
        self.send_response(503 if "503" in self.path else 200)
        if "chunked" in self.path:
            self.send_header("Transfer-Encoding", "chunked")
            pieces = [b"%x\r\n%s\r\n" % (len(piece), piece) for piece in (*pieces, b"")]
        elif "until-close" in self.path:
            self.close_connection = True
        else:
            self.send_header("Content-Length", str(sum(map(len, pieces))))
        self.end_headers()
        for piece in pieces:
            time.sleep(0.002)
            self.wfile.write(piece)

    def log_message(self, *_):
        pass


class _Server(http.server.ThreadingHTTPServer):
    daemon_threads = False
    request_queue_size = 128

    def finish_request(self, request, address):
        request.settimeout(30)
        if self.tls is None:
            super().finish_request(request, address)
            return
        with self.tls.wrap_socket(request.dup(), server_side=True, suppress_ragged_eofs=False) as secured:
            super().finish_request(secured, address)
            secured.unwrap()

    def handle_error(self, request, address):
        self.errors.append(repr(sys.exception()))

    def shutdown_request(self, request):
        super().shutdown_request(request)
        self.finished.append(None)


@contextlib.contextmanager
def python_server(tls=None):
    """The standard library's server. It has the ``errors`` that it would log, and the headers of its ``requests``."""
    with _Server(("127.0.0.1", 0), _Application) as server:
        server.tls, server.errors, server.requests, server.finished = tls, [], [], []
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
