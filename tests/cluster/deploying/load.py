"""Sends a steady stream of requests through each caller, and records which instance served each one."""

import threading
import time

from jepsen_lite.waiting import until

SAMPLE = 10
"""This many consecutive responses show which instances a caller uses. Most callers take them in turn."""
SETTLE_S = 180


class Load:
    """The requests to one service. A caller is a function that sends one request and returns the instance's port."""

    def __init__(self, callers, pause_s=0.2):
        self._callers = callers
        self._pause_s = pause_s
        self._responses = {name: [] for name in callers}
        self._errors = {name: [] for name in callers}
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._send, args=(name,)) for name in callers]

    def __enter__(self):
        # A caller may still be starting. Every request after its first success counts.
        for name, call in self._callers.items():
            until(call, f"{name} reaches an instance", SETTLE_S, ignoring=(Exception,))
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        for name, errors in self._errors.items():
            print(f"{name}: {len(errors)} of {len(errors) + len(self._responses[name])} requests failed")  # noqa: T201

    def _send(self, name):
        while not self._stopping.wait(self._pause_s):
            try:
                self._responses[name].append(self._callers[name]())
            except Exception as error:  # noqa: BLE001 - each library has its own errors, and all count
                self._errors[name].append(f"{time.strftime('%X')} {error!r}")

    def failures(self):
        """The errors of each caller that had any."""
        return {name: errors for name, errors in self._errors.items() if errors}

    def wait_until_served_by(self, *ports):
        """Wait until the new requests of every caller reach all of these instances, and no other."""
        starts = {name: len(responses) for name, responses in self._responses.items()}

        def lagging():
            samples = {name: self._responses[name][start:][-SAMPLE:] for name, start in starts.items()}
            return {name: set(each) for name, each in samples.items() if len(each) < SAMPLE or set(each) != set(ports)}

        until(lagging, f"all callers use exactly {ports}", SETTLE_S, equals={})
