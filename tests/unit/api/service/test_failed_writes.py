"""Every write is one command that the state decides, and its response tells truly whether it took effect.

Each sample write is repeated with a fault at each of its calls to the log in turn. In format 6, which a cluster keeps
during a rolling upgrade, a write may be several commands, but its response must still be true.
"""

import asyncio
import re
from functools import cache
from itertools import count
from typing import NamedTuple
from unittest.mock import patch
from uuid import UUID

import httpx
import pytest

from artemis import snapshot
from artemis.api.http.routing import walk
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.protocols.consul import coordination
from artemis.api.service.coordination import sessions
from artemis.commands import LOG_FORMAT
from artemis.errors import Unavailable
from artemis.outcomes import Aborted
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import SETTINGS, SETUP, WRITES

WITHOUT_SAMPLE = {
    "change-members": "changes the configuration of Raft, which is no part of the state",
    "run-checks": "proposes nothing",
    "reload": "proposes nothing",
    "consul": "refuses the paths that are not supported",
    "java-heartbeat": "a WebSocket has no outcome header; it renews as POST …/heartbeat.json does",
}
FAULTS = {
    "refused": "not-applied",  # the node has no leader
    "expired": "not-applied",  # the proposal reaches the log after its deadline
    "dropped": "unknown",  # the proposal is lost on its way to the leader
    "unanswered": "unknown",  # it is applied, and its outcome is lost
    "isolated": "applied",  # it is applied, and every later call to the log fails
}
"""What can happen to a proposal, and what the client must hear if it is the only one of the request."""
HEADERS = {**ADMIN, "x-artemis-replication": "true"}


class Links:
    """An exporter that accepts every invitation."""

    async def verify(self, endpoint, timeout_ms):
        pass


class Run(NamedTuple):
    response: httpx.Response
    outcomes: list
    """Of the proposals of the request that reached the log."""
    state: dict

    @property
    def reported(self):
        outcome = self.response.headers.get("x-artemis-outcome")
        is_success = self.response.is_success and not re.search(r'"(partial_)?fail"', self.response.text)
        assert is_success == (outcome is None), f"{outcome}: {self.response.status_code} {self.response.text}"
        return outcome or "applied"


class Site:
    """A node that can go back to the state after ``SETUP``, and fail a proposal."""

    def __init__(self, log_format):
        self.cluster = LoopbackCluster("n1", "n2", log_format=log_format, region_id="local")
        self.node = self.cluster["n1"]
        deployment = of_http_settings("n1", SETTINGS)
        deployment.links = Links()
        self.api = Api(self.node, SETTINGS, deployment)
        self._empty, self._session_numbers = self._snapshot(), count(1)
        self._real_propose, self.node.propose = self.node.propose, self._propose
        self.cluster["n2"].follows = False
        for write in (each for each in SETUP if each.since_format <= log_format):
            assert (run := self.send(write)).reported == "applied", f"{write}: {run.response.text}"
        self.cluster.advance(1_000)  # so that a renewal shows
        self._prepared, self._log = self._snapshot(), list(self.cluster.log)
        self.before = self.state()

    def _snapshot(self):
        return b"".join(snapshot.encode(self.node.registry.freeze()))

    def state(self):
        """Everything but the bookkeeping of proposals and request ids."""
        self.node.catch_up()
        frozen = self.node.registry.freeze()
        sections = {name: list(rows) for name, rows in frozen.sections.items() if name != "sessions"}
        return {**sections, "revision": frozen.header["revision"]}

    def reset(self, *, lagging=False):
        """``lagging``: the node has applied nothing of ``SETUP`` yet."""
        self.cluster.log[:], self._session_numbers = self._log, count(100)
        self.node._registry = snapshot.decode(self._empty if lagging else self._prepared)
        return self

    def send(self, write, fault=None, at=0, request_id=None):
        """Send a request whose proposal number ``at`` meets ``fault``."""
        self._faults, self._outcomes = [None] * at + [fault], []
        headers = HEADERS | ({"x-artemis-request-id": request_id} if request_id else {})
        # Two runs of a request must leave the same state.
        with (
            patch.object(coordination, "RETRY_S", 3_600),  # or Consul's locks would get over a single refusal
            patch("secrets.token_bytes", lambda size: b"s" * size),
            patch.object(sessions, "uuid4", lambda: UUID(int=next(self._session_numbers))),
        ):
            response = self.api.send(write.method, write.path, body=write.body, headers=headers)
        self.cluster.leader_id = "n1"
        return Run(response, self._outcomes, self.state())

    async def _propose(self, command, *, timeout_ms, **options):
        fault = self._faults.pop(0) if self._faults else None
        if fault in ("refused", "dropped"):
            await asyncio.sleep(0)
            raise Unavailable(fault, definite=fault == "refused")
        outcome = await self._real_propose(command, timeout_ms=-1 if fault == "expired" else timeout_ms, **options)
        self._outcomes.append(outcome)
        if fault == "unanswered":
            raise Unavailable(fault, definite=False)
        if fault == "isolated":
            self.cluster.leader_id = None
        return outcome


