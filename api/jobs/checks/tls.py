"""The client side of TLS for probes, without IO.

Every probe makes a handshake, because a reused connection would not show that the server has stopped accepting. To keep
handshakes cheap, probes use pyOpenSSL, which runs on the recent OpenSSL bundled with ``cryptography``. The ``ssl``
module uses the system's OpenSSL, often version 3.0, which takes about twice as long. That module also cannot set the
order of the key exchange groups.

pyOpenSSL has no methods for groups and host names, so those calls go to its bindings, as in mitmproxy. Reads use the
bindings too, because pyOpenSSL would allocate a buffer and raise an exception for each read.
"""

from __future__ import annotations

import calendar
import math
import re
import socket
import ssl
from contextlib import suppress
from typing import Any

from cryptography import x509
from OpenSSL import SSL, crypto
from OpenSSL._util import ffi, lib

from artemis.api.jobs.checks.errors import ProbeFailed
from artemis.api.service.checks.results import TlsCause

GROUPS = b"X25519:P-256:P-384:P-521:X448:ffdhe2048:ffdhe3072:ffdhe4096"
"""Key exchange groups.

A key share is computed only for the first, which is the cheapest. Some systems prefer P-384, which triples the cost of
a handshake.
"""
CIPHER_SUITES = b"TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256"
"""TLS 1.3 cipher suites, cheapest first: processors have instructions for SHA-256."""
_READ_BYTES = 32 * 1024
"""More than a TLS record holds."""
_buffer = ffi.new("char[]", _READ_BYTES)
"""Shared by all connections, which run in one thread."""
_buffer_view = ffi.buffer(_buffer)
_PEM_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.S)
_ASN1_TIME = re.compile(rb"(\d{4})(\d\d)(\d\d)(\d\d)(\d\d)(\d\d)Z")

_Codes = SSL.X509VerificationCodes
_VERIFY_CAUSES = {
    _Codes.ERR_CERT_HAS_EXPIRED: TlsCause.EXPIRED,
    _Codes.ERR_CERT_NOT_YET_VALID: TlsCause.NOT_YET_VALID,
    _Codes.ERR_HOSTNAME_MISMATCH: TlsCause.WRONG_NAME,
    _Codes.ERR_IP_ADDRESS_MISMATCH: TlsCause.WRONG_NAME,
    _Codes.ERR_UNABLE_TO_GET_ISSUER_CERT: TlsCause.UNKNOWN_CA,
    _Codes.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY: TlsCause.UNKNOWN_CA,
    _Codes.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE: TlsCause.UNKNOWN_CA,
    _Codes.ERR_SELF_SIGNED_CERT_IN_CHAIN: TlsCause.UNKNOWN_CA,
    _Codes.ERR_CERT_SIGNATURE_FAILURE: TlsCause.UNKNOWN_CA,  # another CA with the same name has signed it
    _Codes.ERR_DEPTH_ZERO_SELF_SIGNED_CERT: TlsCause.SELF_SIGNED,
}
_ERROR_CAUSES = {
    "wrong version number": TlsCause.NOT_TLS,
    "packet length too long": TlsCause.NOT_TLS,
    "unsupported protocol": TlsCause.OLD_VERSION,
    "alert protocol version": TlsCause.OLD_VERSION,
    "alert unrecognized name": TlsCause.UNKNOWN_SERVER_NAME,
    "tlsv1 unrecognized name": TlsCause.UNKNOWN_SERVER_NAME,
    "alert no application protocol": TlsCause.NO_HTTP2,
    "alert handshake failure": TlsCause.REJECTED,
    "alert insufficient security": TlsCause.REJECTED,
}
"""Failure causes, keyed by a substring of OpenSSL's error message."""


