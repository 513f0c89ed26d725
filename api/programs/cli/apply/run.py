"""Sends the definitions of one ``artemis apply`` (a *set*) to the cluster, and reports the outcome."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import NoReturn

import click
import msgspec
from msgspec.structs import replace

from artemis.api.common.apply.definitions import Definition, Objects
from artemis.api.common.apply.messages import WILL_APPLY_HEADER, ApplyRequest, ApplyResult, Change
from artemis.api.common.apply.references import HIDDEN, may_hold_secret
from artemis.api.common.text import counted
from artemis.api.programs.cli import api_client
from artemis.api.programs.cli.apply import report
from artemis.api.programs.cli.apply.files import FileError, FileSet
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import (
    EXIT_FORBIDDEN,
    EXIT_INTERRUPTED,
    EXIT_NO,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    CommandError,
    hint,
    printable,
    show,
    to_command_error,
    warn,
)
from artemis.api.programs.cli.progress import DELAY_S, Progress, progress_bar
from artemis.api.programs.cli.target import target
from artemis.errors import ArtemisError

ERRORS_SHOWN_MAX = 200
NAMES_SHOWN_MAX = 5
PATHS_SHOWN_MAX = 10
LARGE_APPLY_CHANGES = 500
"""An apply with more changes gets its progress bar at once."""
STALLED_ROUNDS_MAX = 100
"""Give up after this many rounds without progress, as when two applies undo each other's changes.

