"""Limits that clients share: what counts as one client, and the part that it may have."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.load.limits import LimitReached, ResourceLimit, ResourceLimits

A, B = b"a", b"b"


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("::ffff:10.0.0.1", "10.0.0.1", True),
        ("2001:db8:1:2::1", "2001:db8:1:2:ffff::9", True),
        ("2001:db8:1:2::1", "2001:db8:1:3::1", False),
        ("fe80::1%eth0", "fe80::1", True),
    ],
)
def test_a_client_is_an_ipv4_address_or_an_ipv6_network(one: str, other: str, *, same: bool) -> None:
    budgets = ResourceLimits()
    assert (budgets.client_at((one, 1)) == budgets.client_at((other, 2))) == same


@pytest.mark.parametrize("host", ["10.1.2.3", "::ffff:10.1.2.3", "192.0.2.7", "2001:db8::5"])
def test_a_balancer_is_no_client(host: str) -> None:
    budgets = ResourceLimits(client_percent=1, exempt=("10.0.0.0/8", "192.0.2.7", "2001:db8::/32"))
    assert budgets.client_at((host, 1)) is None
    assert budgets.client_at(("192.0.2.8", 1)) is not None
    budget = budgets.add("connections_max", 10)
    for _ in range(10):
        budget.acquire(None)


def test_one_client_leaves_something_for_others_and_is_told_the_setting() -> None:
    budget = ResourceLimit("connections_max", 5, client_percent=50)
    for _ in range(3):
        budget.acquire(A)
    with pytest.raises(LimitReached, match="3 of connections_max = 5; see client_percent_max"):
        budget.acquire(A)
    budget.acquire(B, 2)
    with pytest.raises(LimitReached, match=r"connections_max = 5$"):
        budget.acquire(B)
    assert budget.reached == {"node": 1, "client": 1}


@given(st.lists(st.tuples(st.sampled_from([None, A, B]), st.integers(1, 9))), st.integers(0, 20), st.integers(1, 100))
def test_what_is_given_back_is_free_and_forgotten(
    wanted: list[tuple[bytes | None, int]], most: int, percent: int
) -> None:
    budget = ResourceLimit("held_bytes_max", most, percent)
    taken: list[tuple[bytes | None, int]] = []
    for client, amount in wanted:
        try:
            budget.acquire(client, amount)
        except LimitReached:
            continue
        taken.append((client, amount))
        assert budget.used == sum(each for _, each in taken) <= most
        for one in (A, B):
            assert sum(each for owner, each in taken if owner == one) <= budget.client_capacity
    for client, amount in taken:
        budget.release(client, amount)
    assert (budget.used, budget._usage.local) == (0, {})
