"""Makes a node store every kind of change that it knows, once in a snapshot and once in the log after it.

A release that lacks a route responds with 404, and that change is left out, like one that an upgrade hold refuses. Add
new kinds of change here. Where an earlier release would ignore a field instead, ask ``Installation`` whether it has the
feature.
"""

import re
import tempfile
import time
from pathlib import Path

import httpx

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases.installation import CONTEXT
from tests.support.sample_writes import issuer

DAY_MS = 86_400_000
AUTHOR = {"operatorId": "ann", "token": "ticket-7", "operation": "deploy", "reason": "größer <b>"}
BY = {"by": "ann", "reason": "its disk fails"}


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


def key(service, name, region="local"):
    return {"region_id": region, "service_id": service, "instance_id": name}


def camel(fields):
    return {name.split("_")[0] + name.title().partition("_")[2].replace("_", ""): it for name, it in fields.items()}


def succeeded(response):
    """Check the HTTP status, and the status in the body, where the Java and Rust protocols report failures."""
    return response.is_success and b'"status":"fail"' not in response.content and b"partial" not in response.content


class Writer:
    """Sends writes to a node and records the responses by request."""

    def __init__(self, node, exporter_port=None):
        """``exporter_port``: for the regions that the node imports. Its links keep calling that port."""
        self.node = node
        self.exporter_port = exporter_port
        self.responses = {}

    def send(self, method, path, body=None, *, variant="", expect_success=True, **options):
        response = self.node.http.request(method, path, json=body, **options)
        self.responses[f"{method} {path} {variant}".strip()] = response
        if response.status_code == 404 or "upgrade_hold" in response.text:
            return None
        assert succeeded(response) == expect_success, f"{method} {path}: {response.status_code} {response.text[:500]}"
        return response

    def register(self, *instances, **options):
        return self.send("POST", "/api/registry/register.json", {"instances": instances}, **options)

    def by_key(self, operation, instances):
        keys = [key(each["service_id"], each["instance_id"], each["region_id"]) for each in instances]
        return self.send("POST", f"/api/registry/{operation}.json", {"instance_keys": keys})

    def manage(self, path, **fields):
        return self.send("POST", f"/api/management/{path}.json", AUTHOR | fields)

    def listed(self, service):
        found = self.node.http.get("/api/discovery/service.json", params={"service_id": service}).json()
        return {each["instance_id"] for each in (found.get("service") or {}).get("instances") or ()}

    def wait_for_listed(self, service, instance_ids):
        until(lambda: self.listed(service) == instance_ids, f"{service} lists {instance_ids}")

    def both_rounds(self):
        self.sweep("fleet-1")
        self.changes("billing", 1)
        self.force_snapshot()
        snapshots = self.snapshots()
        self.sweep("fleet-2")
        self.changes("orders", 2)
        self.wait_for_stale_links()
        assert self.snapshots() == snapshots, "the second round must stay in the log"

    def changes(self, service, number):
        self.instances(service)
        self.java(service)
        self.eureka(service)
        self.consul(service)
        self.overrides(service, number)
        self.routing(service)
        self.rules(service)
        self.tokens(service)
        if self.node.installation.has_command("issuer add"):
            self.identities(service)
        if self.node.installation.has_command("team set"):
            self.teams(service)
        if self.node.installation.has_command("host declare"):
            self.hosts(service, number)
        self.members(number)
        if self.node.installation.has_command("checks"):
            self.checks(service)
            self.native_eureka(service)
            self.native_consul(service)
        if self.node.installation.has_command("region import"):
            self.exports(service)
            self.imports(service)
        self.coordination(service)

    def snapshots(self):
        return sorted(self.node.data_dir.glob("snapshot-*.bin"))

    def force_snapshot(self):
        """Fill the log with registrations whose condition fails: they leave the state small."""
        padding = [instance("pad", str(n), metadata={"pad": "x" * 60_000}, expected_revision=1) for n in range(10)]
        before = set(self.snapshots())

        def filled():
            self.register(*padding, variant="failed condition", expect_success=False)
            return set(self.snapshots()) - before

        until(filled, "a snapshot")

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
        if self.node.installation.has_flag("kv purge", "--force"):  # came with the same release as these routes
            self.send("POST", "/api/instances/register", {"instance": instance(service, "manual"), "default_id": True})
            self.send("POST", "/api/instances/unregister", {"service_id": service, "instance_id": "manual"})
        self.register(instance(f"{service}-crashed", "crashed"))
        crashed = {"instance_keys": [key(f"{service}-crashed", "crashed")]}
        self.send("POST", "/api/registry/unregister", crashed, headers={"x-artemis-crash": "SIGABRT"}, variant="crash")
        self.register(instance(service, "expired", lease_ttl_ms=1000))
        until(lambda: "expired" not in self.listed(service), "the lease expires")
        self.send("POST", "/api/lost-services/dismiss", {"service_ids": [service]})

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
            self.send("PUT", "/v1/agent/service/register", body | {"Tags": ["v1"], "Meta": {"a": "b"}})  # a renewal
        self.send("PUT", f"/v1/agent/check/pass/service:{service}-kept")
        self.send("PUT", f"/v1/agent/service/maintenance/{service}-gone?enable=true&reason=test")
        self.send("PUT", f"/v1/agent/service/deregister/{service}-gone")

    def checks(self, service):
        """The probes go to the node itself, and no number of them that a test can reach changes a verdict."""
        name, patient = f"{service}-checked", {"interval_ms": 3_600_000, "failures": 100, "initial": "passing"}
        probed = [
            {"type": "http", "name": "web", "url": f"{self.node.url}/livez", "headers": {"x-a": "b"}} | patient,
            {"type": "tcp", "address": self.node.url.removeprefix("http://")} | patient,
        ]
        reported = [{"type": "ttl", "name": "job", "ttl_ms": DAY_MS, "remove_after_ms": DAY_MS}]
        verdicts = ("passing", "warning", "failing")
        self.register(
            instance(name, "probed", checks=probed),
            instance(name, "permanent", lease_ttl_ms=None, permanent=True),
            *(instance(name, each, checks=reported) for each in (*verdicts, "starting")),
            variant="checks",
        )
        for verdict in verdicts:
            self.send("POST", "/api/checks/report", key(name, verdict) | {"verdict": verdict, "note": "zwölf"})
        self.send("POST", "/api/checks/run", {"service_id": name, "instance_id": "probed"})
        assert self.listed(name) == {"probed", "permanent", "passing", "warning"}

    def native_eureka(self, service):
        """Register what only Eureka clients know: it is stored apart from the instance."""
        app = f"/eureka/apps/{service}-native-eureka"
        for name in ("up", "overridden"):
            info = {
                "instanceId": name,
                "app": f"{service}-native-eureka",
                "hostName": "localhost",
                "ipAddr": "127.0.0.1",
                "vipAddress": "shop,till",
                "asgName": "group-1",
                "homePageUrl": "http://localhost:8443/",
                "port": {"$": 80, "@enabled": "false"},
                "securePort": {"$": 8443, "@enabled": "true"},
                "dataCenterInfo": {"@class": "com.netflix.appinfo.AmazonInfo", "metadata": {"ami-id": "ami-1"}},
                "leaseInfo": {"renewalIntervalInSecs": 7, "durationInSecs": 86_400},
                "lastDirtyTimestamp": "1700000000000",
            }
            assert self.send("POST", app, {"instance": info})
        assert self.send("PUT", f"{app}/overridden/status?value=OUT_OF_SERVICE")

    def native_consul(self, service):
        """Register what only Consul clients know, through the agent and through the catalog."""
        name = f"{service}-native-consul"
        fields = {
            "Port": 9000,
            "Tags": ["env=a", "env=b"],
            "Meta": {"a": "b"},
            "TaggedAddresses": {"wan": {"Address": "127.0.0.3", "Port": 443}},
            "Weights": {"Passing": 3, "Warning": 2},
        }
        writes = [
            ("agent/service/register", {"ID": f"{name}-1", "Name": name, "Check": {"TTL": "24h"}} | fields),
            ("agent/service/register", {"ID": f"{name}-2", "Name": name} | fields),
            ("agent/check/register", {"Name": f"{name}-disk", "ServiceID": f"{name}-2", "TTL": "24h", "Notes": "n"}),
            (f"agent/check/warn/service:{name}-1?note=slow", None),
            (f"agent/service/maintenance/{name}-2?enable=true&reason=test", None),
        ]
        for node in (f"{service}-kept", f"{service}-gone"):
            # Not critical: that hides the instance in every protocol, whereas 0.3.0 hid it from Consul clients only.
            of_node = {"CheckID": "of-node", "Status": "warning"}
            checks = [{"CheckID": "own", "ServiceID": name, "Status": "passing"}, of_node]
            body = {"Node": node, "Address": "127.0.0.5", "NodeMeta": {"rack": "7"}, "Checks": checks}
            writes.append(("catalog/register", body | {"Service": {"Service": name} | fields}))
        writes.append(("catalog/deregister", {"Node": f"{service}-gone"}))
        for path, body in writes:
            assert self.send("PUT", f"/v1/{path}", body, variant="native")

    def exports(self, service):
        self.send("POST", "/api/regions/export", {"name": "gone", "all": True})
        self.send("POST", "/api/regions/unexport", {"name": "gone"})
        created = self.send("POST", "/api/regions/export", {"name": f"to-{service}", "services": ["nothing"]})
        update = {"name": f"to-{service}", "services": [service], "update": True}
        self.send("POST", "/api/regions/export", update, variant="update")
        headers = {"authorization": f"Bearer {created.json()['token']}"}
        cursor = self.send("GET", "/api/export", params={"cursor": "now", "wait": 0}, headers=headers).json()["cursor"]
        self.register(instance(service, "exported"), variant="exported")
        self.send("GET", "/api/export", params={"cursor": cursor}, headers=headers)

    def imports(self, service):
        """Import a region that runs the same version, and fail over to it. The region is gone afterwards."""
        region, remote = f"from-{service}", f"{service}-native-eureka"
        ports = [self.exporter_port or free_ports(1)[0], *free_ports(1)]
        with (
            tempfile.TemporaryDirectory() as directory,
            self.node.installation.node(Path(directory), ports, f"--region={region}") as node,
        ):
            exporter = Writer(node)
            copied = [instance(f"{service}-remote", name, region_id=region) for name in ("kept", "out", "gone")]
            exporter.register(*copied[1:])
            exporter.native_eureka(service)
            invitation = exporter.invite("local")
            self.accept(invitation)
            self.wait_for_listed(f"{remote}@{region}", {f"up@{region}"})
            self.send("POST", "/api/regions/remove", {"name": region})
            until(lambda: region not in self.link_states(), "the import is removed")
            self.accept(invitation | {"pinned": True, "instances_max": 50})
            self.wait_for_listed(f"{service}-remote@{region}", {f"out@{region}", f"gone@{region}"})
            exporter.register(copied[0])
            exporter.by_key("unregister", copied[2:])
            self.wait_for_listed(f"{service}-remote@{region}", {f"kept@{region}", f"out@{region}"})
        out = key(f"{service}-remote@{region}", f"out@{region}", region)
        self.send("POST", "/api/pull-out", {"instance": out} | BY, variant="import")
        for policy in (
            {"service_id": "*"},
            {"service_id": "*", "regions": []},
            {"service_id": service},
            {"service_id": remote, "min_up": 5},
            {"service_id": f"{service}-remote", "always": True},
        ):
            self.send("POST", "/api/failover", {"regions": [region]} | policy | BY)
        self.wait_for_listed(f"{service}-remote", {f"kept@{region}"})

    def invite(self, importer):
        created = self.send("POST", "/api/regions/export", {"name": importer, "all": True}).json()
        return {name: created[name] for name in ("region", "urls", "token")}

    def accept(self, invitation):
        def is_imported():
            response = self.node.http.post("/api/regions/import", json=invitation)
            self.responses["POST /api/regions/import"] = response
            assert response.status_code in (200, 503), response.text  # on a busy machine, the exporter can be too slow
            return response.is_success

        until(is_imported, "the invitation is accepted")

    def link_states(self):
        found = self.node.http.get("/api/regions")
        return {} if found.status_code == 404 else {each["name"]: each["state"] for each in found.json()["imports"]}

    def wait_for_stale_links(self):
        """Until then, lookups would depend on how long the node has run."""
        until(lambda: set(self.link_states().values()) <= {"stale"}, "the links are stale")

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
        if self.node.installation.has_flag("pull-out", "--min-available"):
            self.register(instance(service, "spare"))
            conditional = {"instance": key(service, "spare"), "min_available": 1}
            self.send("POST", "/api/pull-out", conditional | BY, variant="minimum")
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

    def rules(self, service):
        name = f"{service}-ruled"
        if not self.node.installation.has_command("rule set"):
            return
        self.register(*(instance(name, group, group_id=group) for group in ("blue", "red")), variant="rules")
        for rule in ("gone", "split"):
            named = {"service_id": name, "rule": rule} | BY
            for weight in (9, 3):
                groups = [{"group_id": "blue", "weight": weight}, {"group_id": "red", "weight": 1}]
                self.send("POST", "/api/rules/set", named | {"groups": groups})
            self.send("POST", "/api/rules/rollback", named)
        gone = {"service_id": name, "rule": "gone"} | BY
        if self.node.installation.has_command("canary promote"):
            self.send("POST", "/api/rules/promote", gone | {"group_id": "red"})
        self.send("POST", "/api/rules/delete", gone)

    def coordination(self, service):
        def post(path, **body):
            response = self.send("POST", f"/api/{path}", body)
            return response and response.json()

        if not post("keys/put", key=f"{service}/plain", value="AP8=", flags=2**64 - 1):
            return
        holder, waiter, gone = (post("sessions/create", name=name, ttl_ms=DAY_MS)["session"]["id"] for name in "hwg")
        for lock, limit in ("held", 1), ("revoked", 1), ("forced", 1), ("released", 1), ("shared", 2):
            for session in holder, waiter, gone:
                claim = post("locks/acquire", name=f"{service}/{lock}", session=session, limit=limit, value="AA==")
        post("locks/revoke", name=f"{service}/revoked")
        post("locks/revoke", name=f"{service}/forced", force=True)
        post("locks/release", name=f"{service}/released", session=holder, attempt=1)
        post("sessions/renew", id=holder)
        assert self.send("GET", "/api/sessions/watch", params={"id": holder, "since": 0, "wait_ms": 0})

        owners = {"owned": holder, "ended": gone, "deleted": None, "folder/a": None}
        puts = [{"op": "put", "key": f"{service}/{name}", "value": "", "session": it} for name, it in owners.items()]
        post("keys/transaction", conditions=[{"key": f"{service}/owned", "revision": 0}], operations=puts)
        post("keys/transaction", conditions=[{"lock": claim["claim"]["lock"], "token": 1}], operations=puts)
        copy = key(f"{service}-copied", "a") | {"lease_ttl_ms": DAY_MS, "native": {"protocol": "copy"}}
        post("mirror/write", changes=[copy | {"url": "http://127.0.0.1:1/", "expected_epoch": 0}])
        applied = f"{service}-applied"
        objects = {
            "instances": [{"service_id": applied, "instance_id": "a", "url": "http://127.0.0.1:1/"}],
            "rules": [{"service_id": applied, "groups": [{"group_id": "default", "weight": 1}]}],
            "keys": [{"key": f"{service}/applied", "value": ""}],
        }
        assert post("apply", set="applied", objects=objects)["result"]["succeeded"]
        post("keys/delete", key=f"{service}/deleted")
        self.send("GET", "/api/keys/preview-delete", params={"prefix": f"{service}/folder/"})
        deletion = post("keys/delete", prefix=f"{service}/folder/")["revision"]
        self.send("GET", "/api/keys/version", params={"key": f"{service}/folder/a", "revision": deletion - 1})
        self.send("GET", "/api/keys/preview-undo", params={"revision": deletion})
        post("keys/undo", revision=deletion)
        post("keys/purge", key=f"{service}/deleted")
        if self.node.installation.has_flag("kv restore", "--to"):
            post("keys/delete", prefix=f"{service}/folder/")
            target = {"prefix": f"{service}/folder/", "revision": deletion - 1}
            self.send("GET", "/api/keys/preview-restore", params=target)
            post("keys/restore", **target)
            self.send("GET", "/api/keys/preview-purge", params={"prefix": f"{service}/folder/"})

        # A restore ends the campaigns, so only the cluster's choice is left to compare.
        elected = f"{service}-elected"
        self.register(*(instance(elected, name, metadata={"tags": "primary"}) for name in "ab"), variant="primaries")
        post("locks/acquire", name=f"primary/{elected}", session=gone, instance=key(elected, "a"))
        post("locks/detach", name=f"primary/{elected}", session=gone)
        post("sessions/close", id=gone)
        if self.node.installation.has_flag("lock", "--hold"):
            # A lock that is really on hold would show another remaining time in each read.
            post("locks/hold", name=f"{service}/held", session=gone, hold_ms=DAY_MS)
        for verb in "enable", "disable", "enable", "move":
            post(f"primaries/{verb}", service_id=elected)
        prefixes = {"read_keys": [""], "write_keys": [service], "locks": [service]}
        self.send("POST", "/api/tokens/create", {"id": f"{service}-keys", "right": "none"} | prefixes, variant="keys")

    def tokens(self, service):
        self.send("POST", "/api/tokens/create", {"id": f"{service}-gone", "right": "read"})
        self.send("POST", "/api/tokens/delete", {"id": f"{service}-gone"})
        if created := self.send("POST", "/api/tokens/create", {"id": service, "right": "register"}):
            self.send("GET", "/api/services", headers={"authorization": f"Bearer {created.json()['token']}"})

    def identities(self, service):
        changed = {"id": f"{service}-changed"}
        self.send("POST", "/api/tokens/create", changed | {"right": "register"}, variant="changed")
        self.send("POST", "/api/tokens/update", changed | {"exact_services": [service], "read_services": ["db"]})
        self.send("POST", "/api/tokens/rotate", changed)
        for name in (service, f"{service}-gone"):
            self.send("POST", "/api/issuers/add", issuer(name))
        self.send("POST", "/api/issuers/remove", {"name": f"{service}-gone"})
        people = {"id": f"{service}-people", "issuer": service, "claims": [{"name": "groups", "value": service}]}
        self.send("POST", "/api/tokens/create", people | {"right": "read"}, variant="jwt")

    def teams(self, service):
        for name, share in (service, "50%"), (f"{service}-gone", None):
            team = {"name": name, "services": [f"{name}-c"], "exact_services": [name], "keys": [f"{name}/"]}
            self.send("POST", "/api/teams/set", team | {"share": share})
        self.send("POST", "/api/teams/delete", {"name": f"{service}-gone"})

    def hosts(self, service, number):
        for last, name in enumerate((f"{service}-host", f"{service}-host-gone"), 1):
            host = {"name": name, "address": f"127.7.{number % 250}.{last}", "metadata": {"rack": "r7"}}
            self.send("POST", "/api/hosts/declare", host)
        self.send("POST", "/api/hosts/undeclare", {"name": f"{service}-host-gone"})
        address, http = f"127.7.{number % 250}.3", self.node.http
        transport = httpx.HTTPTransport(local_address=address, verify=self.node.tls)
        with httpx.Client(base_url=http.base_url, headers=http.headers, timeout=60, transport=transport) as host:
            host.put("/v1/agent/maintenance?enable=true")
            self.send("POST", "/api/hosts/end-maintenance", {"name": address})
            host.put("/v1/agent/maintenance?enable=false")  # for a release without that route

    def members(self, number):
        port = self.exporter_port or free_ports(1)[0]  # the learner never starts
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

        until(is_protecting, "protection holds the leases")
