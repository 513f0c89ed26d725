"""A quota finding names what fills the quota, to those who may know."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from random import Random

import pytest

from artemis.api.service.reports import quotas
from artemis.catalog.commands import Quota, SetQuota
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.keys.model import PutKey, WriteKeys
from artemis.transactions import Transaction
from tests.support.replica import Replica
from tests.support.secured_api import Secured


def limited(command):
    secured = Secured()
    asyncio.run(secured.site.node.propose(command, timeout_ms=1_000))
    return secured


def messages(caller):
    return [each["message"] for each in caller.get("status/report")["findings"] if each["code"] == "quota"]


def test_the_largest_services_are_named_by_count_and_by_size():
    secured = limited(SetQuota(Quota(instances=10, bytes=12_000)))
    secured.admin.register("many", *"abcdefg")
    assert messages(secured.admin) == []
    secured.admin.register("heavy", "a", metadata={"text": "x" * 9_500})
    by_count, by_size = messages(secured.admin)
    assert by_count == "80% of quota_instances are used; largest services: 'many' (70%), 'heavy' (10%)"
    assert "quota_bytes are used; largest services: 'heavy'" in by_size
    public = secured.site.ask("/readyz?verbose", method="GET").text
    assert "heavy" not in public


def test_a_prefix_is_named_only_to_those_who_may_read_all_of_it():
    secured = limited(SetCoordinationQuota(CoordinationQuota(keys=10)))
    for key in (*(f"config/shop/{number}" for number in range(5)), "config/x", "pay/a", "pay/b", "flat"):
        secured.admin.put(key)
    used, hidden = "90% of quota_keys are used", "one that you may not read"
    assert messages(secured.admin) == [
        f"{used}; largest prefixes: 'config/shop/' (50%), 'pay/' (20%), keys without a slash (10%)"
    ]
    team = secured.caller("pay", "read", read_keys=["pay/", "config/shop/1"])
    assert messages(team) == [f"{used}; largest prefixes: {hidden}, 'pay/' (20%), {hidden}"]
    assert messages(secured.caller("reader", "read")) == [used]

    secured.admin.put("pay/c")
    secured.site.now_ms += quotas.CACHE_MS
    assert "'pay/' (30%)" in messages(team)[0]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(10))
def test_folders_are_summed_across_slices(seed, monkeypatch):
    rng, replica = Random(seed), Replica()
    keys = sorted({"".join(rng.choices("ab-z//", k=rng.randint(1, 6))) for _ in range(200)})
    replica.propose(Transaction((), (WriteKeys(tuple(PutKey(key, b"") for key in keys)),)))
    monkeypatch.setattr(quotas, "slices", partial(quotas.slices, batch_size=rng.randint(1, 9)))
    expected = Counter(key[: key.find("/") + 1] for key in keys)
    found = asyncio.run(quotas._largest_folders(replica.registry, "", by_bytes=False))
    assert [count for _, count in found] == [count for _, count in expected.most_common(3)]
    assert dict(found).items() <= expected.items()
