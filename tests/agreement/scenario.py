"""Two clusters that import each other, the rules that they must follow, and the steps that change both.

Time is virtual, and passes in ticks. Every step is followed by at least one tick, and then everything must agree.
"""

from __future__ import annotations

import asyncio
from functools import wraps

from artemis.api.config.settings import PushSettings
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from tests.agreement import rules
from tests.agreement.followers import followers_of
from tests.agreement.owners import HOUR_MS, OWNERS, TTL_S
from tests.agreement.sites import Site
from tests.agreement.views import VIEWS
from tests.differential.harness import Difference
from tests.support.linked_regions import LEASE_STEP_S, World

REGIONS = ("us", "eu")
SERVICES = ("orders", "stock")
TICK_S = 4
"""A verdict reaches another region within 3 s."""
RENEWAL_DELAY_S = LEASE_STEP_S + 0.05
"""From the start of a tick. This lease clock moves in steps, and a renewal at the time of the grant extends nothing."""
LONG_TICKS = 5
"""Enough for a TTL to expire, and for a link to become stale or current."""
POLL_TICKS = 30
"""Shorter than the 180 s that Eureka's delta covers."""
AUTHOR = {"by": "ann", "reason": "test"}


def step(change):
    """Make a step from an async method that changes the clusters and the rules. It may return a number of ticks."""

    @wraps(change)
    def run(self, *arguments, **options):
        self.steps.append(f"{change.__name__}{(*arguments, *options.items())}")
        self.world.loop.run_until_complete(self.perform(change(self, *arguments, **options)))

    return run


