"""Makes a node store every kind of change that it knows, once in a snapshot and once in the log after it.

A release that lacks a route responds with 404, and that change is left out. Add new kinds of change here.
"""

import re
import time

from tests.releases.installation import CONTEXT
from tools.local_cluster import free_ports

DAY_MS = 86_400_000
AUTHOR = {"operatorId": "ann", "token": "ticket-7", "operation": "deploy", "reason": "größer <b>"}
BY = {"by": "ann", "reason": "its disk fails"}
DEADLINE_S = 60


def instance(service, name, **fields):
    return {
        "region_id": "local",
        "zone_id": "z1",
        "service_id": service,
        "instance_id": name,
        "ip": "127.0.0.1",
        "port": 9000,
        "url": "http://127.0.0.1:9000/",
        "status": "up",
        "lease_ttl_ms": DAY_MS,
        **fields,
    }


def key(service, name):
    return {"region_id": "local", "service_id": service, "instance_id": name}


def camel(fields):
    return {name.split("_")[0] + name.title().partition("_")[2].replace("_", ""): it for name, it in fields.items()}


def wait_for(condition, what):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {DEADLINE_S} s: {what}"
        time.sleep(0.05)


def succeeded(response):
    """Check the HTTP status, and the status in the body, where the Java and Rust protocols report failures."""
    return response.is_success and b'"status":"fail"' not in response.content and b"partial" not in response.content


