"""The node's certificate and trusted CAs, loaded from files that may change while the node runs.

A connection keeps the ``SSLContext`` it was opened with, so new files affect only new connections. A reload builds new
contexts instead of modifying the old ones, which would keep the previous CAs and resume sessions that those allowed.

A reload is rejected if clients or peers would refuse the new certificate. A host name or chain that the previous
certificate failed in the same way is tolerated, as behind a proxy. With TLS between members, the previous CAs must also
verify the new certificate, and the new CAs the previous one, because members reload at different times.
"""

from __future__ import annotations

import logging
import math
import ssl
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

from artemis.common.text_files import PEM_BYTES_MAX, pem_problem
from artemis.consensus.tls.validation import client_error, link_error
from artemis.errors import InvalidInput

if TYPE_CHECKING:
    from cryptography import x509

logger = logging.getLogger(__name__)

ClientCertificates = Literal["ignored", "accepted", "required"]
_CRL_HEADER = b"-----BEGIN X509 CRL-----"
_VERIFY = {"ignored": ssl.CERT_NONE, "accepted": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}


class TlsFiles(NamedTuple):
    """Paths of the PEM files."""

    cert_file: Path
    """The node's certificate, followed by any intermediate CAs."""
    key_file: Path
    ca_file: Path | None
    """CAs that sign the certificates of peers and clients. None means the system's CAs."""
    crl_file: Path | None = None
    """Certificate revocation lists."""


class TlsPolicy(NamedTuple):
    """The settings that decide how the certificate is used, and therefore what it must contain."""

    clients: ClientCertificates = "ignored"
    node_id: str | None = None
    """The name that peers expect. None if connections between members do not use TLS."""
    host: str | None = None
    """The name that clients expect. None if the advertised URL is not HTTPS."""


class Contexts(NamedTuple):
    """The SSL contexts built from one version of the files."""

    server: ssl.SSLContext
    """Accepts HTTP clients."""
    listener: ssl.SSLContext
    """Accepts other members. Neither it nor ``dialer`` checks names: the handshake between members does."""
    dialer: ssl.SSLContext
    not_after: float
    """Unix time at which the certificate or its CA expires, whichever is earlier."""
    leaf: bytes
    """The node's own certificate, in DER."""

    @property
    def cas(self) -> list[bytes]:
        """The certificates of ``ca_file``, in DER."""
        return self.listener.get_ca_certs(binary_form=True)


class Certificates:
    """The active TLS contexts of a node. ``reload`` replaces them only with ones that work."""

    def __init__(self, files: TlsFiles, policy: TlsPolicy | None = None) -> None:
        """Raises ``InvalidInput``, whose field is the name of the setting to fix."""
        self._files = files
        self.policy = policy or TlsPolicy()
        self.contents = _read(files)
        self.current = _load(files, self.contents, self.policy.clients)
        self.lacks_host = _lacks_host(self.current, self.policy)
        """Whether the active certificate does not name the advertised host."""
        self.error: str | None = None
        """Why the last reload was rejected, or None if it succeeded."""
        self.failures = 0
        """The number of rejected reloads."""
        self.client_errors = 0
        """The number of client connections closed by a TLS error."""

    def problems(self) -> list[str]:
        """Return the reasons why clients or peers would reject the active certificate."""
        found = _problems(self.current, self.policy)
        found.pop("chain", None)  # clients may well trust a CA that this node does not know
        return [f"tls_cert_file: {problem}" for problem in found.values()]

    def reload(self, policy: TlsPolicy | None = None) -> None:
        """Apply changed files and a changed policy together, or keep both as they are and set ``error``.

        Blocks on the disk, so call it in a thread.
        """
        policy = policy or self.policy
        try:
            contents = _read(self._files)
            if (contents, policy) != (self.contents, self.policy):
                candidate = _load(self._files, contents, policy.clients)
                self._validate(candidate, policy, files_changed=contents != self.contents)
                if (contents, policy.clients) != (self.contents, self.policy.clients):
                    self.current = candidate
                    logger.info("new connections use the changed certificate files")
                self.contents, self.policy = contents, policy
                self.lacks_host = _lacks_host(candidate, policy)
        except InvalidInput as exc:
            self.reject(str(exc))
        else:
            self.error = None

    def reject(self, reason: str) -> None:
        """Record and log a reload that was not applied."""
        self.failures += 1
        self.error = reason
        logger.error("certificate reload rejected; the previous certificate stays in use: %s", reason)

    def client_failed(self, error: ssl.SSLError) -> None:
        self.client_errors += 1
        logger.debug("a client connection failed with a TLS error: %s", error)

    def _validate(self, candidate: Contexts, policy: TlsPolicy, *, files_changed: bool) -> None:
        before, after = _problems(self.current, self.policy), _problems(candidate, policy)
        for check, problem in after.items():
            # Behind a proxy, or with a CA that only the clients know, a working certificate fails the ``host`` or
            # ``chain`` check. Tolerate such a failure if the active certificate has it too, so that it can be renewed.
            # If only the settings change, tolerate every existing problem.
            tolerated = check == "host" or (check == "chain" and before.get(check) == problem) or not files_changed
            if not (tolerated and check in before):
                raise InvalidInput("tls_cert_file", problem)
        if self.policy.node_id is None or policy.node_id is None or "link" in before:
            return
        # The other members probably still use the old CAs, so the old and the new files must trust each other.
        old, new = self.current, candidate
        for server, cas in ((new.server, old.cas), (old.server, new.cas)):
            if old.cas != new.cas and (error := client_error(server, cas)):
                steps = "first add the new CA on every member, then replace the certificates, then remove the old CA"
                raise InvalidInput("tls_ca_file", f"would cut off members with the previous files ({error}); {steps}")


