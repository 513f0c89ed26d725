"""Artemis behaves like a real Consul agent, and the comparison would notice if it did not."""

import json
import time

import pytest

from jepsen_lite.waiting import eventually
from tests.differential.consul import servers
from tests.differential.consul.comparison import allowed, assert_same
from tests.differential.consul.key_machine import KeyMachine
from tests.differential.consul.machine import ConsulMachine
from tests.differential.consul.token_machine import TokenMachine, servers_with_tokens
from tests.differential.harness import run

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory = tmp_path_factory.mktemp("consul")
    with servers.consul(directory) as consul, servers.artemis(directory) as artemis, servers.check_target() as target:
        yield consul, artemis, target


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("rounds", [3, 2])
def test_generated_calls_show_no_difference(pair, rounds):
    assert run(lambda: ConsulMachine(*pair), seed=1, seconds=600, rounds=rounds).steps > 50


def test_generated_calls_for_keys_and_sessions_show_no_difference(pair):
    assert run(lambda: KeyMachine(*pair[:2]), seed=1, seconds=600, rounds=2).steps > 50


def test_generated_calls_with_tokens_show_no_difference(tmp_path):
    with servers_with_tokens(tmp_path) as (consul, artemis, secrets):
        assert run(lambda: TokenMachine(consul, artemis, secrets), seed=1, seconds=600, rounds=2).steps > 50
        # A token with more permissions than its equivalent is noticed.
        wrong = secrets | {"web": (secrets["web"][0], secrets["admin"][1])}
        with pytest.raises(AssertionError, match="Consul: "):
            run(lambda: TokenMachine(consul, artemis, wrong), seed=1, seconds=600)


def test_a_session_expires_after_twice_its_ttl_and_its_lock_delay_follows(pair):
    began = time.monotonic()
    machine = KeyMachine(*pair[:2])

    def put(path, query=None, **body):
        return machine.both("PUT", path, query, body)[0]

    short, lasting = (put("session/create", TTL=ttl, LockDelay="2s").body["ID"] for ttl in ("10s", "1h"))
    assert put("kv/expiring", {"acquire": short}).body is True
    contenders = dict(zip(pair[:2], (lasting, machine.correspondence.for_artemis(lasting)), strict=True))
    while contenders:
        for server, session in list(contenders.items()):
            if server.call("PUT", "kv/expiring", {"acquire": session}).body:
                assert time.monotonic() - began >= 22
                del contenders[server]
        assert time.monotonic() - began < 120
        time.sleep(0.1)
    assert put(f"session/renew/{short}").status == 404


def test_transactions_on_the_catalog_have_the_same_results(pair):
    machine = ConsulMachine(*pair)
    node = {"Node": "ext-1", "Address": "127.0.0.5", "Meta": {"rack": "a"}}
    service = {"ID": "web-1", "Service": "web", "Port": 80, "Tags": ["blue"]}
    check = {"Node": "ext-1", "CheckID": "ping", "Name": "ping", "Status": "passing", "ServiceID": "web-1"}

    def of_all(verb, **changed):
        return [
            {"Node": {"Verb": verb, "Node": node | changed}},
            {"Service": {"Verb": verb, "Node": "ext-1", "Service": service | changed}},
            {"Check": {"Verb": verb, "Check": check | changed}},
        ]

    def transact(operations):
        """Returns the status."""
        theirs, ours = (server.call("PUT", "txn", body=operations) for server in pair[:2])
        if theirs.status == ours.status == 409 and allowed("error-texts"):
            for error in (*theirs.body["Errors"], *ours.body["Errors"]):
                del error["What"]
        for response in (theirs, ours):
            response.body.pop("LastContact", None)
        assert_same("txn", theirs, ours)
        machine.both("GET", "health/service/web")
        return theirs.status

    key = {"KV": {"Verb": "set", "Key": "with-catalog"}}
    assert transact(of_all("get")) == 409
    assert transact([*of_all("set"), {"KV": {"Verb": "get", "Key": "missing"}}]) == 409
    assert transact([*of_all("set"), key]) == 200
    assert transact(of_all("get")) == 200
    for verb in ("cas", "delete-cas"):
        assert transact(of_all(verb, ModifyIndex=10**9)) == 409
    assert transact(of_all("delete")[::-1]) == 200
    assert transact(of_all("cas", ModifyIndex=0)) == 200


@pytest.mark.parametrize(("size", "status"), [(512 * 1024, 200), (512 * 1024 + 1, 413)])
def test_values_have_the_same_limit(pair, size, status):
    assert KeyMachine(*pair[:2]).both("PUT", "kv/large", body=b"x" * size)[0].status == status


def test_probes_reach_the_same_verdicts(pair):
    machine, target = ConsulMachine(*pair), pair[2]
    checks = {
        "passing": {"HTTP": f"http://{target}/204"},
        "warning": {"HTTP": f"http://{target}/429"},
        "critical": {"HTTP": f"http://{target}/503", "Status": "passing"},
        "tcp": {"TCP": target},
    }
    sent = [{"CheckID": name, "Interval": "1s", **check} for name, check in checks.items()]
    for server in pair[:2]:
        assert server.call("PUT", "agent/service/register", body={"Name": "web", "Checks": sent}).status == 200

    def settled():
        found = {each["CheckID"]: each["Status"] for each in machine.both("GET", "health/checks/web").body}
        assert found == {"passing": "passing", "warning": "warning", "critical": "critical", "tcp": "passing"}

    eventually(settled, "both servers have probed")


class Altered:
    """A server with a planted difference: text is replaced in its requests or in its responses."""

    def __init__(self, server, where, old, new):
        self.port, self._server, self._where, self._old, self._new = server.port, server, where, old, new

    def _altered(self, where, value):
        return json.loads(json.dumps(value).replace(self._old, self._new)) if where == self._where else value

    def call(self, method, path, query=(), body=None):
        query = list(query.items() if isinstance(query, dict) else query)
        path, query = self._altered("request", [path, query])
        body = body if isinstance(body, bytes) else self._altered("request", body)
        response = self._server.call(method, path, [tuple(each) for each in query], body)
        return response._replace(body=self._altered("response", response.body))


PLANTED = {
    "tags are merged": ("request", '"env=b"', '"env=a"'),
    "a weight is lost": ("response", '"Passing": 3', '"Passing": 1'),
    "a tagged address is lost": ("response", '"wan_ipv4": {', '"other": {'),
    "filters are ignored": ("request", '["filter", ', '["unheard", '),
    "maintenance mode is not enabled": ("request", '["enable", "', '["enable", "false"], ["unheard", "'),
    "a warning is critical": ("response", '"Status": "warning"', '"Status": "critical"'),
}


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_difference_is_found(pair, name):
    consul, artemis, target = pair
    altered = Altered(artemis, *PLANTED[name])
    with pytest.raises(AssertionError, match="Consul: "):
        run(lambda: ConsulMachine(consul, altered, target), seed=1, seconds=900)


PLANTED_FOR_KEYS = {
    "cas is ignored": ("request", '["cas", ', '["unheard", '),
    "there is no lock-delay": ("request", '"LockDelay": "60s"', '"LockDelay": "0s"'),
}


@pytest.mark.ci_sample(1)
@pytest.mark.tools
@pytest.mark.parametrize("name", PLANTED_FOR_KEYS)
def test_a_planted_difference_of_keys_is_found(pair, name):
    consul, artemis, _ = pair
    altered = Altered(artemis, *PLANTED_FOR_KEYS[name])
    with pytest.raises(AssertionError, match="Consul: "):
        run(lambda: KeyMachine(consul, altered), seed=1, seconds=900)
