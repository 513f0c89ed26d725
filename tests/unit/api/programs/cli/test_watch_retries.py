"""How long ``artemis watch --exec`` waits before it runs a failed command again."""

import time

from artemis.api.programs.cli.commands import watch
from artemis.client import Instance
from artemis.client.testing import registry


def test_only_a_change_ends_the_wait_early(monkeypatch):
    monkeypatch.setattr(watch, "RERUN_S_MIN", 0)
    monkeypatch.setattr(watch, "POLL_S", 0.02)
    with registry() as memory, memory.client() as client:
        watcher = watch._Watcher(client, ["orders"], "none", "false")
        revision, started = next(client.watch("orders")).revision, time.monotonic()
        watcher._wait_for_change(revision, 0.3)
        assert time.monotonic() - started >= 0.3
        client.register(Instance(service_id="orders", instance_id="a", url="http://127.0.0.1/"))
        watcher._wait_for_change(revision, 3_600)
