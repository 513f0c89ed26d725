"""Outlier detection: which addresses of a service a caller avoids, judged by its own calls. No IO.

There are two kinds of evidence:

- A *failure*, such as a refused connection, is the fault of the address, and ejects it at once.
- An *error*, such as a 503 or a call that its caller had to cancel, may be caused by the request or by a dependency of
  all instances. Errors add to a score that successes reduce. They eject an address only while another one is healthy.

When an ejection expires, one trial call decides whether the address gets traffic again or is ejected twice as long.

Threads share these objects without a lock. A lost update moves a score or an ejection by one call.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable

from artemis.common.backoff import doubled
from artemis.model import Instance, InstanceKey, key_of

AVOID_BASE_S = 1.0
"""Duration of the first ejection of an address."""
AVOID_S_MAX = 30.0
EJECTION_SCORE = 5.0
HEALTHY_SCORE_MAX = 2.0
ERROR_STATUS_SCORE = 1.0
UNFINISHED_SCORE = 2.0
"""Score of a call that was cancelled late, or whose body has stalled or broken. It costs its caller more than a 503."""
SUCCESS_CREDIT = 0.25
"""A success reduces the score by this much, so the score grows if more than one call in five has an error status."""
LATE_FACTOR = 1.5
"""A cancellation is late if the call has taken this many times as long as the service's calls typically do."""
LATE_S_MIN = 0.04
"""An earlier cancellation is never late: scheduling delays in the caller alone can take this long."""

Address = str | tuple[str, int] | InstanceKey


def address_of(instance: Instance) -> Address:
    """Return the key under which failures of ``instance`` are tracked.

    The worker processes of one server are separate instances, but share this key.
    """
    if instance.url:
        return address_of_url(instance.url)
    if instance.ip:
        return instance.ip, instance.port
    return key_of(instance)


def address_of_url(url: str) -> str:
    return url.rstrip("/")


class AddressHealth:
    """What a caller knows about one address. Times are seconds on the client's clock."""

    def __init__(self) -> None:
        self.calls: set[int] = set()
        """Ids of the calls in flight. Unlike a counter, a set cannot drift between threads or after a fork."""
        self.score = 0.0
        self.failed_at = -math.inf
        self.ejection_s = 0.0
        """Duration of the latest ejection, which began at ``failed_at``."""
        self.ejected_until = -math.inf
        """End of the latest ejection. Minus infinity once it has been lifted, or a trial has followed it."""
        self.avoid_until = -math.inf
        """End of the ejection, or of the wait for a trial call."""
        self.trial_s = 0.0
        """If not 0, the next call is a trial, and other calls avoid the address for up to this long meanwhile."""
        self.is_on_probation = False
        """Whether failed calls have ejected the address, and successes have not yet brought its score back to 0."""


