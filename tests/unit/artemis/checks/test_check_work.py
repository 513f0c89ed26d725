"""Thousands of instances are registered without yielding, so their checks must be cheap. Counted, not timed."""

import sys

from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.checks.definitions import CheckDefinition
from tests.support.replica import Replica, instance, register

CHECKS = (CheckDefinition(type="http"), CheckDefinition(type="tcp"), CheckDefinition(type="ttl", ttl_ms=60_000))


def calls_to_apply_twice(command):
    replica = Replica()
    events = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        replica.propose(command)
        replica.propose(command)
    finally:
        sys.setprofile(None)
    return events.count("call")


def test_three_checks_at_most_triple_the_function_calls_of_a_registration():
    instances = [instance("orders", f"i{number}") for number in range(200)]
    checked = RegisterChecked(tuple(CheckedRegistration(each, 60_000, CHECKS) for each in instances))
    assert calls_to_apply_twice(checked) <= 3 * calls_to_apply_twice(register(*instances))