def _problems(contexts: Contexts, policy: TlsPolicy) -> dict[str, str]:
    """Return a description of each failed check, by the name of the check."""
    found: dict[str, str] = {}
    if policy.node_id is not None and (error := link_error(contexts.dialer, contexts.listener, policy.node_id)):
        found["link"] = f"other members would reject it: {error}"
    # Use the certificate as its own trust anchor, to check its dates, usage and names regardless of who signed it.
    if error := client_error(contexts.server, [contexts.leaf]):
        found["leaf"] = f"clients would reject it: {error}"
    elif _lacks_host(contexts, policy):
        found["host"] = f"clients would reject it: it does not name the advertised host {policy.host}"
    if error := client_error(contexts.server, contexts.cas, system_cas=True):
        found["chain"] = f"neither tls_ca_file nor the system's CAs verify it: {error}"
    return found


def _lacks_host(contexts: Contexts, policy: TlsPolicy) -> bool:
    """Whether clients would reject the certificate only because it does not name the advertised host."""
    if policy.host is None or not client_error(contexts.server, [contexts.leaf], host=policy.host):
        return False
    return not client_error(contexts.server, [contexts.leaf])


def _read(files: TlsFiles) -> list[bytes]:
    contents = []
    for field, path in zip(files._fields, files, strict=True):
        if path is None:
            contents.append(b"")
            continue
        try:
            with path.open("rb") as file:
                contents.append(file.read(PEM_BYTES_MAX + 1))
        except OSError as exc:
            raise InvalidInput(f"tls_{field}", f"cannot be read: {exc.strerror}") from exc
        if len(contents[-1]) > PEM_BYTES_MAX:
            raise InvalidInput(f"tls_{field}", f"must have at most {PEM_BYTES_MAX} bytes")
    return contents


def _load(files: TlsFiles, contents: list[bytes], clients: ClientCertificates) -> Contexts:
    # OpenSSL reads the files again by path, so make sure that it saw the same ``contents``.
    try:
        contexts = _build_contexts(files, contents, clients)
    except InvalidInput as exc:
        # OpenSSL reports an unreadable certificate like a mismatched key, so check both files after a key error.
        suspects = ("tls_cert_file", exc.field) if exc.field == "tls_key_file" else (exc.field,)
        for field, content in zip(files._fields, contents, strict=True):
            if f"tls_{field}" in suspects and (problem := pem_problem(content)):
                raise InvalidInput(f"tls_{field}", problem) from exc
        raise
    except OSError as exc:
        raise InvalidInput("tls_cert_file", f"cannot be loaded: {exc}") from exc
    if _read(files) != contents:
        raise InvalidInput("tls_cert_file", "the files changed while they were read")
    return contexts


