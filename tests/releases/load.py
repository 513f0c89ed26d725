"""Applications that write, watch, and keep leases and a lock, and that notice if any of it is lost."""

import threading
from concurrent.futures import ThreadPoolExecutor

from artemis.client import Instance, KeyChanges, KeyState, WatchChanges, WatchState
from jepsen_lite.waiting import until
from tests.releases.writes import instance

NAME = "under-load"
"""Part of the name of each service, key and lock of the load."""
LEASED = f"{NAME}-leased"
WRITTEN = f"{NAME}-written"
LEASES = 20
TTL_MS = 15_000
PAUSE_S = 0.05


class Load:
    """Runs from ``__enter__`` on. Every request has to succeed, after the client's own retries."""

    def __init__(self, client):
        self.client = client
        self.written = []
        """The names that were acknowledged both as a key and as an instance, in order."""
        self.key_events = []
        self.instance_events = []
        self.lost_leases = []
        self._stopping = threading.Event()
        self._threads = ThreadPoolExecutor(3)

    def __enter__(self):
        client = self.client
        for number in range(LEASES):
            leased = Instance(service_id=LEASED, instance_id=str(number), url="http://127.0.0.1:9000/")
            client.register(leased, ttl_ms=TTL_MS, on_lease_lost=self.lost_leases.append)
        self.lock = client.lock(NAME, ttl_ms=TTL_MS)
        self.lock.acquire()
        since = client.keys.put(NAME, b"")
        self._writing = self._threads.submit(self._write)
        self._watching = [self._threads.submit(watch, since) for watch in (self._watch_keys, self._watch_instances)]
        return self

    def __exit__(self, *exception):
        self._stopping.set()
        self.client.close()
        self._threads.shutdown()

    def _write(self):
        while not self._stopping.wait(PAUSE_S):
            name = f"{NAME}/{len(self.written):06}"
            self.client.keys.put(name, name, lock=self.lock)  # the cluster refuses this if the lock is gone
            self.client.request("/api/registry/register", body={"instances": [instance(WRITTEN, name)]})
            self.written.append(name)
            assert len(self.client.lookup(LEASED).instances) == LEASES

    def _watch_keys(self, since):
        for event in self.client.keys.watch(f"{NAME}/", since=since):
            assert not isinstance(event, KeyState), "the watch of keys had to start over"
            if isinstance(event, KeyChanges):
                self.key_events += [change.key for change in event.changes]

    def _watch_instances(self, since):
        # A lease that expires and is registered again would show up as extra events.
        for event in self.client.watch([WRITTEN, LEASED], since=since):
            assert not isinstance(event, WatchState), "the watch of services had to start over"
            if isinstance(event, WatchChanges):
                self.instance_events += [change.instance.instance_id for change in event.changes]

    def _watched_count(self):
        for thread in (self._writing, *self._watching):
            if thread.done():
                thread.result()  # raises its failure
        return min(len(self.key_events), len(self.instance_events))

    def make_progress(self):
        """Wait until new writes have reached both watches, so that the load meets the present state of the cluster."""
        wanted = len(self.written) + 5
        until(lambda: self._watched_count() >= wanted, "the load makes progress")

    def assert_nothing_was_lost(self):
        """Stop writing, and compare the acknowledged writes with the registry and with the watches."""
        self._stopping.set()
        self._writing.result()
        until(lambda: self._watched_count() >= len(self.written), "the watches have every write")
        assert self.key_events == self.written
        assert self.instance_events == self.written
        assert [entry.value.decode() for entry in self.client.keys.list(f"{NAME}/")] == self.written
        assert sorted(each.instance_id for each in self.client.lookup(WRITTEN).instances) == self.written
        assert self.lost_leases == []
        assert self.lock.held
