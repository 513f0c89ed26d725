"""Recognizes a ``--prune`` whose files may be incomplete, and asks a person before it deletes.

Such a prune may just as well be intended, so a script only gets the warnings.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from artemis.api.cli.apply import report
from artemis.api.cli.apply.files import FileSet
from artemis.api.cli.output import EXIT_USAGE, CommandError, printable
from artemis.api.service.declarative.service import ApplyResult
from artemis.api.service.text import counted

PATHS_SHOWN_MAX = 10
DELETIONS_SHOWN_MAX = 50


def prune_warnings(files: FileSet, plan: ApplyResult) -> list[str]:
    """The reasons to doubt that the deletions of a plan are intended."""
    deleted = sum(change.action == "delete" for change in plan.changes)
    if not deleted:
        return []
    warnings = [
        f"{path} defines nothing and may have lost its content; --prune deletes {counted(deleted, 'object')}"
        for path in files.without_definitions[:PATHS_SHOWN_MAX]
    ]
    existing = plan.unchanged + sum(change.action != "create" for change in plan.changes)
    if deleted > 1 and 2 * deleted >= existing:
        warnings.append(f"--prune deletes {deleted} of the {existing} objects of the set; are all its files named?")
    return warnings


def confirm_prune(set_name: str, plan: ApplyResult, warnings: Sequence[str]) -> None:
    """Show the deletions, and raise ``CommandError`` unless the operator types the name of the set."""
    deletions = [change for change in plan.changes if change.action == "delete"]
    lines = list(report.change_lines(deletions[:DELETIONS_SHOWN_MAX]))
    if len(deletions) > DELETIONS_SHOWN_MAX:
        lines.append(f"and {len(deletions) - DELETIONS_SHOWN_MAX} more")
    lines += [printable(f"warning: {warning}") for warning in warnings]
    click.echo("\n".join(lines), err=True)
    try:
        answer = click.prompt(f"Type {set_name} to continue", default="", show_default=False, err=True)
    except click.Abort:  # Ctrl-C, or the end of the input
        answer = ""
    if answer.strip() != set_name:
        raise CommandError("not confirmed; nothing was changed", EXIT_USAGE, "not-confirmed")
