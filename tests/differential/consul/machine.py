"""Sends the same calls to Consul and Artemis, and compares each response and the state after each write."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from urllib.parse import quote

from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.differential.consul import servers, token_machine
from tests.differential.consul import strategies as calls
from tests.differential.consul.comparison import allowed, assert_same
from tests.differential.consul.key_machine import KeyMachine
from tests.differential.consul.servers import NODE, Response, Server
from tests.differential.consul.strategies import one_of, rarely
from tests.differential.harness import DifferentialMachine

STATE = ("agent/services", "agent/checks", "catalog/services", "catalog/nodes", "health/state/any")
NAMES = calls.SERVICE_NAMES | one_of("WEB", "probed", "nothing")
READS = {
    # path: what ends it, the kind of its filter, and which of tag, node-meta and passing it takes
    "health/service/": (NAMES, "health", ("tag", "node-meta", "passing")),
    "catalog/service/": (NAMES, "catalog", ("tag", "node-meta")),
    "health/checks/": (NAMES, "check", ("node-meta",)),
    "health/state/": (calls.STATUSES | one_of("any", "unknown", "maintenance"), "check", ("node-meta",)),
    "health/node/": (calls.NODE_NAMES, "check", ()),
    "catalog/node/": (calls.NODE_NAMES, "service", ()),
    "catalog/node-services/": (calls.NODE_NAMES, "service", ()),
    "catalog/nodes": (None, "node", ("node-meta",)),
    "catalog/services": (None, None, ("node-meta",)),
}


class ConsulMachine(DifferentialMachine):
    def __init__(self, consul: Server, artemis: Server, target: str) -> None:
        super().__init__()
        self.consul, self.artemis, self.target = consul, artemis, target
        for server in (consul, artemis):
            servers.empty(server)

    def both(self, method: str, path: str, query=(), body=None) -> Response:
        """Make a call on both servers and compare. Returns the response of Consul."""
        try:
            theirs, ours = (each.call(method, quote(path), query, body) for each in (self.consul, self.artemis))
            assert_same(path, theirs, ours)
        except (AssertionError, OSError) as exc:
            exc.add_note(f"in {method} {path} {query} {body}")
            raise
        return theirs

    def write(self, path: str, query=(), body=None) -> Response:
        note(f"PUT {path} {query} {body}")
        response = self.both("PUT", path, query, body)
        for listing in STATE:
            self.both("GET", listing)
        for name in self.consul.call("GET", "catalog/services").body if response.status == 200 else ():
            self.both("GET", f"health/service/{name}")
        return response

    def known(self, data, listing: str, anything):
        """Mostly an id that the agent has."""
        ids = sorted(each for each in self.consul.call("GET", listing).body if not each.startswith("_"))
        choice, other = data.draw(st.integers(0, 23)), data.draw(anything)
        return ids[choice % len(ids)] if ids and choice < 20 else other

    # The agent

    @initialize(first=calls.agent_services(), second=calls.agent_services(), external=calls.catalog_registrations())
    def fill(self, first, second, external):
        self.register_service(first, None, respell=False)
        self.register_service(second, None, respell=False)
        self.register_in_catalog(external)

    @rule(body=calls.agent_services(), replace=one_of(None, None, "", "true", "false"), respell=st.booleans())
    def register_service(self, body, replace, respell):
        service_id = body.get("ID") or body["Name"]
        former = self.consul.call("GET", "agent/services").body.get(service_id)
        if former is not None:
            retagged = (former["Service"], former["Tags"]) != (body["Name"], body.get("Tags") or [])
            if retagged and allowed("stale-checks"):
                replace = "true"
            if replace in ("", "true") and allowed("replace-checks"):
                self.write(f"agent/service/maintenance/{service_id}", {"enable": "false"})
            if former["EnableTagOverride"] or body.get("EnableTagOverride"):
                allowed("tag-override")
                self.write(f"agent/service/deregister/{service_id}")
        query = {} if replace is None else {"replace-existing-checks": replace}
        self.write("agent/service/register", query, calls.respelled(body) if respell else body)

    @rule(data=st.data())
    def register_probed_service(self, data):
        self.write("agent/service/register", body=data.draw(calls.probed_services(self.target)))

    @rule(data=st.data())
    def deregister_service(self, data):
        self.write(f"agent/service/deregister/{self.known(data, 'agent/services', calls.SERVICE_IDS)}")

    @rule(body=calls.agent_checks(), respell=st.booleans())
    def register_check(self, body, respell):
        self.write("agent/check/register", body=calls.respelled(body) if respell else body)

    @rule()
    def register_script_check(self):
        allowed("refused-checks")  # so the id is one that nothing else uses
        self.write("agent/check/register", body={"Name": "script", "Args": ["true"], "Interval": "1h"})

    @rule(data=st.data())
    def deregister_check(self, data):
        self.write(f"agent/check/deregister/{self.known(data, 'agent/checks', calls.CHECK_IDS)}")

    @rule(data=st.data(), verb=one_of("pass", "warn", "fail", "update"), text=calls.TEXT)
    def report(self, data, verb, text):
        check_id = self.known(data, "agent/checks", calls.CHECK_IDS)
        body = {"Status": data.draw(rarely(calls.STATUSES, one_of("fine", ""))), "Output": text}
        before = self.consul.call("GET", "agent/checks").body.get(check_id)
        self.write(f"agent/check/{verb}/{check_id}", *(((), body) if verb == "update" else ({"note": text},)))
        theirs, ours = (each.call("GET", "agent/checks").body.get(check_id) for each in (self.consul, self.artemis))
        if before is not None and before["Status"] != theirs["Status"] and allowed("output"):
            assert ours["Output"] == theirs["Output"]

    @rule(
        data=st.data(),
        query=calls.some({"enable": rarely(one_of("true", "1", "false"), one_of("", "x"))}, reason=calls.TEXT),
        node=st.booleans(),
    )
    def set_maintenance(self, data, query, node):
        service_id = self.known(data, "agent/services", calls.SERVICE_IDS)
        self.write("agent/maintenance" if node else f"agent/service/maintenance/{service_id}", query)

    @rule(data=st.data(), query=calls.some(format=one_of("text", "json"), dc=one_of("dc2")))
    def read_agent(self, data, query):
        service_id = self.known(data, "agent/services", calls.SERVICE_IDS)
        self.both("GET", f"agent/service/{service_id}", {"hash": "other", "wait": "1s"})
        self.both("GET", f"agent/health/service/id/{service_id}", query)
        self.both("GET", f"agent/health/service/name/{data.draw(calls.SERVICE_NAMES)}", query)
        for path, kind in (("agent/services", "agent service"), ("agent/checks", "check")):
            expression = data.draw(calls.FILTERS[kind])
            if self.both("GET", path).body or not allowed("unchecked-filters"):
                self.both("GET", path, {"filter": expression})

    # The catalog

    @rule(body=calls.catalog_registrations())
    def register_in_catalog(self, body):
        service = body.get("Service")
        if service is not None and body["Node"]:
            service_id = service.get("ID") or service["Service"]
            node = self.consul.call("GET", f"catalog/node/{body['Node']}").body
            former = (node or {"Services": {}})["Services"].get(service_id)
            changed = former and (former["Service"], former["Tags"]) != (service["Service"], service.get("Tags") or [])
            if changed and allowed("stale-checks"):
                self.write("catalog/deregister", body={"Node": body["Node"], "ServiceID": service_id})
        self.write("catalog/register", body=body)

    @rule(body=calls.CATALOG_DEREGISTRATIONS)
    def deregister_from_catalog(self, body):
        self.write("catalog/deregister", body=body)

    @rule(data=st.data(), paths=st.lists(st.sampled_from(list(READS)), min_size=2, max_size=4))
    def read_catalog(self, data, paths):
        for path in paths:
            names, kind, parameters = READS[path]
            query = [*data.draw(calls.QUERY).items(), *data.draw(calls.CONSISTENCY).items()]
            for name, values in (("tag", calls.TAG_QUERY), ("node-meta", calls.NODE_META)):
                query += data.draw(rarely(st.just([]), values, 2)) if name in parameters else []
            has_fault = ("dc", "dc2") in query and allowed("several-faults")
            if "passing" in parameters and not has_fault and data.draw(st.booleans()):
                query.append(("passing", data.draw(calls.PASSING)))
            name = "" if names is None else data.draw(rarely(names, st.just(""), 30))
            self.both("GET", path + name, query)
            if kind is not None or not allowed("newer-fields"):
                self.compare_filtered(path + name, data.draw(calls.FILTERS[kind]))

    def compare_filtered(self, path: str, expression: str) -> None:
        if path.startswith("catalog/node/") and self.consul.call("GET", path).body is None:
            allowed("dropped-connections")
            return
        if path.endswith(f"/{NODE}") and path.startswith("catalog/") and allowed("members"):
            expression = f"({expression}) and ID != consul"  # its port and metadata differ
        self.both("GET", path, {"filter": expression})

    @rule(
        path=one_of("status/leader", "status/peers", "catalog/datacenters", "agent/self", "agent/members", "kv/a"),
        query=calls.some(dc=one_of("dc1", "dc2"), wan=one_of("1"), segment=one_of("", "_all")),
    )
    def read_cluster(self, path, query):
        self.both("GET", path, query)

    # Blocking queries

    @rule(
        path=one_of(
            "health/service/web",
            "health/service/web?passing",
            "health/checks/web",
            "health/state/any",
            "catalog/service/web",
            f"health/node/{NODE}",
        ),
        change=one_of("pass", "warn", "fail", "maintenance", "port"),
    )
    def block(self, path, change):
        """A query that names the current index waits, and returns with the change if its result changes."""
        path, _, flag = path.partition("?")
        query = {flag: ""} if flag else {}
        body = {"ID": "watched", "Name": "web", "Port": 1, "Check": {"TTL": "1h"}}
        self.write("agent/service/register", body=body)
        before = [each.call("GET", path, query) for each in (self.consul, self.artemis)]
        indexes = [{**query, "index": each.headers["x-consul-index"]} for each in before]
        began = time.monotonic()
        waited = self.artemis.call("GET", path, {**indexes[1], "wait": "20ms"})
        # The first probe of another check may complete at any moment, and rightly ends the wait.
        has_changed = waited.headers["x-consul-index"] != indexes[1]["index"]
        assert has_changed or time.monotonic() - began >= 0.015, "the query did not block"
        with ThreadPoolExecutor(1) as thread, contextlib.closing(Server(self.artemis.port)) as watcher:
            watcher.call("GET", path, query)  # connects
            waiting = thread.submit(watcher.call, "GET", path, {**indexes[1], "wait": "50s"})
            if change == "port":
                self.write("agent/service/register", body={**body, "Port": 2})
            elif change == "maintenance":
                self.write("agent/service/maintenance/watched", {"enable": "true"})
            else:
                self.write(f"agent/check/{change}/service:watched")
            try:
                if self.artemis.call("GET", path, query).body != before[1].body:
                    assert int(waiting.result(20).headers["x-consul-index"]) > int(indexes[1]["index"])
                    self.both("GET", path, query)
            finally:
                watcher.end_wait()
                self.write("agent/service/deregister/watched")


@contextlib.contextmanager
def machines(directory: Path) -> Iterator[list[Callable[[], DifferentialMachine]]]:
    """Start the servers, and yield a function for each kind of machine."""
    with servers.consul(directory) as consul, servers.artemis(directory) as artemis, servers.check_target() as target:
        (enforcing := directory / "enforcing").mkdir()
        with token_machine.servers_with_tokens(enforcing) as with_tokens:
            yield [
                partial(ConsulMachine, consul, artemis, target),
                partial(KeyMachine, consul, artemis),
                partial(token_machine.TokenMachine, *with_tokens),
            ]
