"""A real Consul with default-deny ACLs, and a mock of it. Both are httpx transports with the same test interface.

``tests/unit/api/programs/bridge/test_bridge_doubts.py`` runs against both, which keeps the mock accurate.

The token of ``artemis bridge`` has the documented permissions, except those passed to ``hide``: ``(resource, name)``,
or ``(resource, None)`` for all names. Each instance is on its own Consul node, which is named after the instance.
"""

import asyncio
import base64
import contextlib
import copy
import os
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import unquote

import httpx

from jepsen_lite.waiting import until
from tests.support import old_servers
from tests.support.old_registries import MockRegistry

GRANTS = {"service": "write", "node": "read", "key": "read", "session": "read"}


def registration(service, name, port, up, address="127.0.0.1"):
    check = {"Node": name, "CheckID": service, "Name": "alive", "ServiceID": name}
    return {
        "Node": name,
        "Address": address,
        "Service": {"Service": service, "ID": name, "Port": port},
        "Check": check | {"Status": "passing" if up else "critical"},
    }


def traffic_of(rows):
    """The port of each instance that gets traffic, from rows of ``health/service``."""
    return {
        f"{row['Service']['Service']}/{row['Service']['ID']}": row["Service"]["Port"]
        for row in rows
        if row["Service"]["Service"] != "consul" and all(check["Status"] != "critical" for check in row["Checks"])
    }


class RealConsul(MockRegistry):
    kind, path = "consul", ""

    def __init__(self):
        super().__init__()
        self._stack = contextlib.ExitStack()
        self._directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        self._server = self._stack.enter_context(
            old_servers.consul(self._directory, persistent=False, admin_token=old_servers.ADMIN_TOKEN).running()
        )
        self._transport = httpx.AsyncHTTPTransport(verify=False)
        self.has_token = True
        self._create_token()
        (row,) = self._call("GET", "health/service/consul").json()
        self.reports_filtering = tuple(map(int, row["Service"]["Meta"]["version"].split(".")[:2])) >= (1, 11)

    async def aclose(self):
        await self._transport.aclose()
        self._stack.close()

    async def handle_async_request(self, request):
        self.requests.append((request.method, request.url.path))
        if response := self.fault and await self.fault(request):
            return response
        request.url = request.url.copy_with(host="127.0.0.1", port=self._server.port)
        if self.has_token:
            request.headers["x-consul-token"] = old_servers.BRIDGE_TOKEN
        return await self._transport.handle_async_request(request)

    def _call(self, method, path, **options):
        return self._server.http.request(method, f"/v1/{path}", **options).raise_for_status()

    def _wait_until_serving(self):
        http = self._server.http
        until(lambda: http.get("/v1/acl/policies").is_success, "Consul serves ACLs")
        until(lambda: self._call("GET", "health/service/consul").json(), "Consul lists its server")

    def _create_token(self):
        self._wait_until_serving()
        _, self._policy = old_servers.create_bridge_token(self._server, self._directory)
        self.hide()

    def hide(self, *hidden):
        rules = [f'{each}_prefix "" {{ policy = "{GRANTS[each]}" }}' for each in GRANTS if (each, None) not in hidden]
        rules += [f'{resource} "{name}" {{ policy = "deny" }}' for resource, name in hidden if name]
        if ("node", None) not in hidden:
            rules.append('node_prefix "artemis-" { policy = "write" }')
        if ("acl", None) not in hidden:
            rules.append('acl = "read"')
        self._call("PUT", f"acl/policy/{self._policy}", json={"Name": "bridge", "Rules": "\n".join(rules)})

    def start(self, service, name, port=80, *, up=True, **fields):
        self._call("PUT", "catalog/register", json=registration(service, name, port, up, **fields))

    def stop(self, _service, name):
        self._call("PUT", "catalog/deregister", json={"Node": name})

    def listed(self):
        names = self._call("GET", "catalog/services").json()
        return traffic_of(row for name in names for row in self._call("GET", f"health/service/{name}").json())

    def put_key(self, key, value):
        self._call("PUT", f"kv/{key}", content=value)

    def delete_key(self, key, *, recurse=False):
        self._call("DELETE", f"kv/{key}" + ("?recurse" if recurse else ""))

    def open_session(self):
        self._call("PUT", "session/create")

    def snapshot(self):
        return self._call("GET", "snapshot").content

    def restore(self, snapshot):
        self._call("PUT", "snapshot", content=snapshot)
        self._wait_until_serving()

    def lose_data(self):
        self._server.kill()
        self._server.start()
        self._server.wait_until_serving()
        self._create_token()


