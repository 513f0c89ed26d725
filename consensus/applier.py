"""Applies committed entries and installed snapshots, and notifies the components that depend on the state."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from artemis.commands import decode_entry
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.digests import StateDigests
from artemis.consensus.environment import Clock
from artemis.consensus.proposals import Proposals
from artemis.consensus.reads import Reads
from artemis.consensus.storage.restore import EntryFailed
from artemis.consensus.timer import SLOW_ENTRY_S_MAX, STALL_S
from artemis.registry import Registry


@dataclass(eq=False, repr=False)
class Applier:
    """Applies each committed entry to the registry and delivers the outcomes to waiting callers."""

    state: AppliedState
    clock: Clock
    proposals: Proposals
    reads: Reads
    digests: StateDigests
    before_fan_out: Callable[[], None]
    """Called before applying an entry that is small but may change many records, such as the deletion of a prefix."""
    on_slow_entry: Callable[[float, bool], None]
    """Called with the time taken to apply an entry, if that is between ``STALL_S`` and
    ``SLOW_ENTRY_S_MAX``, and with whether its size or its fan-out can explain that."""
    listeners: list[Callable[[int], None]] = field(default_factory=list)
    """Called with the applied index whenever it grows. Must not raise."""
    copies: list[Callable[[int, bytes | None], None]] = field(default_factory=list)
    """Called with each entry's index and payload before it is applied; the payload is None for a snapshot."""

    def apply(self, index: int, payload: bytes) -> None:
        """Apply the committed entry ``index``. ``payload`` is empty for a leader's no-op. Raises ``EntryFailed``."""
        now, fans_out = self.clock(), False
        self.state.free_replaced()
        if payload:
            for copy in self.copies:
                copy(index, payload)
            try:
                entry = decode_entry(payload)
                for proposal in entry.proposals:
                    if proposal.command.fans_out():
                        fans_out = True
                        self.before_fan_out()
                        break
                outcomes = self.state.apply(index, entry, now)
            except Exception as exc:
                raise EntryFailed(index, exc) from exc
            self.proposals.on_applied(entry, outcomes)
        self.digests.on_applied()
        self.proposals.batcher.on_applied(index, now)
        self._notify(index)
        if STALL_S <= (seconds := self.clock() - now) <= SLOW_ENTRY_S_MAX:
            self.on_slow_entry(seconds, fans_out or len(payload) >= self.proposals.limits.large_bytes)

    def replace(self, registry: Registry, index: int) -> None:
        """Replace the state by ``registry``, which a snapshot holds for entry ``index``."""
        for copy in self.copies:
            copy(index, None)
        self.state.replace(registry, self.clock())
        self.digests.on_replaced()
        self.proposals.on_replaced()
        self._notify(index)

    def _notify(self, index: int) -> None:
        self.reads.revisions.release(self.state.registry.revision)
        for listener in self.listeners:
            listener(index)
