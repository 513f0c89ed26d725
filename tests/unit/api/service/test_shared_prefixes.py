"""The two uses of a common prefix: the event for a write of keys, and suggestions among very many names."""

import asyncio

import pytest

from artemis.api.service.history.conversion import keys_row
from artemis.api.service.spelling import COMPARED_MAX, closest_name
from artemis.keys.model import KeysChanged


@pytest.mark.parametrize(
    ("keys", "prefix"),
    [
        (["shop/db"], "shop/db"),
        (["shop/db", "shop/db/user"], "shop/db"),
        (["shop/db/a", "shop/dns", "shop/db/b"], "shop/d"),
        (["shop/a", "bank/a", "shop/b"], ""),
    ],
)
def test_the_event_of_a_write_has_the_longest_prefix_of_all_its_keys(keys, prefix):
    row = keys_row(KeysChanged(revision=1, at_ms=0, address=None, writes=tuple(keys), size=0))
    assert row.event.key == prefix


@pytest.mark.parametrize("typo", ["xayments", "paymentx"])
def test_among_very_many_names_a_typo_at_either_end_is_corrected(typo):
    names = [f"service-{number}" for number in range(COMPARED_MAX + 50)]
    assert asyncio.run(closest_name(typo, [*names, "payments"])) == "payments"
