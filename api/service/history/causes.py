"""Links a change of an instance to what preceded it: an operator's action, or the deletion of its token."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from artemis.access.tokens import TokenObservation
from artemis.api.service.history.model import ActionId, DeletedToken, OperatorEvent
from artemis.api.service.history.schema import Registrant
from artemis.history.observations import InstanceObservation
from artemis.traffic.model import Target

DELETED_TOKENS_MAX = 1_000
"""How many of the latest deletions of tokens are remembered for the instances that expire after them."""


class _Sweep(NamedTuple):
    """The work that a pull-out or a bring-back does on the instances of a canonical target."""

    target: Target
    brings_back: bool


class Action(NamedTuple):
    """A pull-out or a bring-back."""

    id: ActionId
    event: OperatorEvent


class PendingActions:
    """The pull-outs and bring-backs whose effects are not complete. A large one takes several log entries."""

    def __init__(self) -> None:
        self._actions: dict[_Sweep, Action] = {}
        self.first_index = 0
        """The log entry of the oldest one. 0 if there is none."""

    def begin(self, event: OperatorEvent, action: ActionId, index: int) -> None:
        sweep = _Sweep(event.target.canonical, event.event == "bring-back")
        self._actions.pop(_Sweep(sweep.target, not sweep.brings_back), None)
        if sweep.brings_back or sweep not in self._actions:
            self._actions[sweep] = Action(action, event)
        self.first_index = self.first_index or index

    def clear(self) -> None:
        self._actions.clear()
        self.first_index = 0

    def cause_of(self, observed: InstanceObservation) -> Action | None:
        """The action whose effect a change is.

        Of several pending actions that cover the instance, the first pull-out hid it, and the last bring-back freed it.
        """
        brings_back = observed.change.because == "brought-back"
        found = [action for target in observed.targets if (action := self._actions.get(_Sweep(target, brings_back)))]
        found.sort(key=lambda action: action.id.number, reverse=brings_back)
        return found[0] if found else None


class Registrants:
    """Follows, through one batch, with which token each instance has registered, and which tokens were deleted."""

    def __init__(self, stored: Mapping[int, Registrant], deleted_tokens: Sequence[DeletedToken]) -> None:
        """``stored``: by lease id, the registrants in the database of the instances that expire in the batch."""
        self._stored = stored
        self.begun: dict[int, Registrant] = {}
        """By lease id."""
        self.ended: list[int] = []
        """The leases that have ended. Delete them before storing ``begun``, which may have the same ids."""
        self.deleted_tokens = {each.name: each for each in deleted_tokens}
        """By name, the oldest first."""

    def follow(self, observed: InstanceObservation) -> DeletedToken | None:
        """Track who registered the instance. For an expiry, returns the deletion of that token since then, if any."""
        change, former, stored = observed.change, observed.former, observed.stored
        if change.source != "own" or (stored is None and not change.removed):
            return None
        registrant = None if former is None else self._end(former.lease_id)
        if stored is not None and change.actor is not None and not stored.permanent:
            self.begun[stored.lease_id] = Registrant(change.actor.token, change.revision)
        if registrant is None or change.because != "expired":
            return None
        deletions = filter(None, map(self.deleted_tokens.get, registrant.tokens.split(",")))
        return next((each for each in deletions if each.revision >= registrant.revision), None)

    def _end(self, lease_id: int) -> Registrant | None:
        self.ended.append(lease_id)
        return self.begun.pop(lease_id, None) or self._stored.get(lease_id)

    def note_token(self, observed: TokenObservation, at_ms: int) -> None:
        if observed.token is None and observed.former is not None:
            name = observed.former.id
            self.deleted_tokens.pop(name, None)
            self.deleted_tokens[name] = DeletedToken(name, at_ms, observed.revision, observed.actor)
            if len(self.deleted_tokens) > DELETED_TOKENS_MAX:
                del self.deleted_tokens[next(iter(self.deleted_tokens))]
