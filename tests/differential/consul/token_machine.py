"""Sends the same calls with equivalent tokens to Artemis under ``enforce``, and to a Consul that denies by default."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from jepsen_lite.cluster import HOST
from tests.differential.consul import servers
from tests.differential.consul.comparison import allowed, assert_same
from tests.differential.consul.servers import Response, Server
from tests.differential.consul.strategies import one_of
from tests.differential.harness import Difference, DifferentialMachine
from tests.support.consul_keys import kv

UNKNOWN = "0badf00d-0000-4000-8000-000000000000"
STATUS = ("status/leader", "status/peers", "catalog/datacenters")
READ_ALL = (
    'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }'
)
OWN_KEYS = 'key_prefix "own/" { policy = "write" } key_prefix "shared/" { policy = "read" }'


class Equivalent(NamedTuple):
    """The same permissions as a policy of Consul, and as the fields of a token of Artemis."""

    rules: str
    fields: dict


TOKENS = {
    "reader": Equivalent(READ_ALL, {"right": "read"}),
    "web": Equivalent(
        f'{READ_ALL} {OWN_KEYS} service "web" {{ policy = "write" }}',
        {"right": "register", "exact_services": ["web"], "write_keys": ["own/"], "read_keys": ["shared/"]},
    ),
    "keys": Equivalent(OWN_KEYS, {"right": "none", "write_keys": ["own/"], "read_keys": ["shared/"]}),
}
CALLERS = one_of("none", "unknown", "admin", "reader", "web", "web", "keys")
SERVICES = one_of("web", "db")
KEYS = one_of("own/a", "own/b/c", "shared/a", "secret/a", "own/missing", "secret/missing")
LOOKUPS = one_of(
    *STATUS,
    *("catalog/services", "catalog/services?stale", "catalog/nodes", "health/state/any"),
    *("agent/self", "agent/services", "agent/checks"),
    *(f"{path}/{name}" for path in ("health/service", "catalog/service", "health/checks") for name in ("web", "db")),
)
Secrets = dict[str, tuple[str | None, str | None]]
"""By caller, the secret for Consul and that for Artemis."""


@contextlib.contextmanager
def servers_with_tokens(directory: Path) -> Iterator[tuple[Server, Server, Secrets]]:
    """Start both servers, and create ``TOKENS``."""
    with servers.consul(directory, enforce=True) as consul, servers.artemis(directory, enforce=True) as artemis:
        secrets: Secrets = {"none": (None, None), "unknown": (UNKNOWN, UNKNOWN), "admin": (consul.token, artemis.token)}
        for name, (rules, fields) in TOKENS.items():
            assert consul.call("PUT", "acl/policy", body={"Name": name, "Rules": rules}).status == 200
            theirs = consul.call("PUT", "acl/token", body={"Policies": [{"Name": name}]}).body["SecretID"]
            url, admin = f"http://{HOST}:{artemis.port}/api/tokens/create", {"x-consul-token": artemis.token}
            ours = httpx.post(url, json={"id": name, **fields}, headers=admin, timeout=30).raise_for_status()
            secrets[name] = theirs, ours.json()["token"]
        yield consul, artemis, secrets


def _is_denied_or_empty(response: Response) -> bool:
    return response.status == 403 or not response.body


def _results_only(response: Response) -> Response:
    """Reduce the response to a transaction to its results. Only those depend on the token."""
    body = response.body
    return response._replace(body=body["Results"]) if isinstance(body, dict) and "Results" in body else response


class TokenMachine(DifferentialMachine):
    def __init__(self, consul: Server, artemis: Server, secrets: Secrets) -> None:
        super().__init__()
        self.servers, self.secrets = (consul, artemis), secrets
        for server, secret in zip(self.servers, secrets["admin"], strict=True):
            server.token = secret
            servers.empty(server)

    def both(self, caller: str, method: str, target: str, body=None) -> None:
        note(f"{caller}: {method} {target} {body}")
        path, _, flag = target.partition("?")
        responses = []
        for server, secret in zip(self.servers, self.secrets[caller], strict=True):
            server.token = secret
            responses.append(_results_only(server.call(method, path, {flag: ""} if flag else {}, body)))
        theirs, ours = responses
        if ours.status not in (401, 403):
            assert_same(path, theirs, ours)
        elif not self._is_same_denial(caller, path, theirs, ours):
            raise Difference(f"{caller} {path}: {theirs.status} / {ours.status}", f"Consul: {theirs}\nArtemis: {ours}")

    def _is_same_denial(self, caller: str, path: str, theirs: Response, ours: Response) -> bool:
        if caller == "none" and allowed("anonymous"):
            return ours.status == 401 and _is_denied_or_empty(theirs)
        if ours.status != 403:
            return False
        if caller == "unknown":
            return theirs.status == 403 and all("ACL not found" in str(each.body) for each in (theirs, ours))
        if path == "txn" and allowed("txn-errors"):
            return theirs.status == 409 or _is_denied_or_empty(theirs)
        if caller == "keys" and not path.startswith("kv/") and allowed("anonymous"):
            return _is_denied_or_empty(theirs)
        return theirs.status == 403

    def write(self, caller: str, method: str, target: str, body=None) -> None:
        self.both(caller, method, target, body)
        for listing in "agent/services", "health/state/any", "kv/?recurse":
            self.both("admin", "GET", listing)

    @initialize()
    def fill(self):
        for name in "web", "db":
            self.register("admin", name, 1)
        for key in "own/a", "shared/a", "secret/a":
            self.put_key("admin", key, b"first")

    @rule(caller=CALLERS, paths=st.lists(LOOKUPS, min_size=2, max_size=4))
    def look_up(self, caller, paths):
        for target in paths:
            self.both(caller, "GET", target)

    @rule(caller=CALLERS, name=SERVICES, port=one_of(1, 2))
    def register(self, caller, name, port):
        self.write(caller, "PUT", "agent/service/register", {"Name": name, "Port": port, "Check": {"TTL": "1h"}})

    @rule(
        caller=CALLERS, name=SERVICES, call=one_of("check/pass/service:", "check/fail/service:", "service/deregister/")
    )
    def change_service(self, caller, name, call):
        self.register("admin", name, 1)
        self.write(caller, "PUT", f"agent/{call}{name}")

    @rule(caller=CALLERS, key=KEYS, flag=one_of("", "?raw"))
    def get_key(self, caller, key, flag):
        self.both(caller, "GET", f"kv/{key}{flag}")

    @rule(caller=CALLERS, prefix=one_of("own/", "own/b", "shared/", "secret/", "s", ""), flag=one_of("recurse", "keys"))
    def list_keys(self, caller, prefix, flag):
        self.both(caller, "GET", f"kv/{prefix}?{flag}")

    @rule(caller=CALLERS, key=KEYS, value=one_of(b"1", b"2"))
    def put_key(self, caller, key, value):
        self.write(caller, "PUT", f"kv/{key}", value)

    @rule(caller=CALLERS, keys=KEYS | one_of("own/?recurse", "shared/?recurse", "?recurse"))
    def delete_keys(self, caller, keys):
        self.write(caller, "DELETE", f"kv/{keys}")

    @rule(caller=CALLERS, keys=st.lists(KEYS, min_size=1, max_size=2, unique=True))
    def transact(self, caller, keys):
        self.write(caller, "PUT", "txn", [kv("set", key, b"3") for key in keys])
