"""Certificate checks for grpcio, which accepts weaker certificates and fewer key types than the HTTP server."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

RSA_BITS_MIN = 2048
_CURVES = ("secp256r1", "secp384r1")


def weakness(chain: bytes) -> str | None:
    """Return why the HTTP server (OpenSSL security level 2) would refuse a chain of PEM certificates, or None."""
    for certificate in x509.load_pem_x509_certificates(chain):
        key = certificate.public_key()
        if isinstance(key, rsa.RSAPublicKey) and key.key_size < RSA_BITS_MIN:
            return f"has an RSA key of {key.key_size} bits"
        is_root = certificate.issuer == certificate.subject  # a root is trusted as it is, whatever has signed it
        if not is_root and isinstance(certificate.signature_hash_algorithm, hashes.SHA1 | hashes.MD5):
            return "is signed with SHA-1 or MD5"
    return None


def has_supported_key(chain: bytes) -> bool:
    """Whether grpcio can complete a handshake with the first of these PEM certificates."""
    key = x509.load_pem_x509_certificates(chain)[0].public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        return key.curve.name in _CURVES
    return isinstance(key, rsa.RSAPublicKey)
