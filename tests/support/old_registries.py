"""Mock registries for tests of ``artemis bridge``, as httpx transports that model the real servers' observed behavior.

In the mocks, ``start`` and ``stop`` register and unregister an application, and ``listed`` returns what callers find.
"""

import copy
import json
import time
from urllib.parse import unquote

import httpx


class MockRegistry(httpx.AsyncBaseTransport):
    def __init__(self):
        self.requests = []
        self.fault = None
        """A coroutine function that may respond instead of the registry, or raise."""
        self.drops_metadata = False
        self.instances = {}
        self.renewed = []

    async def handle_async_request(self, request):
        self.requests.append((request.method, request.url.path))
        response = self.fault and await self.fault(request)
        return response or self.handle(request, json.loads(request.content or "null"))

    def go_down(self):
        async def refuse(request):
            raise httpx.ConnectError("connection refused", request=request)

        self.fault = refuse

    def writes(self):
        return [each for each in self.requests if self.is_write(*each)]


class MockEureka(MockRegistry):
    """One Eureka server. With ``is_cached``, its listing changes only at ``refresh``."""

    kind, path = "eureka", "/eureka"

    def __init__(self):
        super().__init__()
        self.is_cached, self.cache, self.delta = False, {}, []

    @staticmethod
    def is_write(method, _path):
        return method in ("POST", "DELETE")

    @staticmethod
    def info(service, name, port=80, status="UP", **fields):
        return {
            "instanceId": name,
            "app": service.upper(),
            "hostName": "localhost",
            "ipAddr": "127.0.0.1",
            "status": status,
            "port": {"$": port, "@enabled": "true"},
            "vipAddress": service,
            "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
            "lastDirtyTimestamp": str(time.time_ns() // 1_000_000),
            **fields,
        }

    def start(self, service, name, port=80, *, up=True, **fields):
        self.register(self.info(service, name, port, "UP" if up else "DOWN", **fields))

    def stop(self, service, name):
        if (gone := self.instances.pop((service.upper(), name), None)) is not None:
            self.delta.append(gone | {"actionType": "DELETED"})
        return gone

    def lose_data(self):
        self.instances, self.cache, self.delta = {}, {}, []

    def refresh(self):
        self.cache = copy.deepcopy(self.instances)

    def listed(self):
        return {
            f"{app.lower()}/{name}": each["port"]["$"]
            for (app, name), each in self.instances.items()
            if each["status"] == "UP"
        }

    def is_own(self, service, name):
        return int(self.instances.get((service.upper(), name), {}).get("lastDirtyTimestamp", 0)) > 10**12

    def register(self, sent):
        key = sent["app"], sent["instanceId"]
        stored = self.instances.get(key)
        if stored and int(stored["lastDirtyTimestamp"]) > int(sent["lastDirtyTimestamp"]):
            return
        if stored and {stored["status"], sent["status"]} <= {"UP", "OUT_OF_SERVICE"}:
            sent = sent | {"status": stored["status"]}
        self.instances[key] = sent | ({"metadata": {}} if self.drops_metadata else {})
        self.delta.append(self.instances[key] | {"actionType": "ADDED"})

    def handle(self, request, body):
        parts = [unquote(each) for each in request.url.raw_path.decode().partition("?")[0].split("/")[3:]]
        if parts in ([], ["delta"]):
            applications = {}
            for each in self.delta if parts else (self.cache if self.is_cached else self.instances).values():
                applications.setdefault(each["app"], []).append(each)
            found = [{"name": name, "instance": instances} for name, instances in applications.items()]
            return httpx.Response(200, json={"applications": {"application": found}})
        if request.method == "POST":
            self.register(body["instance"])
            return httpx.Response(204)
        if (stored := self.instances.get(tuple(parts))) is None:
            return httpx.Response(404)
        if request.method == "DELETE":
            self.stop(*parts)
        elif request.method == "PUT":
            self.renewed.append(f"{parts[0].lower()}/{parts[1]}")
        return httpx.Response(200, json={"instance": stored})


class MockJava(MockRegistry):
    """The Java server 2.x, which has a separate lease table for instances with ``java_registry`` metadata.

    Its clients ignore an instance's status, so ``up=False`` is modelled as an operator's pull-out (drain).
    """

    kind, path = "artemis", ""
    SUCCESS = {"responseStatus": {"status": "success", "errorCode": "success", "message": ""}}  # noqa: RUF012

    def __init__(self):
        super().__init__()
        self.pulled_out = set()

    @staticmethod
    def is_write(_method, path):
        return path.endswith("register.json")

    def start(self, service, name, port=80, *, up=True, **fields):
        place = {"regionId": "lab", "zoneId": "z", "ip": "127.0.0.1", "port": port, "url": f"http://127.0.0.1:{port}/"}
        self.instances[service, name] = {"serviceId": service, "instanceId": name, "status": "up", **place, **fields}
        (self.pulled_out.discard if up else self.pulled_out.add)((service, name))

    def stop(self, service, name):
        self.instances.pop((service, name), None)
        self.pulled_out.discard((service, name))

    def lose_data(self):
        self.instances = {}

    def refresh(self):
        pass

    def listed(self):
        return {"/".join(key): each["port"] for key, each in self.instances.items() if key not in self.pulled_out}

    def is_own(self, service, name):
        return "healthCheckUrl" not in self.instances.get((service, name), {"healthCheckUrl": ""})

    def handle(self, request, body):
        path = request.url.path.removeprefix("/artemis/api/").removesuffix(".json")
        if path == "status/node":
            node = {"url": "", "zone": {"regionId": "lab", "zoneId": "z"}}
            return httpx.Response(200, json={"nodeStatus": {"node": node}, **self.SUCCESS})
        if path == "status/websocket/connection":
            return httpx.Response(200, json={"registry": "0", "discovery": "2"})
        if path in ("replication/registry/services", "discovery/lookup"):
            names = body and [each["serviceId"] for each in body["discoveryConfigs"]]
            found = [
                each
                for key, each in self.instances.items()
                if not body or (key[0] in names and key not in self.pulled_out)
            ]
            return httpx.Response(200, json={"services": [{"instances": found}], **self.SUCCESS})
        if not path.startswith("registry/"):
            return httpx.Response(404)
        failed = [
            {"instance": each, "errorCode": error, "errorMessage": error}
            for each in body["instances"]
            if (error := self.write(path.removeprefix("registry/"), each))
        ]
        status = {"status": "partial_fail", "errorCode": "partial_fail"} if failed else self.SUCCESS["responseStatus"]
        return httpx.Response(200, json={"failedInstances": failed or None, "responseStatus": status})

    def write(self, operation, sent):
        key = sent["serviceId"], sent["instanceId"]
        if sent["regionId"] != "lab" or not sent["url"]:
            return "no-permission"
        if operation == "register":
            self.instances[key] = sent | ({"metadata": None} if self.drops_metadata else {})
            return None
        tables = {"java_registry" in (each.get("metadata") or {}) for each in (sent, self.instances.get(key, {}))}
        exists = key in self.instances and (len(tables) == 1 or self.drops_metadata)
        if exists and operation == "unregister":
            del self.instances[key]
        elif exists:
            self.renewed.append("/".join(key))
        return "data-not-found" if operation == "heartbeat" and not exists else None


class MockRust(MockJava):
    """The first Rust server: snake_case, no status routes, and the zone is part of an instance's key."""

    def handle(self, request, body):
        path, content = request.url.path, {"response_status": {"error_code": "success"}}
        if path == "/api/replication/registry/services.json":
            content["services"] = [{"instances": list(self.instances.values())}]
        elif path == "/api/registry/register.json":
            for each in body["instances"]:
                texts = [each[name] for name in ("region_id", "zone_id", "ip", "url")]
                if None in (*texts, *each["metadata"].values()) or each["status"] != "up":
                    return httpx.Response(422)
                self.instances[self.key(each, each["service_id"].lower())] = each
        elif path == "/api/registry/unregister.json":
            for each in body["instance_keys"]:
                self.instances.pop(self.key(each, each["service_id"]), None)
        elif path == "/api/registry/heartbeat.json":
            if lost := [
                each for each in body["instance_keys"] if self.key(each, each["service_id"]) not in self.instances
            ]:
                content = {"response_status": {"error_code": "bad-request"}, "failed_instance_keys": lost}
        else:
            return httpx.Response(404)
        return httpx.Response(200, json=content)

    @staticmethod
    def key(sent, service_id):
        return sent["region_id"], sent["zone_id"], service_id, sent.get("group_id") or "", sent["instance_id"]