A round makes progress if it leaves fewer changes pending than any earlier round.
"""


def fail_with(errors: Sequence[FileError], exit_code: int = EXIT_USAGE, done: str = "nothing was changed") -> NoReturn:
    """Print each error on a line of its own, in the form that editors and CI systems link to the file."""
    for error in errors[:ERRORS_SHOWN_MAX]:
        click.echo(json.dumps(error._asdict()) if options().json else printable(str(error)), err=True)
    raise CommandError(f"{counted(len(errors), 'error')}; {done}", exit_code)


def cluster_error(exc: ArtemisError) -> CommandError:
    """Map an error of the client. Exit code 1 is reserved for a dry run that finds differences."""
    error = to_command_error(exc)
    if error.code == "http-413":
        return CommandError(f"the set is too large for one request ({error.message}); split it", EXIT_USAGE)
    return CommandError(error.message, EXIT_UNAVAILABLE, error.code) if error.exit_code == EXIT_NO else error


def _prune_doubts(files: FileSet, plan: ApplyResult) -> list[str]:
    """The reasons to doubt that the deletions of a plan are intended.

    The node has added its own. It sees only the definitions, and not the files, which may be incomplete.
    """
    deletions = [change for change in plan.changes if change.action == "delete"]
    deleted = sum(change.successor is None for change in deletions)  # a renamed token loses nothing
    if not deleted:
        return []
    causes = [f"{path} defines nothing and may have lost its content" for path in files.without_definitions]
    causes += [f"{path} may have definitions, but is not read" for path in files.ignored]
    causes += plan.doubts
    doubts = [f"{cause}; --prune deletes {counted(deleted, 'object')}" for cause in causes[:PATHS_SHOWN_MAX]]
    existing = plan.unchanged + sum(change.action != "create" for change in plan.changes)
    if deleted > 1 and 2 * deleted >= existing:
        doubts.append(f"--prune deletes {deleted} of the {existing} objects of the set; are all its files named?")
    return doubts


class Run:
    """One execution of ``artemis apply``."""

    def __init__(self, files: FileSet, request: ApplyRequest, *, yes: bool, force: bool) -> None:
        self._files = files
        self._request = request
        self._yes = yes
        self._force = force
        self._done: list[Change] = []
        self._revision: int | None = None
        self._prune_doubts: list[str] = []
        self._bar = ExitStack()
        """Holds the current progress bar. Close it before printing anything."""
        self._bar_progress = Progress()
        self._planned_count = 0

    def execute(self) -> int:
        """Apply the set, or only compare it, and return the exit code."""
        with self._bar:
            return self._execute()

    def _execute(self) -> int:
        api_client.allow_long_requests()
        self._bar.enter_context(progress_bar("Comparing", is_measured=False, delay_s=DELAY_S))
        # Always start with a dry run. If a response is lost, the retry lists only the changes that are still pending,
        # and ``_record`` finds the applied ones by comparing that list with this plan.
        plan = self._send(replace(self._request, dry_run=True))
        self._bar.close()
        self._review_deletions(plan)
        if self._request.dry_run:
            self._report(plan, plan.changes)
            return EXIT_NO if plan.changes or plan.spared else 0
        # This comes after the plan, which reports the unset variables that have no stored value to keep.
        if not self._force and (errors := self._files.variable_errors(allow_unset=self._request.adopt)):
            fail_with(errors)

        self._planned_count = len(plan.changes)
        delay_s = 0 if self._planned_count > LARGE_APPLY_CHANGES else DELAY_S
        self._bar_progress = self._bar.enter_context(progress_bar("Applying", delay_s=delay_s))
        pending, first = plan.changes, None
        fewest_pending, stalled_rounds = len(pending), 0
        while stalled_rounds < STALLED_ROUNDS_MAX:
            done_before = len(self._done)
            result = self._send(self._request)
            pending = self._record(pending, result)
            first = first or (plan if result.replayed else result)
            if not result.more:
                self._bar.close()
                self._report(first, self._done)
                if result.problems:
                    message = f"{result.problems[0].message}; all other changes were made"
                    raise CommandError(message, EXIT_USAGE, "not-pruned")
                return 0
            stalled_rounds += len(pending) >= fewest_pending
            fewest_pending = min(fewest_pending, len(pending))
            pending = self._apply_in_parts(pending, len(self._done) - done_before)
        raise self._failure(CommandError("another apply keeps changing the same objects", EXIT_UNAVAILABLE))

    def _review_deletions(self, plan: ApplyResult) -> None:
        """Refuse a doubtful prune without ``--yes``. A dry run lists it, with the doubts."""
        if self._request.prune_all or self._yes:
            return
        self._prune_doubts = _prune_doubts(self._files, plan)
        if self._request.dry_run:
            for doubt in self._prune_doubts:
                warn(f"{doubt} (requires --yes)")
        elif self._prune_doubts:
            advice = "List the deletions with --dry-run, and add --yes if they are intended"
            raise CommandError(f"{self._prune_doubts[0]} (nothing was changed). {advice}", EXIT_USAGE, "not-confirmed")

    def _apply_in_parts(self, pending: list[Change], batch_size: int) -> list[Change]:
        """Send the pending definitions a few at a time, and return the changes that are left, such as deletions.

        A request plans all of its definitions but commits one transaction, so repeating the whole set would take
        quadratic time. ``batch_size``: the number of changes in the last transaction.
        """
        defined = [change for change in pending if change.path and not change.needs_all]
        while batch_size and defined:
            part, rest = defined[: 2 * batch_size], defined[2 * batch_size :]
            left = self._record(part, self._send_part([change.path for change in part]))
            batch_size, defined = len(part) - len(left), left + rest
        return defined + [change for change in pending if not change.path or change.needs_all]

    def _send_part(self, paths: Sequence[str]) -> ApplyResult:
        """Apply only the definitions at ``paths``, such as ``keys[7]``, without pruning.

        The partial request renumbers the definitions. Paths in the result are mapped back to positions in the full set.
        """
        sections: dict[str, list[Definition]] = {}
        whole_paths = {}
        for path in paths:
            section, position = path.removesuffix("]").split("[")
            rows = sections.setdefault(section, [])
            whole_paths[f"{section}[{len(rows)}]"] = path
            rows.append(getattr(self._request.objects, section)[int(position)])
        objects = Objects(**sections)  # type: ignore[arg-type]
        return self._send(replace(self._request, objects=objects, prune=False, prune_all=False), whole_paths)

    def _record(self, expected: Sequence[Change], result: ApplyResult) -> list[Change]:
        """Note what a request has changed, and return what it has left to do."""
        if result.replayed:
            left = {change.object for change in result.changes}
            self._done += [change for change in expected if change.object not in left]
        self._done += [change for change in result.changes if change.applied]
        self._bar_progress.set(len(self._done), self._planned_count)
        return [change for change in result.changes if not change.applied]

    def _send(self, request: ApplyRequest, whole_paths: Mapping[str, str] | None = None) -> ApplyResult:
        def whole_path(path: str) -> str:
            element, dot, field = path.partition(".")
            return (whole_paths or {}).get(element, element) + dot + field

        paths = whole_paths or {path: path for path in self._files.sources}
        variables = {
            f"{path}.{field}": name
            for path, whole in paths.items()
            for field, name in self._files.sources[whole].variables.items()
        }
        request = replace(request, variables=variables, force=self._force)
        from artemis.client.contexts import CLUSTER_HEADER  # not at the top, where it would slow down --help

        cluster = self._files.names.get("cluster")
        # The header of the files replaces that of the context, which the node then cannot check.
        if cluster is not None and (expected := target().cluster) not in (None, cluster.value):
            fail_with([cluster.source.error("", f"the context {target().context!r} is for the cluster {expected!r}")])
        headers = {} if cluster is None else {CLUSTER_HEADER: cluster.value}
        if request.dry_run and not self._request.dry_run:
            headers[WILL_APPLY_HEADER] = "true"
        body, dry_run = msgspec.to_builtins(request), request.dry_run
        try:
            with api_client.connect() as client:
                request_id = None if dry_run else uuid.uuid4().hex
                reply = client.request(
                    "/api/apply", body=body, changes=not dry_run, request_id=request_id, headers=headers
                )
        except ArtemisError as exc:
            if cluster is not None and exc.reason_code == "other-cluster":
                fail_with([cluster.source.error("", to_command_error(exc).message)], EXIT_USAGE, self._progress())
            raise self._failure(cluster_error(exc)) from exc
        except KeyboardInterrupt:
            exit_code = EXIT_INTERRUPTED if dry_run else EXIT_UNKNOWN
            raise self._failure(CommandError("interrupted", exit_code, "interrupted")) from None
        self._revision = reply.revision
        result = msgspec.convert(reply.content["result"], ApplyResult)
        # A header that nobody has checked must not pass for a match.
        if cluster is not None and dry_run and result.cluster != cluster.value:
            message = "the node has not checked it; it may run an older version, or a proxy may drop x-artemis-cluster"
            fail_with([cluster.source.error("", message)])
        if result.problems and not result.spared:
            errors = [self._files.locate(whole_path(problem.path), problem.message) for problem in result.problems]
            is_forbidden = all(problem.forbidden for problem in result.problems)
            fail_with(errors, EXIT_FORBIDDEN if is_forbidden else EXIT_USAGE, self._progress())
        for change in result.changes:
            change.path = whole_path(change.path)
        return result

    def _failure(self, error: CommandError) -> CommandError:
        progress = self._progress(is_unknown=error.exit_code == EXIT_UNKNOWN)
        return CommandError(f"{error.message}; {progress}", error.exit_code, error.code)

    def _progress(self, *, is_unknown: bool = False) -> str:
        """Print the changes that were made before a failure, and return a clause about them."""
        self._bar.close()
        if self._done:
            self._show(self._done, {}, [])
        made = f"{counted(len(self._done), 'change')} had been made"
        if is_unknown:
            rest = f"{made}, and more may have been" if self._done else "the changes may have been made"
            return f"{rest}; run the command again to finish"
        return f"{made}; run the command again to finish" if self._done else "nothing was changed"

    def _report(self, result: ApplyResult, changes: Sequence[Change]) -> None:
        request = self._request
        line = f"set {request.set}: {report.summary(changes, result.unchanged, dry_run=request.dry_run)}"
        if changes and not request.dry_run:
            line += f" (revision {self._revision})"
        warnings = [str(self._files.locate(each.path, each.message)._replace(field="")) for each in result.warnings]
        all_warnings = self._prune_doubts + warnings
        details = {"unchanged": result.unchanged, "unpruned": result.unpruned, "warnings": all_warnings}
        self._show(changes, {**details, "may_apply": result.may_apply} if request.dry_run else details, [line])
        for warning in warnings:
            warn(warning)
        if result.unpruned:
            names = ", ".join(result.unpruned[:NAMES_SHOWN_MAX]) + ", …" * (len(result.unpruned) > NAMES_SHOWN_MAX)
            count = counted(len(result.unpruned), "object")
            hint(printable(f"The files no longer define {count} of this set: {names}. See --prune."))

    def _show(self, changes: Sequence[Change], details: dict[str, object], last_lines: list[str]) -> None:
        changes = list(map(self._without_secrets, changes))
        rows = [{"action": it.action, "object": it.object, "fields": msgspec.to_builtins(it.fields)} for it in changes]
        found = {"set": self._request.set, "dry_run": self._request.dry_run, "revision": self._revision}
        show({**found, "changes": rows, **details}, [*report.change_lines(changes), *last_lines])
        # Not `kv undo`: it would restore only the keys, and the set would no longer own them.
        if pruned := [change.object for change in self._done if change.action == "delete" and not change.successor]:
            advice = "apply the previous files with their variables"
            if any(label.startswith("token ") for label in pruned):
                advice += ". A revoked secret requires --force"
            hint(f"To restore the {counted(len(pruned), 'pruned object')}, {advice}.")

    def _without_secrets(self, change: Change) -> Change:
        """Mask the fields that may hold a secret: key values and check URLs.

        If any such field of the object comes from a variable, the old and new values of all of them are masked.
        Otherwise only the old values are masked, and only if the cluster flags the change as possibly secret.
        """
        source = self._files.sources.get(change.path)
        has_variables = source is not None and any(map(may_hold_secret, source.variables))
        fields = []
        for field in change.fields:
            shown = field
            if may_hold_secret(field.field) and (has_variables or change.may_be_secret):
                shown = replace(shown, old=field.old and HIDDEN)
            if may_hold_secret(field.field) and has_variables:
                shown = replace(shown, new=field.new and HIDDEN)
            fields.append(shown)
        return replace(change, fields=fields)
