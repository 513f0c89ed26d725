"""The pager, the status, the overview and the list of outages follow the manual's table of causes.

A model that knows only the steps decides the cause. Prometheus's own ``promtool`` decides what pages.
"""

from collections import Counter
from random import Random
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from artemis import snapshot
from artemis.api.common.text import outage_kind
from artemis.catalog.commands import Condition, UnregisterCrashed
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.traffic.model import Target
from tests.support.checks import TTL
from tests.support.http import ADMIN
from tests.support.linked_node import LinkedNode, at
from tests.support.paths import ROOT
from tests.support.prometheus import evaluate, series
from tests.support.regions import bring_back, pull_out
from tests.support.replica import frozen_bytes

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WAITS_MS = (HOUR_MS // 2, HOUR_MS, 2 * HOUR_MS, DAY_MS, 3 * DAY_MS, 31 * DAY_MS)
CHECK = replace(TTL, initial="passing", ttl_ms=40 * DAY_MS)
REMOTE = at("eu", "orders")
STEPS = 100


class Rule(NamedTuple):
    pages: bool
    finding: str
    listed_as: str


def documented_rules():
    section = (ROOT / "docs/history.md").read_text("utf-8").partition("## Causes")[2].partition("\n#")[0]
    rows = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in section.splitlines() if line[:2] == "| "]
    return {cause: Rule(pages == "yes", finding, listed_as) for cause, _, pages, finding, listed_as in rows[1:]}


RULES = documented_rules()


class Page:
    """A cause that pages for as long as the service had existed: at least an hour, and at most 30 days."""

    def __init__(self, age_ms, now_ms):
        self.duration_ms = min(max(age_ms, HOUR_MS), 30 * DAY_MS)
        self.since_ms = now_ms


