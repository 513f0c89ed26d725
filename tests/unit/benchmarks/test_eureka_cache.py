"""The simulated Eureka clients apply a delta, and notice a wrong hash code, as the Java client does."""

from __future__ import annotations

import gzip

import orjson

from benchmarks.eureka_cache import Reconciler
from jepsen_lite.http1 import Answer


def response(hash_code: str, **actions: str) -> Answer:
    instances = [{"instanceId": name, "actionType": action} for name, action in actions.items()]
    document = {"applications": {"apps__hashcode": hash_code, "application": [{"name": "A", "instance": instances}]}}
    return Answer(status=200, headers={"content-encoding": "gzip"}, body=gzip.compress(orjson.dumps(document)))


def test_a_delta_changes_the_cache_and_can_be_applied_again() -> None:
    reconciler = Reconciler()
    cache = reconciler.load(response("UP_2_", a="ADDED", b="ADDED"))
    delta = response("UP_2_", a="DELETED", c="ADDED")
    updated = reconciler.apply(cache, delta)
    assert updated == {"b", "c"}
    assert reconciler.apply(updated, delta) is updated


def test_only_the_client_that_missed_a_change_needs_the_full_list() -> None:
    reconciler = Reconciler()
    behind = reconciler.load(response("UP_1_", a="ADDED"))
    current = reconciler.load(response("UP_2_", a="ADDED", b="ADDED"))
    delta = response("UP_3_", c="ADDED")
    assert reconciler.apply(behind, delta) is None
    assert reconciler.apply(current, delta) == {"a", "b", "c"}
