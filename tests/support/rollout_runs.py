"""Drives the releases of one service at random, and compares every view with ``rollout_model`` after each step."""

from collections import Counter

import httpx
import pytest
from msgspec.structs import replace

from artemis.client import ArtemisClient
from artemis.client.discovery.outliers import FailureTracker
from artemis.client.discovery.service_cache import CachedService
from artemis.traffic.edits import SetRetention
from artemis.traffic.model import LogBounds
from tests.support import canary_views as views
from tests.support.linked_node import SETTINGS
from tests.support.operating import ANN
from tests.support.rollout_model import Member, Model

UNLIMITED = replace(SETTINGS, rate_limiting=False)
GROUPS = ("v1", "v2", "v3", "v4")
ZONES = "abc"
INSTANCES_MAX = 12
PICKS = 600


class Run:
    """``post(path, body)`` sends a request to the node, and returns its response."""

    def __init__(self, chance, rule, post):
        self.chance, self.rule, self.post = chance, rule, post
        self.model, self.steps = Model(), []
        self.is_previous_release = False
        self.groups = GROUPS[:3]
        """Those that run from the start. Until ``play``, a rule may be by zone, whose last resort is another."""

    def begin(self):
        for number, (group, zone) in enumerate((("v1", "a"), ("v1", "b"), ("v2", "a"), ("v3", "c")), 1):
            self.put(f"10.1.0.{number}", Member(group, zone))
        assert self.change("promote", "v1")

    def put(self, ip, member):
        self.steps.append((ip, member))
        self.model.members[ip] = member
        fields = {"ip": ip, "port": 80, "url": f"http://{ip}:80/", "group_id": member.group, "zone_id": member.zone}
        fields |= {"status": "up" if member.is_up else "down", "metadata": {"weight": str(member.weight)}}
        response = self.post("/api/registry/register", {"instances": [{**_key(ip), **fields, "lease_ttl_ms": 600_000}]})
        assert _succeeded(response), response.text

    def change_instances(self):
        chance, members = self.chance, self.model.members
        group, zone = chance.choice(GROUPS), chance.choice(ZONES)
        own = [ip for ip, each in members.items() if each.group == group]
        verb = chance.choice(["start", "start", "start", "fail", "recover", "stop", "move"])
        if verb == "start" or not own:
            self.put(f"10.1.0.{chance.randint(1, INSTANCES_MAX)}", Member(group, zone, chance.choice([1, 1, 1, 3, 0])))
        elif verb == "stop":
            self.steps.append(("stop", group))
            assert _succeeded(self.post("/api/registry/unregister", {"instance_keys": list(map(_key, own))}))
            self.model.members = {ip: each for ip, each in members.items() if ip not in own}
        else:
            changed = {"zone": zone} if verb == "move" else {"is_up": verb == "recover"}
            for ip in own:
                self.put(ip, members[ip]._replace(**changed))

    def change_rule(self):
        """Make a random change. Returns its verb if the node has accepted it."""
        verb = self.chance.choice(["set", "set", "stage", "release", "promote", "rollback", "undo"])
        groups = self.groups
        arguments = [] if verb in ("release", "undo") else [self.chance.choice(groups)]
        arguments += [self.chance.choice([0, 10, 50, 80, 100])] if verb in ("set", "stage") else []
        return verb if self.change(verb, *arguments) else None

    def change(self, verb, *arguments):
        self.steps.append((verb, *arguments))
        body = {"service_id": "orders", "rule": self.rule, **ANN}
        if verb in ("set", "stage"):
            body |= {"canary": dict(zip(("group_id", "percent"), arguments, strict=True)), "stage": verb == "stage"}
            is_accepted = self.model.set(*arguments, stage=verb == "stage")
        else:
            body |= dict(zip(("group_id",), arguments, strict=False))
            is_accepted = getattr(self.model, verb)(*arguments)
        if self.is_previous_release and verb in ("set", "stage", "promote"):
            body["force"] = True  # it refuses to discard staged weights
        paths = {"stage": "rules/set", "undo": "rules/rollback", "release": "release"}
        response = self.post(f"/api/{paths.get(verb, f'rules/{verb}')}", body)
        assert _succeeded(response) == is_accepted, (response.text, self.steps)
        return is_accepted

    def settle(self, linked):
        """Change a rule of the previous release until nothing in it depends on the log, or on today's zones."""
        changes_in_a_row = 0
        while changes_in_a_row < 2:  # the second, because ``undo`` may restore weights by zone
            past_count = len(self.model.past)
            verb = self.change_rule()
            if len(self.model.past) > past_count:
                changes_in_a_row = 0 if verb in ("undo", "release") else changes_in_a_row + 1
            self.check(linked)

    def play(self, linked, step_count):
        self.groups = GROUPS
        for _ in range(step_count):
            kind = self.chance.random()
            if kind < 0.05:
                self.steps.append("trim")
                linked.commit(SetRetention(LogBounds(rows=1)))
                linked.commit(SetRetention(LogBounds()))
            elif kind < 0.45:
                self.change_instances()
            else:
                self.change_rule()
            self.check(linked)

    def check(self, linked):
        expected, query = self.model.shares(), f"rule={self.rule}"
        if not expected:
            assert not any(each["status"] == "up" for each in _lookup(linked)["instances"]), self.steps
            return
        # Views that cannot choose a rule follow the canary, if that is the rule.
        by_default = self.model.shares(with_rule=self.rule == "canary")
        up = {ip for ip, each in self.model.members.items() if each.is_up}
        for view in (views.traefik, views.envoy, views.consul):
            self._assert_shares(view.__name__, view(linked, query), expected)
        self._assert_shares("SRV", views.srv_records(linked), by_default)
        for view in (views.java, views.snake_lookup, views.snake_list):
            assert view(linked, query) & up == expected.keys(), (view.__name__, self.steps)
        for view in (views.a_records, views.eureka, views.java_list):
            assert view(linked) & up == by_default.keys(), (view.__name__, self.steps)
        self._assert_shares("pick", self._picks(linked, expected), expected, tolerance=0.03)

        groups = Counter()
        for ip, share in expected.items():
            groups[self.model.members[ip].group] += share
        if any(self.model.weights.get(group) for group in groups):  # otherwise the last resort is the caller's choice
            self._assert_shares("zone weights", _by_zone_weights(_lookup(linked)), expected)
            reported = Counter()
            for row in linked.api.get("/api/traffic").json()["rules"][0]["groups"]:
                reported[row["group_id"]] += row["effective_share"]
            self._assert_shares("traffic", reported, groups)

    def _picks(self, linked, expected):
        def forward(request):
            path = request.url.raw_path.decode()
            response = linked.api.send(request.method, path, content=request.content, headers=request.headers)
            headers = {name: value for name, value in response.headers.items() if not name.startswith("content-")}
            return httpx.Response(response.status_code, headers=headers, json=response.json())

        with ArtemisClient(["http://node.test"], transport=httpx.MockTransport(forward)) as client:
            service = client.lookup("orders", rule=None)
        cached, failures = CachedService("orders"), FailureTracker()
        cached.set_routes(service.routes)
        cached.replace_instances({each.key: each for each in service.instances}, 1, 0.0)
        balancer = cached.balancer_for(self.rule)
        assert {each.ip for each in balancer.with_share(any_status=False)} == expected.keys(), self.steps
        return Counter(balancer.pick("round-robin", None, failures, 0.0, any_status=False).ip for _ in range(PICKS))

    def _assert_shares(self, view, weights, expected, tolerance=0.004):
        weights = +Counter(weights)
        assert weights.keys() <= expected.keys(), (view, self.steps)
        assert view == "pick" or weights.keys() == expected.keys(), (view, self.steps)  # a few picks miss a tiny share
        shares = {key: weights[key] / weights.total() for key in expected}
        assert shares == pytest.approx(dict(expected), abs=tolerance), (view, self.steps)


def _key(ip):
    return {"region_id": "lab", "service_id": "orders", "instance_id": ip}


def _succeeded(response):
    return response.json().get("response_status", {}).get("status") == "success"


def _lookup(linked):
    return linked.api.post("/api/discovery/lookup", {"discovery_configs": [{"service_id": "orders"}]}).json()[
        "services"
    ][0]


def _by_zone_weights(service):
    """What a caller computes that takes each zone's weight as it is, as the Java SDK does."""
    (rule,) = service["route_rules"]
    weights = {group["group_key"]: group["weight"] for group in rule["groups"]}
    assert sum(weights.values()) in (100, 10_000)
    serving = [each for each in service["instances"] if each["status"] == "up"]
    own = {each["ip"]: int(each["metadata"]["weight"]) for each in serving}
    own = own if any(own.values()) else dict.fromkeys(own, 1)
    paths = {each["ip"]: f"orders/lab/{each['zone_id']}/{each['group_id']}" for each in serving}
    sizes = Counter()
    for ip, path in paths.items():
        sizes[path] += own[ip]
    return {ip: weights.get(path, 0) * own[ip] / sizes[path] for ip, path in paths.items() if own[ip]}