class Service:
    """Takes steps on a node, and notes what they mean. Instance 1 fails by its status, and instance 2 by its check."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.linked = LinkedNode("eu")
        self.linked.policy("orders", "eu", min_up=self.random.choice([1, 1, 3]))
        self.is_healthy = {}
        self.drained = set()
        self.last_served = self.last_lost = self.kind = None
        self.loss = self.interruption = None
        self.is_dismissed = self.was_failed_over = False
        self.since_ms = self.alive_ms = self.served_ms = self.emptied_ms = None
        self.registered_ms = {}
        self.seen = Counter()
        self.register(1)
        self.settle(None)

    @property
    def now_ms(self):
        return self.linked.cluster.clock_ms

    def page(self):
        return Page(self.alive_ms - self.since_ms, self.now_ms)

    @property
    def serving(self):
        return {number for number, is_healthy in self.is_healthy.items() if is_healthy} - self.drained

    @property
    def is_failing(self):
        return bool(self.is_healthy.keys() - self.serving - self.drained)

    @property
    def is_failed_over(self):
        return any(each.source == "failover" for each in self.linked.node.registry.whole_service("orders") or ())

    def instance(self, number):
        return at("lab", "orders", number, status="up" if number == 2 or self.is_healthy.get(1) else "down")

    def put(self, number, ttl_ms=0):
        if number in self.registered_ms:
            self.alive_ms = self.now_ms
        elif not self.registered_ms and (self.emptied_ms is None or self.now_ms - self.emptied_ms > HOUR_MS):
            self.since_ms = self.alive_ms = self.now_ms
        self.registered_ms[number] = self.now_ms
        checks = (CHECK,) if number == 2 else ()
        self.linked.commit(RegisterChecked((CheckedRegistration(self.instance(number), ttl_ms, checks),)))

    # Each step returns the kind of outage that it begins, if it leaves nothing serving.

    def register(self, number, is_healthy=True):
        is_new = number not in self.is_healthy
        self.is_dismissed &= not is_new
        check_fails = number == 2 and not is_healthy and self.is_healthy.get(2)
        self.is_healthy[number], self.last_lost = is_healthy, None
        if number == 1 or is_new:
            self.put(number)
        if number == 2:
            verdict = "passing" if is_healthy else "failing"
            self.linked.commit(ReportTtl((TtlResult(self.instance(2).key, None, verdict),)))
        if check_fails:
            self.alive_ms = self.now_ms

    def fail(self, number):
        if number == 1 or number in self.is_healthy:
            self.register(number, is_healthy=False)

    def remove(self, number, how):
        registered_ms = self.registered_ms.pop(number)
        is_alive = how != "expired" and (number == 1 or self.is_healthy[number])
        self.alive_ms = max(self.alive_ms, self.now_ms if is_alive else registered_ms)
        if number in self.serving:
            self.served_ms = self.now_ms
        if self.last_served == number:
            if how != "unregistered" and number not in self.drained:
                self.interruption = self.page()
            self.last_served = None
        del self.is_healthy[number]
        if not self.is_healthy:
            self.emptied_ms = self.now_ms

    def unregister(self, number):
        self.linked.remove(self.instance(number))
        if number in self.is_healthy:
            self.remove(number, "unregistered")
        elif self.last_lost == number:
            self.note_dismissal()
        return "orderly"

    def crash(self, number, conditions=()):
        self.linked.commit(UnregisterCrashed((self.instance(number).key,), conditions, crash="1"))
        is_removed = number in self.is_healthy and not conditions
        if is_removed:
            self.remove(number, "crashed")
            self.kind = self.kind and "failure"
        is_excused = self.serving or self.interruption or self.is_dismissed or (is_removed and number in self.drained)
        if not is_excused and self.now_ms - self.served_ms <= HOUR_MS:
            self.interruption, self.last_served, self.kind = self.page(), None, self.kind and "failure"
            self.seen["early crash"] += 1
        elif not is_excused:
            self.seen["quiet crash"] += 1

    def crash_before_listening(self, number):
        self.crash(number, (Condition(0, revision=0),))
        assert (self.linked.node.registry.find(self.instance(number).key) is None) == (number not in self.is_healthy)

    def expire(self, number):
        if number in self.is_healthy:
            self.put(number, 5_000)
            self.linked.wait(10_000)
            self.remove(number, "expired")
            self.kind = self.kind and "failure"
            if not self.is_healthy:
                self.last_lost, self.loss, self.is_dismissed = number, self.page(), False

    def drain(self, number):
        self.linked.commit(pull_out(Target("server", "lab", name=self.instance(number).ip)))
        if self.last_served == number and self.is_healthy[number]:
            self.last_served = None
        self.drained.add(number)
        return "drain"

    def bring_back(self, number):
        self.linked.commit(bring_back(Target("server", "lab", name=self.instance(number).ip)))
        self.drained.discard(number)

    def change_remote(self, number):
        (self.linked.add if number == 1 else self.linked.remove)(REMOTE)

    def dismiss(self, _):
        self.linked.api.post("/api/lost-services/dismiss", {"service_ids": ["orders"]}).raise_for_status()
        self.note_dismissal()

    def note_dismissal(self):
        self.last_lost, self.interruption, self.is_dismissed = None, None, True

    def wait(self, _, duration_ms=None):
        self.linked.cluster.advance(duration_ms or self.random.choice(WAITS_MS))
        self.linked.wait(0)
        if self.is_healthy.get(2):  # its TTL check must not expire
            self.register(2)

    def fail_when_old(self, number):
        """Single steps seldom let a service grow old, fail, and then stay down."""
        self.settle(self.bring_back(number))
        self.settle(self.register(number))
        self.settle(self.wait(number, self.random.choice([2, 40]) * DAY_MS))
        self.settle(self.unregister(3 - number))
        self.settle(self.random.choice([self.expire, self.crash, self.unregister])(number))
        self.settle(self.crash_before_listening(number))
        self.settle(self.wait(number, DAY_MS))
        self.wait(number, self.random.choice([2, 28, 29]) * DAY_MS)

    def step(self):
        weights = {
            self.register: 4,
            self.fail: 4,
            self.unregister: 3,
            self.crash: 3,
            self.expire: 4,
            self.drain: 2,
            self.bring_back: 3,
            self.dismiss: 1.5,
            self.crash_before_listening: 2,
            self.wait: 3,
            self.fail_when_old: 1,
            self.change_remote: 2,
        }
        (step,) = self.random.choices(list(weights), weights.values())
        number = self.random.choice([1, 2, 2] if step == self.change_remote else [1, 2])
        self.settle(step(number))

    def settle(self, kind):
        # A failover suspends both pages, which begin again when it ends.
        if self.was_failed_over or self.is_failed_over:
            for page in filter(None, (self.loss, self.interruption)):
                page.since_ms = self.now_ms
        self.was_failed_over = self.is_failed_over
        if self.last_lost and not self.lasts(self.loss):
            self.last_lost = None
        if self.interruption and not self.lasts(self.interruption):
            self.interruption = None
        if self.serving:
            self.interruption, self.served_ms = None, self.now_ms
            self.last_served = min(self.serving) if len(self.serving) == 1 else None
        if self.serving or self.is_failed_over:
            self.kind, self.is_dismissed = None, False
        else:
            self.kind = "failure" if self.is_failing else self.kind or kind or "failure"

    def lasts(self, page):
        elapsed_ms = self.now_ms - page.since_ms
        if elapsed_ms >= DAY_MS:
            self.seen["pages after days" if elapsed_ms < page.duration_ms else "quiet after days"] += 1
        return elapsed_ms < page.duration_ms

    def cause(self):
        applies = {
            "lost": self.last_lost,
            "failing": self.is_failing,
            "interrupted": self.interruption,
            "dismissed": self.is_dismissed,
            "drained": self.kind == "drain",
            "stopped": self.kind == "orderly",
            "other": True,
        }
        return self.kind and next(cause for cause in RULES if applies[cause])

    def check(self):
        """Compare status, list and overview with the table. Returns whether the service should page."""
        api, registry = self.linked.api, self.linked.node.registry
        rule = RULES.get(self.cause(), Rule(False, "none", None))
        has_finding = rule.finding == "service-lost" or (rule.finding != "none" and bool(self.is_healthy))
        findings = api.get("/api/status/report", **ADMIN).json()["findings"]
        assert [each["code"] for each in findings if "service" in each] == [rule.finding] * has_finding

        kind = self.kind if rule.listed_as == "as before" else rule.listed_as
        ongoing = api.get("/api/outages?ongoing=true&orderly=true").json()["outages"]
        assert [(outage_kind(row), "dismissed" in row) for row in ongoing] == [(kind, self.is_dismissed)] * bool(kind)
        assert api.get("/api/outages?ongoing=true").json()["outages"] == ongoing * (kind != "orderly")

        self.linked.batch("eu")  # a stale link would be the headline
        headline = api.get(f"/ui/?{registry.applied_index}").text.partition("<h1>")[2].partition("</h1>")[0]
        if not registry.failover.in_use and not (self.serving and self.is_failing):
            is_listed = kind in ("failure", "drain") and not self.is_dismissed
            assert ('"problem"' in headline) == (rule.pages or has_finding or is_listed), headline
        assert snapshot.decode(frozen_bytes(registry)).state_digest() == registry.state_digest()
        return rule.pages

    def scraped(self):
        """The service's series, without its label."""
        families = text_string_to_metric_families(self.linked.api.get("/metrics/services").text)
        samples = [each for family in families for each in family.samples if each.labels.pop("service_id", None)]
        return tuple((series(each.name, **each.labels), each.value) for each in samples)


