"""Gives each application of a fleet its own JWT, with the size and algorithm of a Kubernetes service-account token."""

from __future__ import annotations

import time
import uuid
from functools import cache

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from jepsen_lite.cluster import Cluster

FILE_NAME = "jwts.txt"
"""In the directory of a cluster: one line for each application."""
ISSUER = "https://kubernetes.default.svc.cluster.local"
KEY_ID = "k" * 43


def use_jwts(cluster: Cluster, applications: int) -> None:
    """Make a secure cluster accept the JWTs of a fleet, and store them for the load generator."""
    key = RSAAlgorithm.to_jwk(_private_key().public_key(), as_dict=True) | {"kid": KEY_ID}
    cluster.manage(
        "/api/issuers/add", {"name": "pods", "url": ISSUER, "audiences": ["artemis"], "jwks": {"keys": [key]}}
    )
    claims = [{"name": "/kubernetes.io/namespace", "value": "shop"}]
    cluster.manage("/api/tokens/create", {"id": "pods", "right": "register", "issuer": "pods", "claims": claims})
    (cluster.directory / FILE_NAME).write_text("\n".join(map(_jwt_of, range(applications))))


@cache
def _private_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, 2048)


def _jwt_of(number: int) -> str:
    now = int(time.time())
    objects = {
        kind: {"name": f"{kind}-{number}", "uid": str(uuid.uuid4())} for kind in ("node", "pod", "serviceaccount")
    }
    claims = {
        "iss": ISSUER,
        "aud": ["artemis"],
        "sub": f"system:serviceaccount:shop:serviceaccount-{number}",
        "iat": now,
        "nbf": now,
        "exp": now + 3_600,
        "jti": str(uuid.uuid4()),
        "kubernetes.io": {"namespace": "shop", **objects},
    }
    return jwt.encode(claims, _private_key(), "RS256", {"kid": KEY_ID})