class Writer:
    """Sends writes to a node and records the responses by request."""

    def __init__(self, node):
        self.node = node
        self.responses = {}

    def send(self, method, path, body=None, *, variant="", expect_success=True, **options):
        response = self.node.http.request(method, path, json=body, **options)
        self.responses[f"{method} {path} {variant}".strip()] = response
        if response.status_code == 404:
            return None
        assert succeeded(response) == expect_success, f"{method} {path}: {response.status_code} {response.text[:500]}"
        return response

    def register(self, *instances, **options):
        return self.send("POST", "/api/registry/register.json", {"instances": instances}, **options)

    def by_key(self, operation, instances):
        keys = [key(each["service_id"], each["instance_id"]) for each in instances]
        return self.send("POST", f"/api/registry/{operation}.json", {"instance_keys": keys})

    def manage(self, path, **fields):
        return self.send("POST", f"/api/management/{path}.json", AUTHOR | fields)

    def listed(self, service):
        found = self.node.http.get("/api/discovery/service.json", params={"service_id": service}).json()
        return {each["instance_id"] for each in (found.get("service") or {}).get("instances") or ()}

    def both_rounds(self):
        self.sweep("fleet-1")
        self.changes("billing", 1)
        self.force_snapshot()
        snapshots = self.snapshots()
        self.sweep("fleet-2")
        self.changes("orders", 2)
        assert self.snapshots() == snapshots, "the second round must stay in the log"

    def changes(self, service, number):
        self.instances(service)
        self.java(service)
        self.eureka(service)
        self.consul(service)
        self.overrides(service, number)
        self.routing(service)
        self.tokens(service)
        self.members(number)

    def snapshots(self):
        return sorted(self.node.data_dir.glob("snapshot-*.bin"))

    def force_snapshot(self):
        """Fill the log with registrations whose condition fails: they leave the state small."""
        padding = [instance("pad", str(n), metadata={"pad": "x" * 60_000}, expected_revision=1) for n in range(10)]
        before = set(self.snapshots())

        def filled():
            self.register(*padding, variant="failed condition", expect_success=False)
            return set(self.snapshots()) - before

        wait_for(filled, "a snapshot")

    def instances(self, service):
        details = {"metadata": {"weight": "3", "näme": "<é>"}, "machine_name": "m1", "protocol": "http"}
        self.register(instance(service, "plain"), instance(service, "down", status="down"))
        self.register(instance(service, "changed"), instance(service, "gone"))
        self.register(instance(service, "changed", group_id="blue", health_check_url="http://127.0.0.1/h", **details))
        self.register(instance(service, "conditional", expected_revision=0), variant="met condition")
        self.register(instance(service, "retried"), headers={"x-artemis-request-id": service}, variant="request id")
        self.by_key("heartbeat", [instance(service, "plain")])
        self.by_key("unregister", [instance(service, "gone")])
        for operation, body in (
            ("register", {"instances": [instance(service, "bare")]}),
            ("heartbeat", {"instance_keys": [key(service, "bare")]}),
            ("unregister", {"instance_keys": [key(service, "bare")]}),
        ):
            self.send("POST", f"/api/registry/{operation}", body)
        self.register(instance(service, "expired", lease_ttl_ms=1000))
        wait_for(lambda: "expired" not in self.listed(service), "the lease expires")

    def java(self, service):
        body = {"instances": [camel(instance(service, "java"))]}
        peer = {"x-artemis-replication": "true"}
        for prefix in ("/artemis", CONTEXT, ""):
            for path in ("registry/{}.json", "replication/registry/{}.json", "registry/{}"):
                for operation in ("register", "heartbeat", "unregister", "register"):
                    # Without prefix and suffix, the paths are the Rust server's, which takes keys.
                    is_by_key = not prefix and not path.endswith(".json") and operation != "register"
                    sent = {"instanceKeys": [camel(key(service, "java"))]} if is_by_key else body
                    self.send("POST", f"{prefix}/api/{path.format(operation)}", sent, variant="camelCase", headers=peer)

    def eureka(self, service):
        app = f"/eureka/apps/{service}-eureka"
        for name in ("kept", "gone"):
            info = {
                "instanceId": name,
                "app": f"{service}-eureka",
                "hostName": "localhost",
                "ipAddr": "127.0.0.1",
                "vipAddress": service,
                "secureVipAddress": service,
                "status": "UP",
                "port": {"$": 9000, "@enabled": "true"},
                "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
                "leaseInfo": {"durationInSecs": 86_400},
            }
            self.send("POST", app, {"instance": info})
        self.send("PUT", f"{app}/kept")
        self.send("PUT", f"{app}/kept/metadata?color=red")
        self.send("PUT", f"{app}/kept/status?value=OUT_OF_SERVICE")
        self.send("DELETE", f"{app}/kept/status")
        self.send("DELETE", f"{app}/gone")

    def consul(self, service):
        for name in (f"{service}-kept", f"{service}-gone"):
            check = {"TTL": "24h", "Status": "passing"}
            body = {"ID": name, "Name": f"{service}-consul", "Address": "127.0.0.1", "Port": 9000, "Check": check}
            self.send("PUT", "/v1/agent/service/register", body | {"Tags": ["v1"], "Meta": {"a": "b"}})
        self.send("PUT", f"/v1/agent/check/pass/service:{service}-kept")
        self.send("PUT", f"/v1/agent/service/maintenance/{service}-gone?enable=true&reason=test")
        self.send("PUT", f"/v1/agent/service/deregister/{service}-gone")

    def overrides(self, service, number):
        ip = f"127.0.1.{number}"
        self.register(
            instance(service, "out"),
            instance(service, "back"),
            instance(service, "on-machine", ip=ip),
            instance(service, "in-zone", zone_id="z2"),
            instance(service, "in-group", group_id="green"),
        )
        for target in (
            {"instance": key(service, "back")},
            {"instance": key(service, "out"), "until": int(time.time() * 1000) + DAY_MS},
            {"machine": {"ip": ip}},
            {"zone": {"service_id": service, "zone_id": "z2"}},
            {"group": {"service_id": service, "zone_id": "z1", "group_id": "green"}},
        ):
            self.send("POST", "/api/pull-out", target | BY)
        self.send("POST", "/api/bring-back", {"instance": key(service, "back")} | BY)
        self.manage("operate-instance", instanceKey=camel(key(service, "out")))
        self.manage("operate-server", serverKey={"regionId": "local", "serverId": ip})
        zone = {"regionId": "local", "serviceId": service, "zoneId": "z2"}
        self.manage("zone/operate-zone-operations", zoneOperationsList=[{"zoneKey": zone, "operations": ["deploy"]}])

    def routing(self, service):
        place = {"serviceId": service, "regionId": "local", "zoneId": "z1"}
        groups = [place | {"name": name, "appId": "100", "status": "active"} for name in ("blue", "old", "red")]
        if self.manage("group/insert-groups", groups=groups) is None:
            return

        def row_id(query, rows, field, **filters):
            return self.manage(f"group/{query}", **filters).json()[rows][0][field]

        blue, old = (row_id("get-groups", "groups", "groupId", serviceId=service, name=it) for it in ("blue", "old"))
        self.manage("group/update-groups", groups=[groups[0] | {"description": "updated"}])
        self.manage("group/insert-group-tags", groupTagsList=[{"groupId": blue, "tags": {"a": "1", "b": "2"}}])
        self.manage("group/update-group-tags", groupTagsList=[{"groupId": blue, "tags": {"a": "3"}}])
        self.manage("group/delete-group-tags", groupId=blue, tag="b")
        static = [{"groupId": group, "instanceId": "plain"} for group in (blue, old)]
        self.manage("group/insert-group-instances", groupInstances=static)
        static_id = row_id("get-group-instances", "groupInstances", "id", groupId=old)
        self.manage("group/delete-group-instances", groupInstanceIds=[static_id])
        self.manage("group/operate-group-operations", groupOperationsList=[{"groupId": old, "operations": ["x"]}])
        self.manage("group/operate-group-operation", **groups[2])

        rule = {"serviceId": service, "status": "active", "strategy": "weighted-round-robin"}
        self.manage("group/insert-route-rules", routeRules=[rule | {"name": "split"}, rule | {"name": "old"}])
        self.manage("group/update-route-rules", routeRules=[rule | {"name": "split", "description": "updated"}])
        split, old_rule = (
            row_id("get-route-rules", "routeRules", "routeRuleId", serviceId=service, name=it)
            for it in ("split", "old")
        )
        links = [{"routeRuleId": split, "groupId": group, "unreleasedWeight": 30} for group in (blue, old)]
        self.manage("group/insert-route-rule-groups", routeRuleGroups=links)
        self.manage("group/release-route-rule-groups", routeRuleGroups=links)
        self.manage("group/update-route-rule-groups", routeRuleGroups=[links[0] | {"unreleasedWeight": 10}])
        link_id = row_id("get-route-rule-groups", "routeRuleGroups", "routeRuleGroupId", groupId=old)
        self.manage("group/delete-route-rule-groups", routeRuleGroupIds=[link_id])
        self.manage("group/create-route-rule", routeRule=rule | {"name": "made"}, groups=[groups[0] | {"weight": 7}])
        self.send("POST", "/api/release", {"service_id": service, "rule": "made"} | BY)
        self.manage("group/delete-route-rules", routeRuleIds=[old_rule])
        self.manage("group/delete-groups", groupIds=[old])

        details = {"machine_name": "m", "protocol": "http", "group_id": "blue", "metadata": {"a": "b"}}
        details["health_check_url"] = "http://127.0.0.1/h"
        logical = [camel(instance(service, name, **details)) for name in ("logical", "old")]
        self.manage("group/insert-service-instances", serviceInstances=logical)
        logical_id = row_id("get-service-instances", "serviceInstances", "id", serviceId=service, instanceId="old")
        self.manage("group/delete-service-instances", serviceInstanceIds=[logical_id])
        self.manage("canary/update-canary-ips", serviceId=service, appId="100", canaryIps=["plain"])

    def tokens(self, service):
        self.send("POST", "/api/tokens/create", {"id": f"{service}-gone", "right": "read"})
        self.send("POST", "/api/tokens/delete", {"id": f"{service}-gone"})
        if created := self.send("POST", "/api/tokens/create", {"id": service, "right": "register"}):
            self.send("GET", "/api/services", headers={"authorization": f"Bearer {created.json()['token']}"})

    def members(self, number):
        (port,) = free_ports(1)  # the learner never starts
        member = {"id": f"learner-{number}"}
        self.send("POST", "/api/members/change", member | {"change": "add", "address": f"127.0.0.1:{port}"})
        self.send("POST", "/api/members/change", member | {"change": "remove"})

    def sweep(self, service):
        """Pull out so many instances that the operation takes several log entries."""
        batches = [[instance(service, f"{batch}-{n}") for n in range(700)] for batch in range(3)]
        for batch in batches:
            self.register(*batch)
        self.send("POST", "/api/pull-out", {"zone": {"service_id": service, "zone_id": "z1"}} | BY)
        for batch in batches:
            self.by_key("unregister", batch)

    def mass_expiry(self):
        """Let so many renewed leases lapse at once that protection holds them."""
        fleet = [instance("silent", str(n), lease_ttl_ms=5000) for n in range(60)]
        self.register(*fleet)
        self.by_key("heartbeat", fleet)

        def is_protecting():
            return re.search(
                r"^artemis_protection_held_leases [1-9]", self.node.http.get("/metrics").text, re.MULTILINE
            )

        wait_for(is_protecting, "protection holds the leases")
