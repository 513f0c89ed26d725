"""An identity provider on loopback, and a node that trusts it."""

import json
import threading
import time
from collections.abc import Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from artemis.api.config.settings import HttpSettings
from tests.support.access import Site, bearer
from tests.support.http import snake_instance
from tests.support.secured_api import Lines

DISCOVERY = "/.well-known/openid-configuration"
CURVES = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}


@cache
def private_key(name, algorithm="ES256"):
    if algorithm in CURVES:
        return ec.generate_private_key(CURVES[algorithm]())
    if algorithm == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    return rsa.generate_private_key(65537, 2048) if algorithm == "RS256" else private_key(name, "RS256")


def jwk(name, algorithm="ES256", **fields):
    public = private_key(name, algorithm).public_key()
    return jwt.get_algorithm_by_name(algorithm).to_jwk(public, as_dict=True) | {"kid": name} | fields


def sign(claims, key="k1", algorithm="ES256", **headers):
    """Claims and headers that are None are left out."""
    payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
    headers = {name: value for name, value in {"kid": key, **headers}.items() if value is not None}
    return jwt.api_jws.encode(payload, private_key(key, algorithm), algorithm, headers)


class Provider:
    """Serves ``documents`` by path: JSON, bytes, an HTTP status, or an iterator over those. A context manager."""

    def __init__(self, tls=None, bearer=None):
        provider = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                provider.requests.append(self.path)
                found = 503 if provider.is_down else provider.documents.get(self.path, 404)
                if isinstance(found, Iterator):
                    found = next(found)
                if bearer is not None and self.headers["authorization"] != f"Bearer {bearer}":
                    found = 403
                self.send_response(found if isinstance(found, int) else 200)
                self.send_header("location", "/elsewhere")
                self.end_headers()
                self.wfile.write(found if isinstance(found, bytes) else json.dumps(found).encode())

            def log_message(self, *_args):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}"
        self.documents = {DISCOVERY: {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}}
        self.requests = []
        self.is_down = False
        self.publish("k1")

    def publish(self, *names):
        self.documents["/keys"] = {"keys": [jwk(name) for name in names]}

    def issue(self, seconds=600, key="k1", **claims):
        """A JWT for a node with the real clock."""
        return sign({"iss": self.url, "aud": "artemis", "sub": "pod", "exp": time.time() + seconds, **claims}, key)

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.005,), daemon=True).start()
        return self

    def __exit__(self, *_exc):
        self._server.shutdown()
        self._server.server_close()


class Company(Site):
    """A node with an admin, and the issuer ``corp`` with the fixed key ``k1``."""

    def __init__(self, mode="enforce", **settings):
        self.lines = Lines()
        # The timeout leaves room for a fetch on a busy machine.
        super().__init__(
            mode,
            audit=self.lines,
            http=HttpSettings(consul=True, region_id="local", request_timeout_ms=20_000),
            **settings,
        )
        self.admin_secret = self.token("admin")
        self.issuer_url = "urn:corp"
        assert self.add_issuer(jwks={"keys": [jwk("k1")]}).status_code == 200

    def call(self, secret, path, body=None, method=None, **options):
        method = method or ("GET" if body is None else "POST")
        return self.ask(
            path if path.startswith("/") else f"/api/{path}", body, method=method, **bearer(secret), **options
        )

    def admin(self, path, body=None):
        return self.call(self.admin_secret, path, body)

    def add_issuer(self, **fields):
        issuer = {"name": "corp", "url": self.issuer_url, "audiences": ["artemis"], "force": True}
        return self.admin("issuers/add", issuer | fields)

    def create(self, name, right="read", **fields):
        response = self.admin("tokens/create", {"id": name, "right": right, "force": True, **fields})
        assert response.status_code == 200, response.text
        return response.json().get("token")

    def grant(self, name, right="read", claims=(("groups", "shop"),), issuer="corp", **fields):
        self.create(
            name, right, issuer=issuer, claims=[{"name": key, "value": value} for key, value in claims], **fields
        )

    def listed(self, name):
        return next(each for each in self.admin("tokens").json()["tokens"] if each["id"] == name)

    def claims(self, **claims):
        standard = {"iss": self.issuer_url, "aud": "artemis", "sub": "ann", "exp": self.now_ms // 1000 + 600}
        return standard | {"groups": ["staff", "shop"]} | claims

    def jwt(self, key="k1", **claims):
        return sign(self.claims(**claims), key)

    def status(self, secret):
        return self.call(secret, "services").status_code

    def registers(self, secret, service_id, instance_id="a", **fields):
        response = self.call(
            secret, "registry/register", {"instances": [snake_instance(service_id, instance_id, **fields)]}
        )
        return response.status_code == 200 and not response.json().get("failed_instances")