def _build_contexts(files: TlsFiles, contents: list[bytes], clients: ClientCertificates) -> Contexts:
    # Imported here because it takes 20 ms, which nodes without TLS need not pay.
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    try:
        chain = x509.load_pem_x509_certificates(contents[0])
    except (ValueError, x509.InvalidVersion) as exc:
        raise InvalidInput("tls_cert_file", "has no PEM certificate") from exc
    try:
        dialer = ssl.create_default_context(cafile=files.ca_file)
    except ssl.SSLError as exc:
        raise InvalidInput("tls_ca_file", "has no PEM certificates") from exc
    dialer.check_hostname = False
    # From Python 3.13 on, the default would refuse certificates that worked before, such as a CA without key usage.
    dialer.verify_flags &= ~ssl.VERIFY_X509_STRICT
    server, listener = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for _ in range(2))
    server.verify_mode, listener.verify_mode = _VERIFY[clients], ssl.CERT_REQUIRED
    server.set_alpn_protocols(["http/1.1"])
    for context in (server, listener):
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
        if files.ca_file is not None:
            context.load_verify_locations(cafile=files.ca_file)
    for context in (server, listener, dialer):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            # The empty password stops OpenSSL from prompting for one at the terminal.
            context.load_cert_chain(files.cert_file, files.key_file, password="")
        except ssl.SSLError as exc:
            rule = f"is not a PEM key without a password that belongs to tls_cert_file ({exc.reason or exc})"
            raise InvalidInput("tls_key_file", rule) from exc
    if files.crl_file is not None:
        server.sslobject_class = listener.sslobject_class = dialer.sslobject_class = _crl_checker(contents[3])
    ca_expiries = [ssl.cert_time_to_seconds(str(each["notAfter"])) for each in listener.get_ca_certs()]
    not_after = min(
        *(each.not_valid_after_utc.timestamp() for each in chain),
        _issuers_not_after(chain[-1], listener.get_ca_certs(binary_form=True)),
        max(ca_expiries, default=math.inf),  # covers CAs that sign only client certificates
    )
    return Contexts(server, listener, dialer, not_after, chain[0].public_bytes(Encoding.DER))


def _issuers_not_after(certificate: x509.Certificate, cas: list[bytes]) -> float:
    """Return the Unix time until which ``cas`` (DER) can verify ``certificate``. Infinite if none of them signed it.

    While a CA is being replaced, the file also holds its successor, which often has the same name. So only the
    signature tells which of them counts.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

    expiries = []
    for der in cas:
        try:
            ca = x509.load_der_x509_certificate(der)
            certificate.verify_directly_issued_by(ca)
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
            continue
        expiry = ca.not_valid_after_utc.timestamp()
        if ca.issuer != ca.subject:  # an intermediate CA depends on its own issuer
            expiry = min(expiry, _issuers_not_after(ca, [other for other in cas if other != der]))
        expiries.append(expiry)
    return max(expiries, default=math.inf)


class RevocationLists:
    """The certificates that the lists in ``tls_crl_file`` revoke.

    OpenSSL's own check rejects every certificate when a list is out of date or a CA has none, so a stale file would
    stop the cluster. Here a list stays valid until it is replaced.
    """

    def __init__(self, lists: bytes) -> None:
        """``lists``: the content of the file. Raises ``InvalidInput``."""
        from cryptography import x509

        self._serials: defaultdict[x509.Name, set[int]] = defaultdict(set)
        try:
            for part in lists.split(_CRL_HEADER)[1:]:
                found = x509.load_pem_x509_crl(_CRL_HEADER + part)
                self._serials[found.issuer].update(entry.serial_number for entry in found)
        except ValueError:
            self._serials.clear()
        if not self._serials:
            raise InvalidInput("tls_crl_file", "has no PEM revocation lists")

    def covers(self, der: bytes) -> bool:
        """Whether a certificate is revoked."""
        from cryptography import x509

        certificate = x509.load_der_x509_certificate(der)
        return certificate.serial_number in self._serials.get(certificate.issuer, ())


def _crl_checker(lists: bytes) -> type[ssl.SSLObject]:
    """Return an ``SSLObject`` class that rejects revoked certificates. Raises ``InvalidInput``."""
    revoked = RevocationLists(lists)

    class CrlCheckingObject(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            der = self.getpeercert(binary_form=True)
            if der is not None and revoked.covers(der):
                error = ssl.SSLCertVerificationError(1, text := "certificate revoked")
                error.verify_message = text
                raise error

    return CrlCheckingObject
