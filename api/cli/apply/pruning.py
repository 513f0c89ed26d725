"""Recognizes a ``--prune`` whose files may be incomplete, and asks a person before it deletes.

Such a prune may just as well be intended, so a script only gets the warnings. A terminal may belong to a person or to
an unattended job that never responds. So the question has a timeout, after which the prune fails.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Sequence
from contextlib import suppress

import click

from artemis.api.cli.apply import report
from artemis.api.cli.apply.files import FileSet
from artemis.api.cli.output import EXIT_USAGE, CommandError, printable
from artemis.api.service.declarative.service import ApplyResult
from artemis.api.service.text import counted

PATHS_SHOWN_MAX = 10
DELETIONS_SHOWN_MAX = 50
CONFIRMATION_S = 120.0
"""How long a prune waits for its confirmation before it fails."""


def prune_warnings(files: FileSet, plan: ApplyResult) -> list[str]:
    """The reasons to doubt that the deletions of a plan are intended."""
    deleted = _deleted(plan)
    if not deleted:
        return []
    warnings = [
        f"{path} defines nothing and may have lost its content; --prune deletes {counted(deleted, 'object')}"
        for path in files.without_definitions[:PATHS_SHOWN_MAX]
    ]
    if _is_mass_deletion(plan):
        warnings.append(
            f"--prune deletes {deleted} of the {_existing(plan)} objects of the set; are all its files named?"
        )
    return warnings


def _deleted(plan: ApplyResult) -> int:
    return sum(change.action == "delete" for change in plan.changes)


def _existing(plan: ApplyResult) -> int:
    return plan.unchanged + sum(change.action != "create" for change in plan.changes)


def _is_mass_deletion(plan: ApplyResult) -> bool:
    deleted = _deleted(plan)
    return deleted > 1 and 2 * deleted >= _existing(plan)


def is_ci_job() -> bool:
    """Whether the environment says that nobody answers questions, even if there is a terminal."""
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def confirm_prune(set_name: str, plan: ApplyResult, warnings: Sequence[str]) -> None:
    """Show the deletions, and raise ``CommandError`` unless the answer is the name of the set."""
    deletions = [change for change in plan.changes if change.action == "delete"]
    lines = list(report.change_lines(deletions[:DELETIONS_SHOWN_MAX]))
    if len(deletions) > DELETIONS_SHOWN_MAX:
        lines.append(f"and {len(deletions) - DELETIONS_SHOWN_MAX} more")
    lines += [printable(f"warning: {warning}") for warning in warnings]
    click.echo("\n".join(lines), err=True)

    answer = _ask(f"Type {set_name} to continue: ")
    if answer is None:
        click.echo(err=True)
        message = "not confirmed; nothing was changed. In a job, set CI=true or use --yes"
        raise CommandError(message, EXIT_USAGE, "not-confirmed")
    if answer.strip() != set_name:
        raise CommandError("not confirmed; nothing was changed", EXIT_USAGE, "not-confirmed")


def _ask(question: str) -> str | None:
    """Return the line that is typed, or None if nobody answers. Ctrl-C and Ctrl-D are empty answers."""
    was_readable = _wait_for_input(0)
    if was_readable and _is_in_background():
        return None  # the pending input is for the foreground job, so we could not detect a response
    try:
        click.echo(question, nl=False, err=True)
        if not _wait_for_input(CONFIRMATION_S):
            return None
        line: str = sys.stdin.readline()
    except (KeyboardInterrupt, UnicodeError):
        return ""
    # End-of-file that was pending before the question, as under ``script </dev/null``, does not count as Ctrl-D.
    return None if was_readable and not line else line


def _wait_for_input(timeout_s: float) -> bool:
    if sys.platform == "win32":  # ``select`` cannot wait for a console, so the read waits instead
        return timeout_s > 0
    return bool(select.select([sys.stdin], [], [], timeout_s)[0])


def _is_in_background() -> bool:
    """Whether reading the terminal would stop this process, as it does under ``timeout``."""
    with suppress(OSError, AttributeError):  # not the controlling terminal, or Windows
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    return False