class Scenario:
    def __init__(self, *, protecting=REGIONS, observed=REGIONS, only=None):
        """``protecting``: the regions that hold every silent instance; the others hold none.

        ``observed``: the regions whose views are read. ``only``: the names of some views and followers.
        """
        self.world, self.steps = World(), []
        self.sites, self.rules, self._observed = {}, {}, observed
        ttl = dict.fromkeys(("default_ttl_ms", "java_registry_ttl_ms", "snake_ttl_ms"), TTL_S * 1000)
        push = PushSettings(session_ms=5 * HOUR_MS)
        for name, other in zip(REGIONS, reversed(REGIONS), strict=True):
            region = self.world.region(name, consul=True, rate_limiting=False, push=push, **ttl)
            protection = ProtectionSettings(
                enabled=name in protecting, share_percent=1, leases_min=1, hold_ms=100 * HOUR_MS
            )
            self.world.loop.run_until_complete(region.node.propose(SetProtection(protection), timeout_ms=1_000))
            self.sites[name], self.rules[name] = Site(region, other), rules.Region(name, name in protecting)
        for name, site in self.sites.items():
            self.rules[name].other = self.rules[site.other]
            self.world.link(self.sites[site.other].region, site.region)
        self._unneeded = {}
        """By region and service: the earliest and the latest time at which a failover was last needed."""
        self._sessions = {}
        """By region and service: the sessions with which instances campaign."""
        self._views = {title: view for title, view in VIEWS.items() if only is None or title in only}
        followers = [each for name in observed for each in followers_of(self.sites[name], SERVICES)]
        self._followers = [each for each in followers if only is None or str(each) in only]
        self._tasks = [self.world.loop.create_task(each.run()) for each in self._followers]
        self.world.run(0.5)

    def __enter__(self):
        return self

    def __exit__(self, *_exc):
        self.close()

    def close(self):
        async def stop():
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            for site in self.sites.values():
                await site.close()

        with self.world:
            self.world.loop.run_until_complete(stop())

    def instances(self):
        return [each for region in self.rules.values() for each in region.instances.values()]

    # Owners

    @step
    async def register(self, *instances):
        """Register instances whose ids are free. Fields that their protocols lack keep their defaults."""
        for wanted in instances:
            owner, region = OWNERS[wanted.kind], self.rules[wanted.region]
            if (wanted.service, wanted.number) not in region.instances:
                fields = {name: getattr(wanted, name) for name in owner.fields if name != "zone"}
                zone = (wanted.zone or "a") if "zone" in owner.fields else ""
                ids = wanted.kind, wanted.region, wanted.service, wanted.number
                instance = rules.Instance(*ids, **fields, zone=zone, check=owner.verdicts[0])
                region.instances[instance.service, instance.number] = instance
                await self._register(instance)

    @step
    async def change(self, key, field, value):
        """Register an instance again with another value, if its protocol has that field."""
        instance = self._find(key)
        if field in OWNERS[instance.kind].fields and getattr(instance, field) != value:
            setattr(instance, field, value)
            await self._register(instance)

    async def _register(self, instance):
        owner, site = OWNERS[instance.kind], self.sites[instance.region]
        instance.is_silent = False
        await owner.register(site, instance)
        await owner.renew(site, instance)  # a new TTL check needs its first report

    @step
    async def unregister(self, key):
        instance = self._find(key)
        del self.rules[instance.region].instances[instance.service, instance.number]
        await OWNERS[instance.kind].unregister(self.sites[instance.region], instance)

    @step
    async def report(self, key, verdict):
        """End the silence of an instance, and set its verdict if its check can have that one."""
        instance = self._find(key)
        instance.is_silent = False
        if verdict in OWNERS[instance.kind].verdicts:
            instance.check = verdict
        await OWNERS[instance.kind].report(self.sites[instance.region], instance)

    @step
    async def drain(self, key):
        """Begin or end a Eureka override or a Consul service's maintenance."""
        instance = self._find(key)
        if (drain := OWNERS[instance.kind].drain) is not None:
            instance.is_drained = not instance.is_drained
            await drain(self.sites[instance.region], instance)
            instance.is_silent = False

    @step
    async def fall_silent(self, key):
        instance = self._find(key)
        region, expires = self.rules[instance.region], OWNERS[instance.kind].silence
        # Protection holds no check of an instance that is failing anyway. A hold that has begun continues.
        holds_check = region.protects and (instance.is_silent or not region.has_failing_node(instance))
        instance.is_silent = expires is not None
        if not region.protects and expires == "lease":
            del region.instances[instance.service, instance.number]
        elif not holds_check and expires == "check":
            instance.check = "failing"
        return LONG_TICKS

    def _find(self, key):
        region, service, number = key
        return self.rules[region].instances[service, number]

    # Consul's nodes

    @step
    async def set_node(self, region, number, status):
        ip = rules.machine(region, number)
        self.rules[region].nodes[ip] = status
        check = {"CheckID": "disk", "Name": "disk", "Status": status}
        await self.sites[region].call("PUT", "/v1/catalog/register", {"Node": ip, "Address": ip, "Check": check})

    @step
    async def maintain_node(self, region, number):
        """Begin or end the maintenance of a node."""
        ip, maintained = rules.machine(region, number), self.rules[region].in_maintenance
        maintained ^= {ip}
        await self.sites[region].call("PUT", f"/v1/agent/maintenance?enable={str(ip in maintained).lower()}", client=ip)

    # Operators

    @step
    async def pull_out(self, key, kind):
        """Pull out an instance, its machine, zone or group, or its ``copy`` in the other region."""
        instance = self._find(key)
        region, service = self.rules[instance.region], instance.service
        if kind == "copy":
            region, target = region.other, ("instance", f"{service}@{region.name}", f"{instance.id}@{region.name}")
        elif kind == "zone" and instance.zone:
            target = kind, service, instance.zone
        elif kind == "group":
            target = kind, service, instance.zone, instance.group
        else:
            target = ("machine", instance.ip) if kind == "machine" else ("instance", service, instance.id)
        region.pull_outs.add(target)
        await self._operate(region, "pull-out", target)

    @step
    async def bring_back(self, region, target):
        self.rules[region].pull_outs.remove(target)
        self.rules[region].rollbacks.discard(target)
        await self._operate(self.rules[region], "bring-back", target)
        await self._read_group_pull_outs(region)  # a group returns from the pull-outs of its zones too

    async def _operate(self, region, path, target):
        kind, *names = target
        fields = {
            "instance": ("service_id", "instance_id"),
            "machine": ("ip",),
            "zone": ("service_id", "zone_id"),
            "group": ("service_id", "zone_id", "group_id"),
            "whole-group": ("service_id", "group_id"),
        }[kind]
        named = dict(zip(fields, names, strict=True), region_id=names[0].partition("@")[2] or region.name)
        if kind == "whole-group":
            kind, named = "group", {**named, "all_zones": True}
        await self.sites[region.name].post(f"/api/{path}", {kind: named, "strict": False, **AUTHOR})

    @step
    async def set_canary(self, region, service, group, percent):
        weights = rules.canary_weights(self.rules[region], service, group, percent)
        if weights is not None:
            self.rules[region].canaries[service] = weights
            await self._change_rule(region, service, "set", canary={"group_id": group, "percent": percent}, force=True)

    @step
    async def roll_back_canary(self, region, service, group):
        model = self.rules[region]
        weights = rules.canary_weights(model, service, group, 0)
        has_other = any(row.state in rules.SERVING and row.instance.group != group for row in model.own(service))
        if model.canaries[service].get(group) and weights and has_other:
            model.canaries[service] = weights
            await self._change_rule(region, service, "rollback", group_id=group)
            members = [row for row in self.rules[region].own(service) if row.instance.group == group]
            assert {row.state for row in members} <= {"pulled-out"}, "a rollback pulls out the whole group"

    @step
    async def delete_canary(self, region, service):
        del self.rules[region].canaries[service]
        await self._change_rule(region, service, "delete")

    async def _change_rule(self, region, service, path, **fields):
        body = {"service_id": service, "rule": "canary", **AUTHOR, **fields}
        await self.sites[region].post(f"/api/rules/{path}", body)
        await self._read_group_pull_outs(region)

    async def _read_group_pull_outs(self, region):
        """The model does not predict how a change of a rule affects these, but copies them from the traffic report."""
        model, out = self.rules[region], (await self.sites[region].get("/api/traffic"))["out"]
        model.pull_outs = {target for target in model.pull_outs if target[0] not in ("group", "whole-group")}
        model.rollbacks = set()
        for row in [each for each in out if each["target"] == "group"]:
            target = ("group", row["service_id"], row.get("zone_id") or "", row["group_id"])
            if row.get("all_zones"):
                target = ("whole-group", row["service_id"], row["group_id"])
            model.pull_outs.add(target)
            if any(order.get("operation") == "rollback" for order in row["orders"]):
                model.rollbacks.add(target)

    @step
    async def set_failover(self, region, service, min_up):
        """``min_up``: None for always, 0 to delete the policy."""
        site, policies = self.sites[region], self.rules[region].policies
        policies[service] = min_up
        if min_up == 0:
            del policies[service]
        fields = {"always": True} if min_up is None else {"min_up": min_up or 1}
        regions = [site.other] if service in policies else []
        await site.post("/api/failover", {"service_id": service, "regions": regions, **fields})

    # Primaries

    @step
    async def toggle_election(self, region, service):
        """Let the cluster choose a primary, or end the election of either kind."""
        site = self.sites[region]
        if sessions := self._sessions.pop((region, service), None):
            for session in sessions:
                await site.post("/api/sessions/close", {"id": session})
        else:
            verb = "disable" if service in self.rules[region].primaries else "enable"
            await site.post(f"/api/primaries/{verb}", {"service_id": service})

    @step
    async def campaign(self, key):
        """Compete for the lock of the service, unless the cluster chooses its primary."""
        instance = self._find(key)
        site, election = self.sites[instance.region], (instance.region, instance.service)
        if election in self._sessions or instance.service not in self.rules[instance.region].primaries:
            session = (await site.post("/api/sessions/create", {"ttl_ms": 24 * HOUR_MS}))["session"]["id"]
            self._sessions.setdefault(election, []).append(session)
            named = {"service_id": instance.service, "instance_id": instance.id}
            named["region_id"] = "" if instance.kind == "regionless" else instance.region
            body = {"name": f"primary/{instance.service}", "session": session, "instance": named}
            await site.post("/api/locks/acquire", body)

    @step
    async def move_primary(self, region, service):
        response = await self.sites[region].send("POST", "/api/primaries/move", {"service_id": service})
        if response.status != 409:  # there is nobody to move to
            assert response.status == 200, response
            self.rules[region].primaries[service] = None

    async def _release_revoked(self):
        for (region, service), sessions in self._sessions.items():
            site, name = self.sites[region], f"primary/{service}"
            for session in sessions:
                claims = (await site.post("/api/sessions/renew", {"id": session}))["session"]["claims"]
                if any(claim["state"] == "revoked" for claim in claims):
                    await site.post("/api/locks/release", {"name": name, "session": session})

    async def _follow_primaries(self, region):
        """A primary must serve, and stays while it does, unless it is held and yields to a live instance.

        The cluster may choose any instance, but must choose one.
        """
        elections = (await self.sites[region.name].get("/api/primaries"))["primaries"]
        for each in elections:
            service = each["service_id"]
            allowed = [row.id for row in region.own(service) if row.state in rules.SERVING]
            held = [row.id for row in region.own(service) if row.state == "held"]
            if (former := region.primaries.get(service)) in held:
                allowed = [former, *[name for name in allowed if name not in held]]
            elif former in allowed:
                allowed = [former]
            elif each["kind"] == "lock" or not allowed:
                allowed.append(None)
            if each["instance_id"] not in allowed:
                raise self._difference(f"primary: {service} in {region.name}", allowed, each["instance_id"])
        region.primaries = {each["service_id"]: each["instance_id"] for each in elections}

    # The network and time

    @step
    async def toggle_link(self, importer):
        """Cut the link with which a region imports the other, or restore it."""
        region = self.rules[importer]
        region.stale_copy = region.other.export() if region.stale_copy is None else None
        self.sites[region.other.name].region.reachable = region.stale_copy is None
        return LONG_TICKS

    @step
    async def wait(self, ticks):
        """Only heartbeats are sent. Unless a failover or a tenure ends, no follower may hear of anything."""
        before, may_change = self._updates(), self._unneeded or self._sessions
        await self._tick()
        if not may_change and (after := self._updates()) != before:
            raise self._difference("an idle registry wakes a follower", before, after)
        return ticks - 1

    def _updates(self):
        return [(str(each), each.updates) for each in self._followers]

    async def _tick(self):
        await asyncio.sleep(RENEWAL_DELAY_S)
        for instance in self.instances():
            if not instance.is_silent:
                await OWNERS[instance.kind].renew(self.sites[instance.region], instance)
        await self._release_revoked()
        await asyncio.sleep(TICK_S - RENEWAL_DELAY_S)

    # The comparison

    async def perform(self, change):
        began = self.world.loop.time()
        ticks = await change
        for tick in range(1, 1 + (1 if ticks is None else ticks)):
            for follower in self._followers if tick % POLL_TICKS == 0 else ():
                await follower.poll()
            await self._tick()
        for name in REGIONS:
            await self._follow_primaries(self.rules[name])
            for service in SERVICES:
                await self._follow_failover(self.rules[name], service, began)
        for name in self._observed:
            await self._compare_views(self.sites[name], self.rules[name])
        await self._compare_followers()

    async def _follow_failover(self, region, service, began):
        """A failover ends 30 s after it was last needed. Within a step, that time is not known exactly."""
        now, key = self.world.loop.time(), (region.name, service)
        rows = (await self.sites[region.name].get(f"/api/failover?service={service}"))["services"]
        is_in_use = bool(rows and rows[0]["in_use"])
        if region.needs_failover(service):
            allowed = [True]
            self._unneeded.pop(key, None)
        elif service in region.failed_over and service in region.policies and region.stale_copy is None:
            earliest, latest = self._unneeded.setdefault(key, (began, now))
            allowed = [True] * (now <= latest + rules.FAILBACK_S + 1) + [False] * (now >= earliest + rules.FAILBACK_S)
        else:
            allowed = [False]
        if is_in_use not in allowed:
            raise self._difference(f"failover: {service} in {region.name}", allowed, is_in_use)
        if is_in_use:
            region.failed_over.add(service)
        else:
            region.failed_over.discard(service)
            self._unneeded.pop(key, None)

    async def _compare_views(self, site, region):
        for title, view in self._views.items():
            for name in [*SERVICES, *(f"{each}@{site.other}" for each in SERVICES if view.imports)]:
                arguments = (region, name) if view.of_region else (region.table(name, with_canary=view.with_canary),)
                wanted, found = view.expect(*arguments), await view.read(site, name)
                if wanted != found:
                    raise self._difference(f"{title}: {name} in {site.name}", wanted, found)

    async def _compare_followers(self):
        for follower, task in zip(self._followers, self._tasks, strict=True):
            if task.done():
                raise Difference(f"{follower} has stopped", "\n".join(self.steps)) from task.exception()
            for name in follower.names:
                wanted, found = follower.expected(self.rules[follower.site.name], name), await follower.read(name)
                if wanted != found:
                    raise self._difference(f"{follower}: {name} in {follower.site.name}", wanted, found)
            if follower.faults:
                raise self._difference(f"{follower}: in {follower.site.name}", [], follower.faults)

    def _difference(self, where, wanted, found):
        kind, _, subject = where.partition(": ")
        return Difference(kind, "\n".join([*self.steps, subject, f"expected: {wanted}", f"found:    {found}"]))