class TlsContext:
    """The TLS configuration that probes share: trusted CAs, protocol versions, ciphers and ALPN."""

    def __init__(self, *, verify: bool, ca_pem: str | None, http2: bool) -> None:
        """``ca_pem``: the certificates of trusted CAs, or None for those of the system."""
        self.verify = verify
        self.certificate_requests = 0
        """How often a server has asked for a client certificate."""
        self.openssl = context = SSL.Context(SSL.TLS_CLIENT_METHOD)
        context.set_min_proto_version(SSL.TLS1_2_VERSION)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        context.set_tls13_ciphersuites(CIPHER_SUITES)
        if http2:
            context.set_alpn_protos([b"h2"])
        if verify:
            context.set_verify(SSL.VERIFY_PEER, _accepts)
            _trust(context, ca_pem)
        _require(lib.SSL_CTX_set1_curves_list(context._context, GROUPS))
        self._callback = ffi.callback("int (*)(SSL *, void *)", self._on_certificate_request)
        lib.SSL_CTX_set_cert_cb(context._context, self._callback, ffi.NULL)

    def _on_certificate_request(self, _ssl: Any, _argument: Any) -> int:
        self.certificate_requests += 1
        return 1  # continue without a certificate


def _trust(context: SSL.Context, ca_pem: str | None) -> None:
    store = context.get_cert_store()
    assert store is not None
    # Any trusted certificate ends a chain, as in curl and Go. By default, only a self-signed one does.
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    if ca_pem is not None:
        for pem in _PEM_CERTIFICATE.findall(ca_pem):
            store.add_cert(crypto.load_certificate(crypto.FILETYPE_PEM, pem.encode()))
        return
    # The OpenSSL of cryptography does not know where this system keeps its CAs.
    paths = ssl.get_default_verify_paths()
    for file, directory in ((paths.cafile, None), (None, paths.capath)):
        if file or directory:
            with suppress(SSL.Error):  # as in the ssl module; certificates then fail with an unknown CA
                context.load_verify_locations(file, directory)


def _accepts(connection: SSL.Connection, certificate: crypto.X509, error: int, _depth: int, is_valid: int) -> bool:
    """OpenSSL's verdict, except that a certificate without DNS names may have the host as its common name.

    curl and OpenSSL 3 accept such certificates, and private CAs still issue them.
    """
    if is_valid or error != _Codes.ERR_HOSTNAME_MISMATCH:
        return bool(is_valid)
    try:
        leaf = certificate.to_cryptography()
        alternatives = [each.value for each in leaf.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        names = {str(each.value).lower() for each in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)}
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return False
    if any(each.get_values_for_type(x509.DNSName) for each in alternatives):
        return False
    host = (connection.get_servername() or b"").decode().lower()
    domain = host.partition(".")[2]
    return host in names or ("." in domain and f"*.{domain}" in names)