site_of = cache(Site)


def changed_parts(run, expected):
    return [name for name in expected if run.state[name] != expected[name]]


def test_every_write_route_has_a_sample():
    sent = [(write.method, write.path.partition("?")[0]) for write in WRITES]
    missing = set()
    for path, route in walk(site_of(LOG_FORMAT).api.app.routes):
        if route.operation is not None and route.operation.writes and route.operation.name not in WITHOUT_SAMPLE:
            usual = path.removeprefix("/artemis").replace("/eureka/v2/", "/eureka/").removesuffix("/")
            pattern = re.compile(re.sub(r"\{\w+\}", "[^/]+", usual))
            for method in route.methods:
                if not any(method == sent_method and pattern.fullmatch(to) for sent_method, to in sent):
                    missing.add(f"{method} {usual}")
    assert not missing, "add a request to tests/support/sample_writes.py"


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_write_is_one_command_and_reports_what_became_of_it(write):
    site = site_of(LOG_FORMAT)
    done = site.reset().send(write)
    assert (done.reported, len(done.outcomes)) == ("applied", 1), done.response.text
    assert changed_parts(done, site.before), "the sample must change something"
    for fault, reported in FAULTS.items():
        run = site.reset().send(write, fault)
        expected = done.state if fault in ("unanswered", "isolated") else site.before
        assert (fault, run.reported, changed_parts(run, expected)) == (fault, reported, [])


@pytest.mark.sample(20)
@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_retry_after_a_lost_response_succeeds_and_changes_nothing_more(write):
    site = site_of(LOG_FORMAT)
    first = site.reset().send(write, "unanswered", request_id="r1")
    retry = site.send(write, request_id="r1")
    assert (retry.reported, changed_parts(retry, first.state)) == ("applied", []), retry.response.text


@pytest.mark.sample(20)
@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_node_that_lags_writes_the_same(write):
    site = site_of(LOG_FORMAT)
    done, late = site.reset().send(write), site.reset(lagging=True).send(write)
    assert late.reported == "applied", late.response.text
    # The history has the client's address only if its TTL report did not share a command with others.
    assert changed_parts(late, done.state) in ([], ["changes"])
    assert late.response.content == done.response.content
    assert len([each for each in late.outcomes if not isinstance(each, Aborted)]) == 1


@pytest.mark.sample(12)
@pytest.mark.parametrize("write", [each for each in WRITES if each.since_format <= 6], ids=str)
def test_the_outcome_is_true_during_an_upgrade(write):
    site = site_of(6)
    done = site.reset().send(write)
    assert done.reported == "applied", done.response.text
    assert changed_parts(done, site.before), "the sample must change something"
    for at in range(len(done.outcomes)):
        for fault, reported in FAULTS.items():
            run = site.reset().send(write, fault, at)
            if run.reported != "unknown":
                expected = done.state if run.reported == "applied" else site.before
                assert (fault, at, changed_parts(run, expected)) == (fault, at, [])
            if len(done.outcomes) == 1:
                assert (fault, run.reported) == (fault, reported)