class MockConsul(MockRegistry):
    """A mock of Consul 1.7, which filters results by ACL without reporting it."""

    kind, path = "consul", ""
    reports_filtering = False

    def __init__(self):
        super().__init__()
        self.has_token = True
        self._hidden = set()
        self.lose_data()

    def lose_data(self):
        self._index = 10
        self._state = SimpleNamespace(nodes={}, indexes={}, keys={}, tombstones={}, sessions=[])
        self._state.catalog_index = self._state.key_index = 1
        version = "1.12.9" if self.reports_filtering else "1.7.3"
        service = {"Service": "consul", "ID": "consul", "Meta": {"version": version}}
        self._register({"Node": "server", "ID": os.urandom(8).hex(), "Address": "127.0.0.1"}, service, None)

    def snapshot(self):
        return copy.deepcopy(self._state)

    def restore(self, snapshot):
        """Restore a snapshot. Stored data reverts to its old indexes, but the index for new writes keeps growing."""
        self._state = copy.deepcopy(snapshot)
        self._index = max(self._index, snapshot.catalog_index, snapshot.key_index) + 1
        if not self.reports_filtering:  # Consul 1.7 gives the services of a snapshot the index of its last entry
            self._state.nodes["server"]["Service"]["CreateIndex"] = self._index

    def hide(self, *hidden):
        self._hidden = set(hidden)

    def start(self, service, name, port=80, *, up=True, **fields):
        body = registration(service, name, port, up, **fields)
        self._register({"Node": name, "Address": body["Address"]}, body["Service"], body["Check"])

    def stop(self, _service, name):
        if (row := self._state.nodes.pop(name, None)) is not None:
            self._note_change(row["Service"]["Service"])

    def listed(self):
        return traffic_of(self._state.nodes.values())

    def originals(self):
        """The port of each application's registration, whatever its health."""
        rows = [row for name, row in self._state.nodes.items() if name != "server" and not name.startswith("artemis-")]
        return {(row["Service"]["Service"], row["Service"]["ID"]): row["Service"]["Port"] for row in rows}

    def keys(self):
        return {key: value for key, (value, _) in self._state.keys.items()}

    def put_key(self, key, value):
        self._state.key_index = self._next_index()
        self._state.keys[key] = value, self._index

    def delete_key(self, key, *, recurse=False):
        state = self._state
        if gone := [each for each in state.keys if each == key or (recurse and each.startswith(key))]:
            state.tombstones[key] = state.key_index = self._next_index()
            for each in gone:
                del state.keys[each]

    def open_session(self):
        self._state.sessions.append({"Node": "server"})

    def _next_index(self):
        self._index += 1
        return self._index

    def _note_change(self, service):
        self._state.indexes[service] = self._state.catalog_index = self._next_index()

    def _register(self, node, service, check):
        checks = [] if check is None else [check | {"ServiceName": service["Service"]}]
        self._state.nodes[node["Node"]] = {"Node": node, "Service": service, "Checks": checks}
        self._note_change(service["Service"])

    def _may_read(self, resource, name):
        return self.has_token and self._hidden.isdisjoint({(resource, None), (resource, name)})

    def _is_visible(self, row):
        return self._may_read("service", row["Service"]["Service"]) and self._may_read("node", row["Node"]["Node"])

    def _respond(self, content, index=1, status=200, *, is_filtered=False):
        headers = {"x-consul-index": str(index)}
        if is_filtered and self.reports_filtering and self.has_token:
            headers["x-consul-results-filtered-by-acls"] = "true"
        return httpx.Response(status, json=content, headers=headers)

    async def handle_async_request(self, request):
        """Block a query until the index grows or ``wait`` elapses. A restore ends it with the pre-restore result."""
        state, params = self._state, request.url.params
        response = await super().handle_async_request(request)
        deadline = time.monotonic() + float(params.get("wait", "0s").removesuffix("s"))
        while time.monotonic() < deadline and int(response.headers["x-consul-index"]) <= int(params["index"]):
            await asyncio.sleep(0)
            if self._state is not state:
                break
            response = self.handle(request, None)
            await asyncio.sleep(0.002)
        await asyncio.sleep(0)  # so that anything can happen between two requests
        return response

    def handle(self, request, body):
        path = unquote(request.url.raw_path.decode().partition("?")[0], errors="surrogateescape")
        api, _, rest = path.removeprefix("/v1/").partition("/")
        if api == "kv":
            return self._read_keys(rest, request.url.params)
        if api == "txn":
            return self._transact(body)
        if api in ("catalog", "health") and request.method == "GET":
            return self._read_catalog(rest, request.url.params)
        if api == "query":
            return self._respond([])
        if api == "session":
            visible = [each for each in self._state.sessions if self._may_read("session", each["Node"])]
            return self._respond(visible, is_filtered=visible != self._state.sessions)
        if api == "internal":
            return self._respond([{"Allow": self._may_read(each["Resource"], each["Segment"])} for each in body])
        if api in ("config", "coordinate"):
            if self._may_read("service" if api == "config" else "node", rest.partition("/")[2]):
                return self._respond(None, status=404)
        elif rest == "token/self" and self.has_token:
            return self._respond({"AccessorID": "bridge", "Policies": [{"ID": "bridge"}]})
        elif api == "acl" and self._may_read("acl", None):
            rules = [f'{resource} "{name}" {{ policy = "deny" }}' for resource, name in self._hidden if name]
            return self._respond({"Rules": "\n".join(rules)})
        return httpx.Response(403, text="Permission denied")

    def _read_catalog(self, path, params):
        state = self._state
        rows = list(state.nodes.values())
        if path == "services":
            names = {row["Service"]["Service"] for row in rows}
            visible = {name: [] for name in names if self._may_read("service", name)}
            return self._respond(visible, state.catalog_index, is_filtered=len(visible) < len(names))
        kind, _, name = path.partition("/")
        if kind == "state":
            checks = [check for row in filter(self._is_visible, rows) for check in row["Checks"]]
            return self._respond([check for check in checks if name in ("any", check["Status"])], state.catalog_index)
        rows = [row for row in rows if row["Service"]["Service"] == name and "node-meta" not in params]
        visible = list(filter(self._is_visible, rows))
        return self._respond(visible, state.indexes.get(name, state.catalog_index), is_filtered=visible != rows)

    def _transact(self, operations):
        if not self._may_read("node", None) or not self._may_read("service", None):
            return httpx.Response(403, text="Permission denied")
        nodes = [each["Node"] for each in operations if "Node" in each]
        services = [each["Service"]["Service"] for each in operations if "Service" in each]
        checks = [each["Check"]["Check"] for each in operations if "Check" in each]
        for position, node in enumerate(nodes):
            if node["Verb"] == "delete":
                self.stop(None, node["Node"]["Node"])
            else:
                self._register(node["Node"], services[position], checks[position])
        return self._respond({})

    def _read_keys(self, prefix, params):
        state = self._state
        if "recurse" not in params and "keys" not in params:
            if not self._may_read("key", prefix):
                return httpx.Response(403, text="Permission denied")
            return self._respond([], state.key_index, 200 if prefix in state.keys else 404)
        start = prefix.encode(errors="surrogateescape")  # a prefix may end within a character
        found = {key: each for key, each in state.keys.items() if key.encode().startswith(start)}
        indexes = [index for _, index in found.values()]
        indexes += [index for key, index in state.tombstones.items() if key.encode().startswith(start)]
        rows = [
            {"Key": key, "Value": base64.b64encode(value).decode(), "ModifyIndex": index}
            for key, (value, index) in found.items()
            if self._may_read("key", key)
        ]
        content = [row["Key"] for row in rows] if "keys" in params else rows
        if separator := params.get("separator"):
            rests = (key.removeprefix(prefix).partition(separator) for key in content)
            content = list(dict.fromkeys(prefix + name + found for name, found, _ in rests))
        index = max(indexes, default=state.key_index)
        return self._respond(content, index, 200 if rows else 404, is_filtered=len(rows) < len(found))


class MockNewerConsul(MockConsul):
    """Consul 1.11 or later, which says when it has hidden results."""

    reports_filtering = True
