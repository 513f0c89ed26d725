"""An API server in memory, with Services and EndpointSlices. ``tests/kubernetes/test_fake.py`` compares it with the
real one. Of the controllers it has only the garbage collector."""

import asyncio
import json
from copy import deepcopy
from itertools import count

import httpx2

ADDRESSES = {"IPv4": "198.51.100.{}", "IPv6": "2001:db8:5::{}"}


class Refusal(Exception):
    def __init__(self, code, message="refused"):
        self.code, self.message = code, message


def response(code, body, headers=None):
    return httpx2.Response(code, content=json.dumps(body, ensure_ascii=False).encode(), headers=headers)


def failure(code, message="refused", headers=None):
    return response(code, {"kind": "Status", "code": code, "message": message}, headers)


def matches(resource, query):
    meta = resource["metadata"]
    labels = dict(pair.split("=") for pair in query.get("labelSelector", "").split(",") if pair)
    name = query.get("fieldSelector", "").removeprefix("metadata.name=")
    return labels.items() <= meta.get("labels", {}).items() and name in ("", meta["name"])


class FakeKubernetes:
    """The API server's state. Tests edit it directly; the code under test uses a ``Connection``."""

    def __init__(self, families=("IPv4",)):
        self.families = list(families)
        self.objects = {}
        self.log = []
        """(key, object before, object after) of each write. Entry ``i`` has resource version ``i + 1``."""
        self.changed = asyncio.Event()
        self._numbers = count(1)

    def items(self, namespace, plural):
        return {key[2]: deepcopy(each) for key, each in self.objects.items() if key[:2] == (namespace, plural)}

    def create(self, namespace, plural, body, manager="kubectl"):
        meta = (body := deepcopy(body))["metadata"]
        number = next(self._numbers)
        meta |= {"name": meta.get("name") or f"{meta['generateName']}{number}", "uid": f"uid-{number}"}
        key = (namespace, plural, meta["name"])
        if key in self.objects:
            raise Refusal(409, "already exists")
        return self._store(key, body, manager)

    def replace(self, namespace, plural, body, manager="kubectl"):
        key = (namespace, plural, body["metadata"]["name"])
        self._check(key, body["metadata"])
        return self._store(key, deepcopy(body), manager)

    def delete(self, namespace, plural, name, preconditions=None):
        key = (namespace, plural, name)
        self._check(key, preconditions or {})
        uid = self.objects[key]["metadata"]["uid"]
        self._commit(key, None)
        for other, each in list(self.objects.items()):
            if uid in [owner["uid"] for owner in each["metadata"].get("ownerReferences", ())]:
                self._commit(other, None)

    def _check(self, key, expected):
        if key not in self.objects:
            raise Refusal(404, "not found")
        meta = self.objects[key]["metadata"]
        if any(expected.get(field, meta[field]) != meta[field] for field in ("uid", "resourceVersion")):
            raise Refusal(409, "the object has been modified")

    def _store(self, key, body, manager):
        before, meta = self.objects.get(key), body["metadata"]
        managers = before["metadata"]["managedFields"] if before else []
        if key[1] == "services":
            is_edited = before is None or body["spec"] != before["spec"]
            self._allocate(body["spec"], before["spec"] if before else {})
            if is_edited and manager not in [each["manager"] for each in managers]:
                managers = [*managers, {"manager": manager, "fieldsV1": {"f:spec": {"f:ports": {}}}}]
        meta |= {"namespace": key[0], "managedFields": managers, "resourceVersion": str(len(self.log) + 1)}
        self._commit(key, body)
        return deepcopy(body)

    def _allocate(self, spec, before):
        policy = spec.setdefault("ipFamilyPolicy", "SingleStack")
        families = spec.get("ipFamilies") or self.families[:1]
        if not set(families) <= set(self.families) or families[0] != before.get("ipFamilies", families)[0]:
            raise Refusal(422, "invalid ipFamilies")
        families = families[:1] if policy == "SingleStack" else list(dict.fromkeys([*families, *self.families]))
        given = dict(zip(families, spec.get("clusterIPs") or (), strict=False))
        addresses = [given.get(each) or ADDRESSES[each].format(next(self._numbers)) for each in families]
        spec |= {"ipFamilies": families, "clusterIPs": addresses, "clusterIP": addresses[0]}
        for port in spec.get("ports", ()):
            port.setdefault("protocol", "TCP")
            port.setdefault("targetPort", port["port"])

    def _commit(self, key, after):
        self.log.append((key, self.objects.pop(key, None), after))
        if after is not None:
            self.objects[key] = after
        self.wake()

    def wake(self):
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()


class Connection(httpx2.AsyncBaseTransport):
    """The network between one client and the server."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.state = "up"
        """``down``: requests and watches fail. ``silent``: requests fail, but open watches just stay quiet."""
        self.intercept = None
        """An async function that gets each request first, and may delay it or return a response."""
        self.requests = []
        self.overwritten = []
        """Each object as it was before this client replaced or deleted it."""

    def set_state(self, state):
        self.state = state
        self.cluster.wake()

    def client(self):
        return httpx2.AsyncClient(base_url="http://kubernetes.test", transport=self)

    async def handle_async_request(self, request):
        await asyncio.sleep(0)
        self.requests.append(request)
        if self.state != "up":
            raise httpx2.ConnectError("cut off")
        if self.intercept and (intercepted := await self.intercept(request)) is not None:
            return intercepted
        try:
            return self._handle(request, json.loads(await request.aread() or "{}"))
        except Refusal as exc:
            return failure(exc.code, exc.message)

    def _handle(self, request, body):
        namespace, plural, *name = request.url.path.partition("/namespaces/")[2].split("/")
        cluster, query = self.cluster, dict(request.url.params)
        before = cluster.objects.get((namespace, plural, *name))
        if request.method == "POST":
            return response(201, cluster.create(namespace, plural, body, query["fieldManager"]))
        if request.method == "PUT":
            after = cluster.replace(namespace, plural, body, query["fieldManager"])
        elif request.method == "DELETE":
            after = cluster.delete(namespace, plural, *name, body.get("preconditions")) or {}
        elif name:
            return response(200, before) if before else failure(404)
        elif "watch" in query:
            return httpx2.Response(200, content=self._events((namespace, plural), query))
        else:
            items = [each for each in cluster.items(namespace, plural).values() if matches(each, query)]
            return response(200, {"metadata": {"resourceVersion": str(len(cluster.log))}, "items": items})
        self.overwritten.append(before)
        return response(200, after)

    async def _events(self, collection, query):
        version = int(query["resourceVersion"])
        while self.state != "down":
            if self.state == "silent" or version == len(self.cluster.log):
                await self.cluster.changed.wait()
                continue
            key, *both = self.cluster.log[version]
            version += 1
            before, after = (each if each and matches(each, query) else None for each in both)
            if key[:2] == collection and (before or after):
                kind = "DELETED" if after is None else "ADDED" if before is None else "MODIFIED"
                resource = after or before | {"metadata": before["metadata"] | {"resourceVersion": str(version)}}
                yield json.dumps({"type": kind, "object": resource}, ensure_ascii=False).encode() + b"\n"
        raise httpx2.ReadError("cut off")
