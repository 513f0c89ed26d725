"""A service whose releases a test starts, stops, weighs and rolls back."""

import asyncio
from collections import Counter

import pytest

from artemis.commands import LOG_FORMAT
from artemis.traffic.edits import SetRetention
from artemis.traffic.model import LogBounds
from tests.support.operating import ANN, Lab, member, succeeded


class Orders:
    """The service ``orders``. Each letter of ``zones`` is one instance of a group."""

    log_format = LOG_FORMAT

    def __init__(self, rule="canary", **zones_by_group):
        self.lab, self.rule = Lab(log_format=self.log_format), rule
        self.instances, self.zones = {}, {}
        for group, zones in zones_by_group.items():
            self.start(group, zones)

    def start(self, group, zones):
        started = [member(f"{group}-{zone}", group_id=group, zone_id=zone) for zone in zones]
        self.instances.setdefault(group, []).extend(started)
        self.zones.setdefault(group.lower(), set()).update(zones)
        self.lab.register(*started)

    def stop(self, group):
        keys = [
            {name: each[name] for name in ("region_id", "service_id", "instance_id")}
            for each in self.instances.pop(group)
        ]
        succeeded(self.lab.api.post("/api/registry/unregister", {"instance_keys": keys}))

    def _request(self, step):
        """Parse a step such as ``set v2 10 stage``, ``weigh v1=9 v2@a=1`` or ``undo rule:colors``."""
        verb, *words = step.split()
        body = {"service_id": "orders", "rule": self.rule}
        while words and (words[-1] in ("stage", "force") or ":" in words[-1]):
            name, _, value = words.pop().partition(":")
            body[name] = value or True
        if verb == "set":
            body["canary"] = {"group_id": words[0], "percent": float(words[1])}
        elif verb == "weigh":
            pairs = [(*word.split("=")[0].partition("@"), word.split("=")[1]) for word in words]
            body["groups"] = [
                {"group_id": name, "zone_id": zone or None, "weight": int(weight)} for name, _, zone, weight in pairs
            ]
        elif words:
            body["group_id"] = words[0]
        paths = {"weigh": "rules/set", "undo": "rules/rollback", "release": "release"}
        return paths.get(verb, f"rules/{verb}"), body

    def do(self, *steps):
        for step in steps:
            path, body = self._request(step)
            effect = self.lab.change(path, **body)
        return effect

    def refusal(self, step):
        """The message with which a step and its dry run are refused."""
        path, body = self._request(step)
        message = self.lab.refusal(path, **body)
        assert message in self.lab.api.post(f"/api/{path}", {**body, **ANN, "dry_run": True}).text
        return message

    def commit(self, command):
        asyncio.run(self.lab.cluster["n1"].propose(command, timeout_ms=1_000))

    def trim_log(self, rows=1):
        self.commit(SetRetention(LogBounds(rows=rows)))

    def finish_upgrade(self):
        self.lab.cluster.log_format = LOG_FORMAT
        self.lab.cluster.advance(0)

    def shares(self):
        (rule,) = [each for each in self.lab.get("traffic")["rules"] if each["name"] == self.rule]
        shares = Counter()
        for each in rule["groups"]:
            shares[each["group_id"].lower()] += 100 * each["effective_share"]
        return pytest.approx(dict(+shares), abs=0.1)

    def pull_outs(self):
        """Such as ``v2@a``, or ``v2@*`` for all zones."""
        rows = self.lab.get("traffic")["out"]
        return {f"{each['group_id']}@{'*' if each.get('all_zones') else each['zone_id']}".lower() for each in rows}

    def out(self):
        """As ``pull_outs``, with each zone in which the group has ever run in place of all zones."""
        pairs = [each.split("@") for each in self.pull_outs()]
        return {f"{name}@{each}" for name, zone in pairs for each in (self.zones[name] if zone == "*" else zone)}

    def listed(self):
        """The groups that a caller gets that ignores rules."""
        return {each["group_id"].lower() for each in self.lab.service()["instances"]}
