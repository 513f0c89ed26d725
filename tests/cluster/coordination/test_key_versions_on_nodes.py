"""Versions of keys on real nodes, and beside a real etcd."""

import random
from base64 import b64decode

import httpx
import pytest

from artemis.client import ArtemisClient, Delete, InvalidInput, KeyChanges, Put, Refused
from benchmarks import undo
from benchmarks.etcd import Etcd
from benchmarks.node_facts import Metrics
from jepsen_lite.waiting import until
from tests.support.coordination import encoded, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

KEYS = [f"{folder}/{name}" for folder in ("pay", "payroll", "shop") for name in "abcd"]


def client_of(cluster):
    return ArtemisClient([address.url for address in cluster.addresses.values()])


def random_steps(rng):
    if rng.random() < 0.15:
        return [Delete(rng.choice(["pay", "pay/", "shop/"]), prefix=True)]
    keys = rng.sample(KEYS, rng.randint(1, 3))  # etcd refuses a key twice in one transaction
    return [Put(key, rng.randbytes(rng.randrange(2, 5))) if rng.random() < 0.75 else Delete(key) for key in keys]


def for_etcd(step):
    key = {"key": encoded(step.key.encode())}
    if isinstance(step, Put):
        return {"requestPut": {**key, "value": encoded(step.value)}}
    return {"requestDeleteRange": {**key, "range_end": encoded(step.key.encode() + b"\xff") if step.prefix else ""}}


@pytest.mark.needs("etcd")
def test_past_reads_agree_with_etcd_after_a_crash(cluster, tmp_path):
    rng = random.Random(1)
    with Etcd(tmp_path / "e", 0) as peer, client_of(cluster) as client:
        with httpx.Client(base_url=peer.addresses[peer.leader()].url, trust_env=False, timeout=30) as etcd:
            ours = {}
            for _ in range(70):
                steps = random_steps(rng)
                header = succeeded(etcd.post("/v3/kv/txn", json={"success": list(map(for_etcd, steps))}))["header"]
                ours[header["revision"]] = client.keys.transaction(steps) or 1
            cluster.kill(*cluster.ids)
            cluster.heal()
            cluster.wait_ready()

            def read(key, revision):
                query = {"key": encoded(key.encode()), "revision": revision}
                for row in succeeded(etcd.post("/v3/kv/range", json=query)).get("kvs", []):
                    return b64decode(row.get("value", "")), ours[row["create_revision"]], ours[row["mod_revision"]]
                return None

            compared = 0
            for key in KEYS:
                later_writes, later_state = 0, read(key, 0)
                for theirs in reversed(ours):
                    expected = read(key, theirs)
                    if expected != later_state:
                        later_writes, later_state = later_writes + 1, expected
                    if later_writes > 10:
                        with pytest.raises(Refused, match="not retained"):
                            client.keys.get(key, revision=ours[theirs])
                        break
                    entry = client.keys.get(key, revision=ours[theirs])
                    assert (entry and (entry.value, entry.create_revision, entry.revision)) == expected
                    compared += 1
            assert compared > 500


def test_the_largest_deletion_is_undone_in_one_change_that_followers_see(cluster):
    with client_of(cluster) as client:
        undo.fill(client, "large/", undo.UNDO_KEYS_MAX, 20)
        view = client.keys.follow("large/")
        deletion = client.keys.transaction([Delete("large/", prefix=True)])
        until(lambda: not view)
        result = client.keys.undo(deletion)
        event = next(client.keys.watch("large/", since=deletion))
        assert isinstance(event, KeyChanges)
        assert [each.revision for each in event.changes] == [result.revision] * undo.UNDO_KEYS_MAX
        until(lambda: len(view) == undo.UNDO_KEYS_MAX)
        client.keys.put("large/one-more", b"")
        forced = client.request("/api/keys/delete", body={"prefix": "large/", "force": True})
        assert forced.content["undoable"] == "too-large"


@pytest.mark.repetition(
    of="cluster/coordination/test_key_versions_on_nodes.py::test_the_largest_deletion_is_undone_in_one_change_that_followers_see"
)
def test_the_largest_restore_causes_no_election_and_a_larger_one_is_refused(cluster):
    def observe(metric):
        return Metrics(cluster, cluster.leader()).value(metric)

    with client_of(cluster) as client:
        before = undo.fill(client, "large/", undo.UNDO_KEYS_MAX, 600)
        undo.fill(client, "large/", undo.UNDO_KEYS_MAX, 601)
        client.keys.put("large/one-more", b"")
        term, revision = observe("artemis_raft_term"), client.keys.history(limit=1).events[0].revision
        with pytest.raises(InvalidInput, match="too many changed keys"):
            client.keys.restore("large/", before)
        assert client.keys.put("elsewhere", b"") == revision + 1
        client.keys.delete("large/one-more")
        result = client.keys.restore("large/", before)
        assert {len(each.value) for each in client.keys.list("large/")} == {600}
        assert client.keys.undo(result.revision).restored == result.restored == undo.UNDO_KEYS_MAX
        assert observe("artemis_raft_term") == term