def assert_pages(directory, expected):
    """Give Prometheus one service for each scrape in ``expected``, which says whether that pages."""
    target = {"job": "artemis-services", "instance": "n1"}
    samples = {series(name, **target): "1x20" for name in ("up", "artemis_services_state_age_seconds")}
    for number, (scrape, _) in enumerate(expected):
        samples |= {series(name, service_id=number, **target): f"{value}x20" for name, value in scrape}
    paging = {series("", service_id=number): 1 for number, (_, pages) in enumerate(expected) if pages}
    query = 'count by (service_id) (ALERTS{severity="page", alertstate="firing"})'
    evaluate(directory, ["service-alerts.yml"], samples, [(query, 240, paging)], step_s=15)


@pytest.mark.slow
@pytest.mark.needs("promtool")
@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("first_seed", range(0, 40, 2))
def test_pager_status_overview_and_list_follow_the_table(tmp_path, first_seed):
    expected, causes = set(), Counter()
    for seed in first_seed, first_seed + 1:
        service = Service(seed)
        for _ in range(STEPS):
            service.step()
            expected.add((service.scraped(), service.check()))
            causes[service.cause()] += 1
        causes += service.seen
    assert_pages(tmp_path, sorted(expected))
    assert first_seed or set(causes) == {
        None,
        *RULES,
        "early crash",
        "quiet crash",
        "pages after days",
        "quiet after days",
    }


@pytest.mark.sample(1)
@pytest.mark.parametrize("min_up", [1, 3])
@pytest.mark.parametrize("removal", ["crash", "expire"])
def test_a_failover_suspends_a_page_for_any_time(min_up, removal):
    service = Service(0)
    service.linked.policy("orders", "eu", min_up=min_up)
    for step, *arguments in ("change_remote", 1), (removal, 1), *[("wait", 1, HOUR_MS)] * 3, ("change_remote", 2):
        assert not service.check()
        service.settle(getattr(service, step)(*arguments))
    service.linked.wait(HOUR_MS - 60_000)
    assert service.check()
    assert ("artemis_service_interrupted{}", 1) in service.scraped()
