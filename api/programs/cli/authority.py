"""A minimal certificate authority (CA), for clusters that have none."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CA_DAYS = 3650
BACKDATE = datetime.timedelta(days=1)
"""Certificates become valid this long before they are issued, because a clock may be off by a whole time zone."""


class KeyPair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


class CertificateAuthority:
    """Issues and revokes certificates."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, name: str) -> CertificateAuthority:
        """Create a self-signed CA with a new key."""
        key = ec.generate_private_key(ec.SECP256R1())
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        builder = _builder(name, key, CA_DAYS).issuer_name(_name(name)).add_extension(constraints, critical=True)
        builder = builder.add_extension(_usage(is_ca=True), critical=True)
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, issued: KeyPair) -> CertificateAuthority:
        """Load an existing CA. Raises ``ValueError``."""
        key = serialization.load_pem_private_key(issued.key, None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the key of the CA is not an elliptic curve key")
        return cls(x509.load_pem_x509_certificate(issued.certificate), key)

    @property
    def issued(self) -> KeyPair:
        """The CA's own certificate and key."""
        return _pem(self._certificate, self._key)

    def issue(self, name: str, hosts: Iterable[str] = (), days: int = 365) -> KeyPair:
        """Issue a server and client certificate for ``name`` that is also valid for ``hosts`` (names or IP
        addresses)."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = [_general_name(host) for host in dict.fromkeys((name, *hosts))]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = _builder(name, key, days).issuer_name(self._certificate.subject)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(_usage(is_ca=False), critical=True)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = builder.add_extension(signer, critical=False)
        return _pem(builder.sign(self._key, hashes.SHA256()), key)

    def revoke(self, certificate: bytes, previous_crl: bytes | None, earlier: bytes = b"") -> bytes:
        """Return ``previous_crl`` with ``certificate`` and the ``earlier`` certificates of this CA added.

        All are PEM. Raises ``ValueError``.
        """
        revoked = [x509.load_pem_x509_certificate(certificate)]
        if revoked[0].issuer != self._certificate.subject:
            raise ValueError("the certificate was signed by another CA")
        if earlier:
            revoked += [each for each in x509.load_pem_x509_certificates(earlier) if each.issuer == revoked[0].issuer]
        now = datetime.datetime.now(datetime.UTC)
        entries = {each.serial_number: each for each in x509.load_pem_x509_crl(previous_crl)} if previous_crl else {}
        for serial in (each.serial_number for each in revoked):
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
            entries.setdefault(serial, entry)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self._certificate.subject)
        builder = builder.last_update(now).next_update(now + datetime.timedelta(days=CA_DAYS))
        for entry in entries.values():
            builder = builder.add_revoked_certificate(entry)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def hosts_of(certificate: bytes) -> list[str]:
    """Return the names and IP addresses for which a PEM certificate is valid. Raises ``ValueError``."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]


def _builder(name: str, key: ec.EllipticCurvePrivateKey, days: int) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder().subject_name(_name(name)).public_key(key.public_key())
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(now - BACKDATE).not_valid_after(now + datetime.timedelta(days=days))
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)


def _usage(*, is_ca: bool) -> x509.KeyUsage:
    """Return the key usage extension. Python 3.13 and others reject a CA without the ``keyCertSign`` bit."""
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    plain = serialization.NoEncryption()
    encoded = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), encoded)
