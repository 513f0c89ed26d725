"""Health checks of Consul nodes. Cluster members run them by the same rules as the checks of instances."""

from __future__ import annotations

from msgspec.structs import replace

from artemis.checks.definitions import CheckDefinition
from artemis.checks.table import Check, node_key
from artemis.checks.verdicts import Verdicts
from artemis.model import CheckStatus, Verdict
from artemis.part import State


class NodeChecks:
    """The interface of ``HealthChecks`` for ``artemis.consul``, which stores the returned statuses in its node
    entries."""

    def __init__(self, verdicts: Verdicts) -> None:
        self._verdicts = verdicts

    def add(self, name: str, definition: CheckDefinition, verdict: Verdict, state: State) -> CheckStatus:
        """Start a check of a node (canonical name). A probed check cannot begin with a warning, and passes instead."""
        if verdict == "warning" and definition.is_probed:
            verdict = "passing"
        reason = "reported" if verdict == "warning" else None
        status = CheckStatus(self._verdicts.new_id(), definition.type, definition.name, verdict, state.at_ms, reason)
        return self._add(
            Check(node_key(name), replace(definition, remove_after_ms=None), status, state.clock_ms), state
        )

    def copy(self, check: Check, name: str, definition: CheckDefinition, state: State) -> CheckStatus:
        """Copy a stored check to a node under a new id.

        The copy keeps the verdict and, if self-preservation holds the check, the time at which that hold ends.
        """
        status = replace(check.status, id=self._verdicts.new_id())
        key, held = node_key(name), self._verdicts.census.held
        if (until_ms := held.until_ms_by_id.get(check.id)) is not None:
            held.add(status.id, key.service_id, until_ms)
        return self._add(replace(check, key=key, definition=definition, status=status), state)

    def _add(self, check: Check, state: State) -> CheckStatus:
        self._verdicts.add(check, state)
        self._verdicts.census.count_node_check(check, 1)
        return check.status

    def drop(self, check_id: int) -> None:
        check = self._verdicts.table.by_id[check_id]
        self._verdicts.census.count_node_check(check, -1)
        self._verdicts.drop(check)

    def take_changed(self) -> list[str]:
        """The nodes whose checks had a transition since the last call. Call it before an entry ends."""
        changed = list(self._verdicts.changed_nodes)
        self._verdicts.changed_nodes.clear()
        return changed