class FailureTracker:
    """The health of the addresses of one service."""

    def __init__(self) -> None:
        self.by_address: defaultdict[Address, AddressHealth] = defaultdict(AddressHealth)
        self.has_ejected = False
        """While this is False, no address is avoided."""
        self.lifted_count = 0
        """How many ejections were lifted. While this stays the same, no ejection ends before its ``ejected_until``."""
        self._typical_s: float | None = None
        """Moving average of the duration of successful calls."""

    def report(self, instance: Instance, now: float, took_s: float = 0.0) -> None:
        """Eject an address after a failure that the application has reported itself.

        No trial call follows, because the application does not report successes.
        """
        self._eject(self.by_address[address_of(instance)], now, took_s)

    def _eject(self, health: AddressHealth, now: float, took_s: float) -> None:
        began = now - took_s
        # A call that began before the previous ejection ended does not lengthen it, so concurrent failures count once.
        if began >= health.failed_at + health.ejection_s:
            is_repeated = health.is_on_probation or began < health.failed_at + 4 * health.ejection_s
            health.ejection_s = doubled(health.ejection_s, AVOID_S_MAX) if is_repeated else AVOID_BASE_S
        health.failed_at = now
        health.avoid_until = health.ejected_until = now + health.ejection_s
        self.has_ejected = True

    def begin_trial(self, health: AddressHealth, now: float) -> bool:
        """Reserve an address for one trial call after its ejection. Return False if the address is still avoided."""
        if now < health.avoid_until:
            return False
        health.ejected_until = -math.inf
        health.avoid_until = now + health.trial_s
        return True

    def end_trial(self, health: AddressHealth, *, is_conclusive: bool) -> None:
        """Let calls reach an address again. Call this before recording the outcome of the trial."""
        self._lift(health)
        if is_conclusive:
            health.trial_s = 0.0

    def _lift(self, health: AddressHealth) -> None:
        health.avoid_until = -math.inf
        if health.ejected_until > -math.inf:
            health.ejected_until = -math.inf
            self.lifted_count += 1

    def record_success(self, health: AddressHealth, took_s: float) -> None:
        typical_s = self._typical_s or took_s
        if took_s > 4.0 * typical_s:  # one long download must not hide the stalled calls after it
            took_s = 4.0 * typical_s
        self._typical_s = typical_s + (took_s - typical_s) / 8.0
        if health.score or health.is_on_probation:
            health.score = max(0.0, health.score - SUCCESS_CREDIT)
            if not health.score:
                health.is_on_probation = False

    def record_failure(self, health: AddressHealth, now: float, took_s: float) -> None:
        """Eject an address because of a call that has just failed after ``took_s`` seconds."""
        self._eject(health, now, took_s)
        health.is_on_probation = True
        # Limit how long the trial keeps other calls away, because it may be a long poll or a stream.
        health.trial_s = took_s + AVOID_BASE_S

    def record_error(
        self, health: AddressHealth, score: float, now: float, took_s: float, addresses: Collection[Address]
    ) -> None:
        """Add to the score of an address, and eject it if it is an outlier among ``addresses``."""
        health.score = min(EJECTION_SCORE, health.score + score)
        if health.score < EJECTION_SCORE:
            return
        never_called = AddressHealth()
        everyone = [self.by_address.get(address, never_called) for address in addresses]
        others = [each for each in everyone if each is not health]
        if not any(each.score <= HEALTHY_SCORE_MAX and not each.trial_s for each in others):
            # No other address is healthy, so lift the ejections caused by errors. They would only concentrate the load,
            # and hide an address that has recovered.
            for each in everyone:
                if each.score >= EJECTION_SCORE:
                    self._lift(each)
        elif len([each for each in others if now < each.avoid_until]) < len(addresses) / 2:
            self.record_failure(health, now, took_s)

    def is_late(self, waited_s: float) -> bool:
        """Whether a healthy instance would have completed a call that its caller has cancelled after ``waited_s``."""
        typical_s = self._typical_s or 0.0
        return waited_s > max(LATE_S_MIN, LATE_FACTOR * typical_s)

    def last_failure_at(self, instance: Instance) -> float:
        """Return the time of the latest ejection of the instance's address, or minus infinity."""
        health = self.by_address.get(address_of(instance))
        return -math.inf if health is None else health.failed_at

    def ejected_until(self, instance: Instance) -> float:
        """Return the end of the latest ejection of the instance's address, or minus infinity. A trial may follow it."""
        health = self.by_address.get(address_of(instance))
        return -math.inf if health is None else health.ejected_until

    def avoids(self, instance: Instance, now: float) -> bool:
        """Whether the instance's address is ejected, or waits for the outcome of its trial call."""
        health = self.by_address.get(address_of(instance))
        return health is not None and now < health.avoid_until

    def calls_in_flight(self, instance: Instance) -> int:
        health = self.by_address.get(address_of(instance))
        return 0 if health is None else len(health.calls)

    def retain(self, instances: Iterable[Instance]) -> None:
        """Forget the addresses that none of ``instances`` has."""
        if self.by_address:
            addresses = set(map(address_of, instances))
            kept = {address: health for address, health in self.by_address.copy().items() if address in addresses}
            self.has_ejected = any(health.ejection_s for health in kept.values())
            self.by_address = defaultdict(AddressHealth, kept)

    def on_fork(self) -> None:
        """Forget the calls in flight, which belong to the parent process."""
        for health in self.by_address.values():
            health.calls.clear()
