"""Locks and keys on a real node with workers, and after a crash, a restore and a recovery."""

from __future__ import annotations

import json
import tarfile
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from artemis.api.common.coordination.limits import KEY_VALUE_BYTES_MAX
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases.installation import Installation
from tests.support.coordination import encoded, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SECRET = b"hunter2-hunter2"


@pytest.fixture(scope="module")
def installed():
    return Installation()


def call(node, path, /, **fields):
    """Each request has a new connection, so that any process of the node may serve it."""
    is_read = path in ("keys/get", "keys/watch", "locks")
    content = {"params": fields} if is_read else {"json": fields}
    with httpx.Client(base_url=node.url, headers=node.http.headers, timeout=60, trust_env=False) as http:
        return http.request("GET" if is_read else "POST", f"/api/{path}", **content)


def ok(node, path, /, **fields):
    return succeeded(call(node, path, **fields))


def new_session(node, ttl_ms=60_000):
    return ok(node, "sessions/create", ttl_ms=ttl_ms)["session"]["id"]


def run(node, *arguments):
    done = node.installation.run("artemis", *arguments, **node.cli_environment)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_workers_hand_over_locks_and_wake_watches_and_nothing_records_a_value(installed, tmp_path):
    audit, archive = tmp_path / "audit", tmp_path / "debug.tar.gz"
    flags = "--readers=2", "--watch-wait-ms-max=30000", f"--audit-file={audit}", "--log-level=debug"
    with installed.node(tmp_path, free_ports(2), *flags) as node, ThreadPoolExecutor(8) as pool:
        until(lambda: "\nartemis_readers 2.0" in node.http.get("/metrics").text)

        def increment(_):
            session = new_session(node)
            claim = ok(node, "locks/acquire", name="l", session=session, value=encoded(SECRET), wait_ms=30_000)["claim"]
            ok(node, "sessions/renew", id=session)
            entry = ok(node, "keys/get", key="counter")["entry"]
            put = {"op": "put", "key": "counter", "value": encoded(SECRET), "flags": entry["flags"] + 1}
            fence = [{"lock": "l", "token": claim["token"]}]
            assert ok(node, "keys/transaction", conditions=fence, operations=[put])["succeeded"]
            ok(node, "sessions/close", id=session)

        since = ok(node, "keys/put", key="counter", value="")["revision"]
        watch = pool.submit(ok, node, "keys/watch", key="counter", since=since)
        list(pool.map(increment, range(12)))
        assert ok(node, "keys/get", key="counter")["entry"]["flags"] == 12
        assert watch.result()["changes"][0]["entry"]["flags"] == 1

        largest = [encoded(bytes(KEY_VALUE_BYTES_MAX)), encoded(bytes(KEY_VALUE_BYTES_MAX - 600))]
        ok(
            node,
            "keys/transaction",
            operations=[{"op": "put", "key": k, "value": v} for k, v in zip("ab", largest, strict=True)],
        )
        run(node, "debug", archive)
        until(lambda: audit.read_text().count('"write-keys"') == 13)

    with tarfile.open(archive) as files:
        recorded = b"".join(files.extractfile(member).read() for member in files)
    assert b"artemis_keys 3.0" in recorded
    recorded += audit.read_bytes() + node.log_path.read_bytes()
    assert SECRET not in recorded
    assert encoded(SECRET).encode() not in recorded


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("how", ["restore", "recover"])
def test_a_new_cluster_keeps_the_keys_ends_the_sessions_and_issues_higher_tokens(installed, tmp_path, how):
    ports, file, former = free_ports(2), tmp_path / "backup", tmp_path / "former"
    with installed.node(former, ports) as node:
        session = new_session(node)
        ok(node, "keys/put", key="kept", value=encoded(SECRET))
        held = ok(node, "locks/acquire", name="held", session=session)["claim"]
    with installed.node(former, ports) as node:  # after a crash, the session and its lock go on
        assert ok(node, "locks/acquire", name="held", session=session)["claim"] == held
        assert json.loads(run(node, "snapshot", "save", file, "--json"))["keys"] == 1
        late = ok(node, "locks/acquire", name="late", session=session)["claim"]

    directory = tmp_path / "new" if how == "restore" else former
    settings = "--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={directory / 'n1'}"
    command = ("snapshot", "restore", file) if how == "restore" else ("recover", "--confirm=artemis")
    run(node, *command, *settings)
    with installed.node(directory, ports) as node:
        assert ok(node, "keys/get", key="kept")["entry"]["value"] == encoded(SECRET)
        assert call(node, "sessions/renew", id=session).json()["code"] == "session-not-found"
        assert call(node, "keys/watch", since=late["token"]).json()["code"] == "compacted"
        (holder,) = ok(node, "locks", name="held")["locks"][0]["holders"]
        assert (holder["state"], holder["reason"]) == ("revoked", "restored")
        # The former cluster may have granted any lock, even one that the backup lacks.
        other = ok(node, "locks/acquire", name="other", session=new_session(node))
        assert other["claim"]["state"] == "waiting"
        assert other["revision"] > late["token"], "the next token is higher than this revision"
