"""``artemis watch --exec`` reports the instances that get requests, which are those that a lookup returns."""

from functools import partial

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis.api.programs.cli.share_filter import ShareFilter
from artemis.client import Instance, WatchChanges
from artemis.client.testing import registry
from tests.support.examples import examples


def member(name, group, weight=1):
    fields = {"url": f"http://{name}.test/", "group_id": group, "zone_id": "a", "metadata": {"weight": str(weight)}}
    return Instance(service_id="orders", instance_id=name, **fields)


def promote(client, group):
    groups = [{"group_id": each, "zone_id": "a", "weight": 100 if each == group else 0} for each in ("v1", "v2")]
    body = {"service_id": "orders", "rule": "canary", "groups": groups, "force": True, "by": "ann", "reason": "test"}
    client.request("/api/rules/set", body=body)


class Watcher:
    def __init__(self, client, since=None):
        self._client = client
        self._events = client.watch("orders", since=since, reloads=True)
        self._filter = ShareFilter("canary", partial(client.lookup, rule=None))
        self._revision = since
        if since is None:
            state = self._filter.state(next(self._events))
            self.initial = {each.instance_id: each for service in state.services for each in service.instances}
            self._revision = state.revision

    def changes(self):
        """The changes up to now."""
        changes = []
        while self._revision < self._client.lookup("orders").revision:
            event = next(self._events)
            self._revision = event.revision
            if isinstance(event, WatchChanges):
                changes += self._filter.changes(event).changes
        return changes


def brief(changes):
    return [(change.type, change.instance.instance_id) for change in changes]


@pytest.fixture
def client():
    with registry() as memory, memory.client() as found:
        yield found


def test_a_release_is_reported_when_it_is_promoted(client):
    client.register(member("old", "v1"))
    promote(client, "v1")
    watcher = Watcher(client)
    client.register(member("next", "v2"))
    assert watcher.changes() == []
    assert Watcher(client).initial.keys() == {"old"}
    before = client.lookup("orders").revision
    promote(client, "v2")
    assert brief(watcher.changes()) == brief(Watcher(client, before).changes()) == [("new", "next"), ("delete", "old")]


def test_a_watch_that_resumes_learns_of_a_last_resort(client):
    registration, _ = client.register_all([member("main", "v1"), member("spare", "v1", weight=0)])
    before = client.lookup("orders").revision
    registration.unregister()
    assert brief(Watcher(client, before).changes()) == [("delete", "main"), ("new", "spare")]


NAMES, GROUPS = st.sampled_from("xyz"), st.sampled_from(["v1", "v2"])
STEPS = st.one_of(
    st.tuples(st.just("register"), st.builds(member, NAMES, GROUPS, st.integers(0, 1))),
    st.tuples(st.just("unregister"), NAMES),
    st.tuples(st.just("promote"), GROUPS),
)


@pytest.mark.slow
@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.lists(STEPS, min_size=1, max_size=3), max_size=6))
@example([[("register", member("x", "v2")), ("promote", "v1")], [("register", member("y", "v1"))]])
def test_the_changes_add_up_to_a_lookup(batches):
    with registry() as memory, memory.client() as client:
        watcher, registrations = Watcher(client), {}
        known = watcher.initial
        for steps in batches:
            for action, subject in steps:
                if action == "register":
                    registrations[subject.instance_id] = client.register(subject)
                elif action == "promote":
                    if registrations:  # a rule needs a service
                        promote(client, subject)
                elif subject in registrations:
                    registrations.pop(subject).unregister()
            for change in watcher.changes():
                if change.type == "delete":
                    del known[change.instance.instance_id]
                else:
                    known[change.instance.instance_id] = change.instance
            assert known == {each.instance_id: each for each in client.lookup("orders").instances}
