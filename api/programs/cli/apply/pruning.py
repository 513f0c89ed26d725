"""Recognizes a ``--prune`` whose files may be incomplete.

The command decides this, because the cluster sees only the definitions, and not the files.
"""

from __future__ import annotations

from artemis.api.common.apply.messages import ApplyResult
from artemis.api.common.text import counted
from artemis.api.programs.cli.apply.files import FileSet

PATHS_SHOWN_MAX = 10


def prune_doubts(files: FileSet, plan: ApplyResult) -> list[str]:
    """The reasons to doubt that the deletions of a plan are intended."""
    deleted = sum(change.action == "delete" for change in plan.changes)
    if not deleted:
        return []
    causes = [f"{path} defines nothing and may have lost its content" for path in files.without_definitions]
    causes += [f"{path} may have definitions, but is not read" for path in files.ignored]
    doubts = [f"{cause}; --prune deletes {counted(deleted, 'object')}" for cause in causes[:PATHS_SHOWN_MAX]]
    existing = plan.unchanged + sum(change.action != "create" for change in plan.changes)
    if deleted > 1 and 2 * deleted >= existing:
        doubts.append(f"--prune deletes {deleted} of the {existing} objects of the set; are all its files named?")
    return doubts
