"""Secrets, definitions and a site for the tests of tokens and issuers in ``artemis apply``."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.applying import Site, write
from tests.support.http import NOW_MS
from tests.support.identity import jwk, sign

FILES = Path("access")
SECRETS = {name: f"s3cret-{name}-{'x' * 24}" for name in "ABC"}
CORP = {"name": "corp", "url": "urn:corp", "audiences": ["artemis"], "jwks": json.dumps({"keys": [jwk("k1")]})}
PEOPLE = {"name": "people", "right": "read", "issuer": "corp", "claims": {"groups": ["shop", "staff"], "team": "a"}}
ORDERS = {"name": "orders", "right": "register", "exact_services": ["Orders"], "secret": {"env": "A"}}
GATEWAY = {"name": "gateway", "read_keys": ["*"], "locks": ["a*"], "certificate": True, "ends_at": "2099-01-01T00:00Z"}


class SecretSite(Site):
    """Fails if a command prints a secret."""

    def run(self, line, code=0):
        printed = super().run(line, code)
        assert "s3cret" not in printed
        return printed

    def define(self, *tokens, issuers=(), **sections):
        write(FILES, set="access", tokens=tokens, issuers=issuers, **sections)

    def whoami(self, secret):
        """The names of the tokens of a secret or JWT. None if it is refused."""
        response = self.api.send("GET", "/api/whoami", headers=bearer(secret))
        return [each["id"] for each in response.json()["tokens"]] if response.status_code == 200 else None

    def create(self, name, **fields):
        """Create a token with a command, and return its secret."""
        return self.post("tokens/create", id=name, **fields)["token"]

    def token(self, name):
        return self.node.registry.tokens.get(name)


def bearer(secret):
    return {"authorization": f"Bearer {secret}"}


def jwt(**claims):
    return sign({"iss": "urn:corp", "aud": "artemis", "sub": "ann", "exp": NOW_MS // 1000 + 600, **claims})


def without(definition, *fields):
    return {name: value for name, value in definition.items() if name not in fields}


def secret_site(monkeypatch, capsys, directory):
    """A site that runs in ``directory``, with the variables of ``SECRETS``."""
    monkeypatch.chdir(directory)
    for name, value in SECRETS.items():
        monkeypatch.setenv(name, value)
    return SecretSite(monkeypatch, capsys)
