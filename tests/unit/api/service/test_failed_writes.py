"""Every write is one command that the state decides, and its response tells truly whether it took effect.

Each sample write is repeated with a fault at each of its calls to the log in turn. In format 6, which a cluster keeps
during a rolling upgrade, a write may be several commands, but its response must still be true.
"""

import re
from functools import cache

import pytest

from artemis.api.http.routing import walk
from artemis.outcomes import Aborted
from tests.support.sample_site import Site
from tests.support.sample_writes import WRITES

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
site_of = cache(Site)


def changed_parts(run, expected):
    return [name for name in expected if run.state[name] != expected[name]]


def test_every_write_route_has_a_sample():
    sent = [(write.method, write.path.partition("?")[0]) for write in WRITES]
    missing = set()
    for path, route in walk(site_of().api.app.routes):
        if route.operation is not None and route.operation.writes and route.operation.name not in WITHOUT_SAMPLE:
            usual = path.removeprefix("/artemis").replace("/eureka/v2/", "/eureka/").removesuffix("/")
            pattern = re.compile(re.sub(r"\{\w+\}", "[^/]+", usual))
            for method in route.methods:
                if not any(method == sent_method and pattern.fullmatch(to) for sent_method, to in sent):
                    missing.add(f"{method} {usual}")
    assert not missing, "add a request to tests/support/sample_writes.py"


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_write_is_one_command_and_reports_what_became_of_it(write):
    site = site_of()
    done = site.reset().send(write)
    assert (done.reported, len(done.outcomes)) == ("applied", 1), done.response.text
    assert changed_parts(done, site.before), "the sample must change something"
    for fault, reported in FAULTS.items():
        run = site.reset().send(write, fault)
        expected = done.state if fault in ("unanswered", "isolated") else site.before
        assert (fault, run.reported, changed_parts(run, expected)) == (fault, reported, [])


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_retry_after_a_lost_response_succeeds_and_changes_nothing_more(write):
    site = site_of()
    first = site.reset().send(write, "unanswered", request_id="r1")
    retry = site.send(write, request_id="r1")
    # Only the hash of the lost secret is stored, so a retry has to rotate again. Earlier secrets keep their overlap.
    changed = ["auth"] if write.path == "/api/tokens/rotate" else []
    assert (retry.reported, changed_parts(retry, first.state)) == ("applied", changed), retry.response.text


@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_node_that_lags_writes_the_same(write):
    site = site_of()
    done, late = site.reset().send(write), site.reset(lagging=True).send(write)
    assert late.reported == "applied", late.response.text
    # The history has the client's address only if its TTL report did not share a command with others.
    assert changed_parts(late, done.state) in ([], ["changes"])
    assert late.response.content == done.response.content
    assert len([each for each in late.outcomes if not isinstance(each, Aborted)]) == 1