class TlsConnection:
    """One connection. ``receive`` takes bytes from the socket, and ``take_output`` returns bytes for it."""

    def __init__(self, context: TlsContext, server_name: str, session: SSL.Session | None = None) -> None:
        """``session``: a session to offer for resumption, from a connection with the same context and server name."""
        self.is_established = False
        self.has_ended = False
        """Whether the server has sent close_notify."""
        self.wants_certificate = False
        """Whether the server has asked for a client certificate and has sent no data since."""
        self.overhead_bytes = 0
        """What was received besides application data: mostly certificates and tickets."""
        self._context = context
        self._connection = connection = SSL.Connection(context.openssl)
        connection.set_connect_state()
        if session is not None:
            connection.set_session(session)
        parameters = lib.SSL_get0_param(connection._ssl)
        address = _packed_address(server_name)
        if address is None:
            name = server_name.removesuffix(".").encode()
            connection.set_tlsext_host_name(name)
            lib.X509_VERIFY_PARAM_set_hostflags(parameters, lib.X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS)
            _require(lib.X509_VERIFY_PARAM_set1_host(parameters, name, len(name)))
        else:
            _require(lib.X509_VERIFY_PARAM_set1_ip(parameters, address, len(address)))
        self._handshake()

    @property
    def is_resumed(self) -> bool:
        return bool(lib.SSL_session_reused(self._connection._ssl))

    def session(self) -> SSL.Session | None:
        """The session, with the latest ticket that the server has sent."""
        return self._connection.get_session()

    def not_after_s(self) -> float:
        """The earliest expiry of any certificate in the verified chain, in Unix time. Call after a full handshake."""
        if not self._context.verify:
            return math.inf
        earliest = min(
            (each.get_notAfter() or b"" for each in self._connection.get_verified_chain() or ()), default=b""
        )
        fields = _ASN1_TIME.fullmatch(earliest)
        return -math.inf if fields is None else calendar.timegm(tuple(map(int, fields.groups())))

    def receive(self, data: bytes) -> bytes:
        """Advance the handshake, and return the application data that is complete. Raises ``ProbeFailed``."""
        connection = self._connection
        lib.BIO_write(connection._into_ssl, data, len(data))
        plain = b""
        try:
            if not self.is_established:
                self._handshake()
            if self.is_established:
                while (size := lib.SSL_read(connection._ssl, _buffer, _READ_BYTES)) > 0:
                    plain += _buffer_view[:size]
                self._raise_unless_waiting(size)
        except SSL.ZeroReturnError:
            self.has_ended = True
        except SSL.Error as exc:
            if not plain:
                raise ProbeFailed("tls", self._cause(exc)) from None
            self.has_ended = True  # what came before the error is authentic, and may be a whole response
        if plain:
            self.wants_certificate = False
        self.overhead_bytes += len(data) - len(plain)
        return plain

    def send(self, data: bytes) -> None:
        """Encrypt data, once the handshake is complete. After an error it is dropped, and ``receive`` reports that."""
        while data:
            size = lib.SSL_write(self._connection._ssl, data, len(data))
            if size <= 0:
                lib.ERR_clear_error()  # all connections share the queue of errors
                return
            data = data[size:]

    def shut_down(self) -> None:
        """Queue close_notify, without which many servers log an error."""
        if lib.SSL_shutdown(self._connection._ssl) < 0:
            lib.ERR_clear_error()

    def take_output(self) -> bytes:
        """Return the bytes to send to the server."""
        output = b""
        while (size := lib.BIO_read(self._connection._from_ssl, _buffer, _READ_BYTES)) > 0:
            output += _buffer_view[:size]
            if size < _READ_BYTES:
                break
        return output

    def _handshake(self) -> None:
        requests = self._context.certificate_requests
        result = lib.SSL_do_handshake(self._connection._ssl)
        self.wants_certificate |= self._context.certificate_requests > requests
        self.is_established = result == 1
        if not self.is_established:
            self._raise_unless_waiting(result)

    def _raise_unless_waiting(self, result: int) -> None:
        """Raise the ``SSL.Error`` of a call that has not succeeded, unless it only needs more input."""
        if lib.SSL_get_error(self._connection._ssl, result) != lib.SSL_ERROR_WANT_READ:
            self._connection._raise_ssl_error(self._connection._ssl, result)

    def _cause(self, error: SSL.Error) -> TlsCause:
        verify_result = lib.SSL_get_verify_result(self._connection._ssl) if self._context.verify else _Codes.OK
        if verify_result != _Codes.OK:
            return _VERIFY_CAUSES.get(verify_result, TlsCause.INVALID_CERTIFICATE)
        if self.wants_certificate:  # before TLS 1.3, the alert for a missing certificate is a general one
            return TlsCause.CLIENT_CERTIFICATE
        message = str(error)
        return next((cause for part, cause in _ERROR_CAUSES.items() if part in message), TlsCause.UNKNOWN)


def _packed_address(host: str) -> bytes | None:
    """The bytes of an IP address, or None for a host name."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except OSError:
        return None


def _require(result: int) -> None:
    if result != 1:
        raise RuntimeError("OpenSSL has refused a setting")
