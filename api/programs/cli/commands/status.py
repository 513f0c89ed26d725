"""``artemis status``: the health of the cluster and of each member."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import click

from artemis.api.common.text import counted
from artemis.api.common.times import duration, iso_time
from artemis.api.programs.cli.api_client import connect, servers, timeout_s
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import (
    EXIT_FORBIDDEN,
    EXIT_NO,
    EXIT_UNAVAILABLE,
    CommandError,
    cluster_suffix,
    printable,
    show,
    table,
    to_command_error,
)
from artemis.errors import ArtemisError

MEMBER_TIMEOUT_S = 2.0

Report = Mapping[str, Any]
"""The response of ``/api/status/report``."""

UNAVAILABLE_CODES = ("service-unavailable", "more-services-unavailable")
"""The findings about services that nothing serves."""

FETCHED_FROM = "fetched_from"
"""The key under which ``fetch_reports`` adds the URL that responded."""


class Finding(NamedTuple):
    """An entry of a report's ``findings``, or one that only this command can make."""

    code: str
    severity: str
    message: str
    member: str | None = None
    service: str | None = None

    @property
    def text(self) -> str:
        """The message, with the member that it concerns."""
        if self.member is None or self.code in ("no-report", "foreign-node"):
            return printable(self.message)
        return f"{self.member}: {printable(self.message)}"


@click.command(cls=CliCommand, short_help="Show the health of the cluster.")
def status() -> int:
    """Show the health of the cluster and of each member.

    This works without a leader. The exit code is 0 if all members are healthy, 1 if not, 3 if none responds, and 4 if
    all reject the token. A member that is unreachable from here, or rejects the token, counts as healthy if another
    member reports that it is. So the admin-token of one node is enough.

    With three or more voters, 0 means that any one member can be stopped. Warnings, such as a service without a
    serving instance, do not change the exit code.

    Example: artemis status --server http://10.0.0.1:8080
    """
    reports, errors = fetch_reports(servers())
    if not reports:
        for error in errors.values():
            if to_command_error(error).exit_code != EXIT_UNAVAILABLE:
                raise error
        raise no_report_error(errors)
    cluster_id = next((report["cluster_id"] for report in reports.values() if "cluster_id" in report), None)
    foreign = _take_foreign(reports, cluster_id)
    newest = max(reports.values(), key=lambda report: (report["term"], report["committed_index"]))
    members = [*newest["members"]]
    others = [member["url"] for member in members if member["node_id"] not in reports and member["url"] not in errors]
    more, failed = fetch_reports(filter(None, others))
    foreign |= _take_foreign(more, cluster_id)
    found, exit_code = judge(members, reports | more, errors | failed, foreign)
    show({**found, "cluster": newest.get("cluster"), "cluster_id": cluster_id}, _lines(found, newest))
    return exit_code


def judge(
    members: list[Report], reports: Mapping[str, Report], errors: Mapping[str, ArtemisError], foreign: set[str]
) -> tuple[dict[str, Any], int]:
    """Return the result of the command and its exit code, which tells a rolling restart whether to proceed."""
    leader_id = next((report["leader_id"] for report in reports.values() if "leader_id" in report), None)
    findings, unreachable = _collect_findings(members, reports, errors, foreign)
    problems = [each.text for each in findings if each.severity == "critical"]
    health, exit_code = _health_and_exit_code(leader_id, problems)
    found = {
        "health": health,
        "leader_id": leader_id,
        "problems": problems,
        "warnings": [each.text for each in findings if each.severity != "critical"],
        "findings": [each._asdict() for each in findings],
        "members": [{**member, **_member_fields(member, reports, unreachable)} for member in members],
    }
    return found, exit_code


def _collect_findings(
    members: list[Report], reports: Mapping[str, Report], errors: Mapping[str, ArtemisError], foreign: set[str]
) -> tuple[list[Finding], set[str]]:
    """Return all findings, and the ids of the members that sent no report but are healthy according to a peer."""
    findings = [
        Finding("foreign-node", "critical", f"the node that responds as {name} belongs to another cluster", name)
        for name in sorted(foreign)
    ]
    ours = [member for member in members if member["node_id"] not in foreign]
    unreachable = _healthy_but_unreachable(ours, reports, errors)
    for member in ours:
        node_id = member["node_id"]
        if node_id not in unreachable:
            code = "not-ready" if node_id in reports else "no-report"
            findings += [Finding(code, "critical", text, node_id) for text in _problems(member, reports, errors)]
    findings += _merged_findings(reports, explained={each.member for each in findings})
    findings += _unavailable_services(reports)
    # A peer calls a member healthy if its state is current. A relayed "not-ready" from the member overrides that.
    for each in findings:
        if each.code == "not-ready" and each.member is not None:
            unreachable.pop(each.member, None)
    findings += [Finding("not-asked", "warning", text) for text in dict.fromkeys(unreachable.values())]
    if len(members) > 1 and sum(member.get("votes", True) for member in members) < 3:
        findings.append(Finding("few-voters", "warning", "with fewer than 3 voters, writes fail while one is stopped"))
    return findings, set(unreachable)


def _health_and_exit_code(leader_id: str | None, problems: list[str]) -> tuple[str, int]:
    if leader_id is None:
        return "down", EXIT_NO
    if problems:
        return "degraded", EXIT_NO
    return "healthy", 0


def no_report_error(errors: Mapping[str, ArtemisError]) -> CommandError:
    """The error for a command that got no report from any of these URLs."""
    what = "cannot connect" if all(map(is_tls_failure, errors.values())) else "no node responds"
    urls_by_reason: dict[str, list[str]] = {}
    for url, error in errors.items():
        urls_by_reason.setdefault(_reason(error), []).append(url)
    reasons = "; ".join(f"{', '.join(urls)}: {reason}" for reason, urls in urls_by_reason.items())
    return CommandError(f"{what}: {reasons}", EXIT_UNAVAILABLE)


def is_tls_failure(error: ArtemisError) -> bool:
    """Whether a node is there, but it and this command do not agree on TLS."""
    attempts = getattr(error, "attempts", ())
    reason_code = attempts[0].reason_code if attempts else error.reason_code
    return reason_code in ("tls-failure", "tls-required")


def _take_foreign(reports: dict[str, Report], cluster_id: str | None) -> set[str]:
    """Remove the reports of other clusters, whose terms and members say nothing about this one. Returns their names."""
    foreign = {name for name, report in reports.items() if report.get("cluster_id", cluster_id) != cluster_id}
    if cluster_id is None:
        return set()
    for name in foreign:
        del reports[name]
    return foreign


def _reason(error: ArtemisError) -> str:
    attempts = getattr(error, "attempts", ())
    return attempts[0].reason if attempts else str(error)


def _is_forbidden(error: ArtemisError | None) -> bool:
    return error is not None and to_command_error(error).exit_code == EXIT_FORBIDDEN


def fetch_reports(
    urls: Iterable[str], path: str = "/api/status/report", **query: str
) -> tuple[dict[str, Report], dict[str, ArtemisError]]:
    """Query all ``urls`` concurrently. Returns the reports by node id and the errors by URL."""
    clients = {url.rstrip("/"): connect([url], min(timeout_s(), MEMBER_TIMEOUT_S), attempts=1) for url in urls}
    reports: dict[str, Report] = {}
    errors: dict[str, ArtemisError] = {}
    with ThreadPoolExecutor(len(clients) or 1) as pool:
        futures = {url: pool.submit(client.request, path, query) for url, client in clients.items()}
    for url, future in futures.items():
        clients[url].close()
        try:
            report = future.result().content
        except ArtemisError as exc:
            errors[url] = exc
        else:
            reports[report["node_id"]] = {**report, FETCHED_FROM: url}
    return reports, errors


def _healthy_but_unreachable(
    members: Iterable[Report], reports: Mapping[str, Report], errors: Mapping[str, ArtemisError]
) -> dict[str, str]:
    """Return a warning for each member that gave this command no report, but that another member reports as healthy."""
    witnesses = {peer: name for name, report in reports.items() for peer in report["healthy_peers"]}
    warnings, refusing = {}, []
    for member in members:
        node_id, url = member["node_id"], member["url"]
        if not url or node_id not in witnesses or node_id in reports:
            continue
        if _is_forbidden(errors.get(url)):
            refusing.append(node_id)
        else:
            reason = _reason(errors[url]) if url in errors else "another node responds there"
            witness = witnesses[node_id]
            warnings[node_id] = f"{node_id} is unreachable from here at {url} ({reason}), but {witness} sees it healthy"
    if refusing:
        views = ", ".join(dict.fromkeys(witnesses[node_id] for node_id in refusing))
        text = (
            f"this token is not valid on {', '.join(refusing)}, so this is the view of {views}; "
            "artemis token create makes a token for all members"
        )
        warnings |= dict.fromkeys(refusing, text)
    return warnings


def _problems(member: Report, reports: Mapping[str, Report], errors: Mapping[str, ArtemisError]) -> Iterator[str]:
    node_id, url = member["node_id"], member["url"]
    report = reports.get(node_id)
    if report is not None:
        yield from report["reasons"] or ([] if report["ready"] else ["not ready"])
    elif _is_forbidden(errors.get(url)):
        witness = next(iter(reports))
        yield f"{node_id} is not healthy as {witness} sees it, and denies access: {errors[url]}"
    elif url in errors:
        yield f"{node_id} does not respond at {url}: {_reason(errors[url])}"
    elif url:
        yield f"{node_id} does not respond at {url}: another node responds there"
    else:
        yield f"{node_id} has never started"


def _merged_findings(reports: Mapping[str, Report], explained: Container[str | None]) -> Iterator[Finding]:
    """Yield the findings of all reports without duplicates. Skip what peers say about members in ``explained``."""
    reported = [(name, each) for name, report in reports.items() for each in _findings_of(report)]
    # A member knows most about itself, so its own findings come first.
    reported.sort(key=lambda pair: pair[0] != pair[1].member)
    sources: dict[Finding, str] = {}
    for name, finding in reported:
        if finding.code in UNAVAILABLE_CODES or (finding.member != name and finding.member in explained):
            continue
        # Peers relay these findings with a delay. If the member itself has responded, its report already says why it
        # is not ready, and which peers it does not hear from.
        if finding.code in ("not-ready", "link-broken") and finding.member in reports:
            continue
        if sources.setdefault(finding._replace(message=""), name) == name:
            yield finding


def _unavailable_services(reports: Mapping[str, Report]) -> list[Finding]:
    """Return the findings about services that nothing serves, from one member.

    A merged list could exceed its bound, and would have the outages that a member with stale state still sees.
    """
    newest = max(reports.values(), key=lambda report: (report["ready"], report["revision"]))
    return [each for each in _findings_of(newest) if each.code in UNAVAILABLE_CODES]


def _findings_of(report: Report) -> list[Finding]:
    return [Finding._make(map(each.get, Finding._fields)) for each in report["findings"]]


def _member_fields(member: Report, reports: Mapping[str, Report], unreachable: Container[str]) -> dict[str, Any]:
    """Return the fields of a member's report that describe the member rather than the cluster."""
    report = reports.get(member["node_id"])
    if report is None:
        return {"ready": member["node_id"] in unreachable, "reachable": False}
    left_out = ("cluster", "members", "removed", "leader_id", "healthy_peers", "findings", FETCHED_FROM)
    return {name: value for name, value in report.items() if name not in left_out} | {"reachable": True}


def _lines(found: Report, newest: Report) -> Iterator[str]:
    members, leader_id = found["members"], found["leader_id"]
    ready = sum(member["ready"] for member in members)
    leads = "there is no leader, so writes fail" if leader_id is None else f"{leader_id} leads"
    size = f"{counted(newest['services'], 'service')}, {counted(newest['instances'], 'instance')}"
    cluster = cluster_suffix(newest.get("cluster"))
    yield f"{found['health']}: {ready} of {len(members)} members are ready, {leads}; {size}{cluster}"
    yield ""
    rows = [
        (
            member["node_id"],
            member.get("role"),
            "yes" if member["ready"] else "no",
            member.get("version"),
            duration(member.get("state_age_ms")),
            None if leader_id is None else _entries_behind(member, newest),
            member["url"],
        )
        for member in members
    ]
    yield from table(("ID", "ROLE", "READY", "VERSION", "AGE", "BEHIND", "URL"), *rows)
    remarks = [*_first_expiry(members), *found["problems"], *(f"warning: {each}" for each in found["warnings"])]
    yield from ["", *remarks] if remarks else ()


def _entries_behind(member: Report, newest: Report) -> int | None:
    """The lag of a member. It requires a leader: without one, members that did not respond may have committed more."""
    if "applied_index" not in member:
        return None
    return int(max(0, newest["committed_index"] - member["applied_index"]))


def _first_expiry(members: list[Report]) -> Iterator[str]:
    """Yield a line about the certificate that expires first, unless no member reports one."""
    expiries = {each["node_id"]: each["certificate_expires_ms"] for each in members if "certificate_expires_ms" in each}
    if expiries:
        first = min(expiries, key=expiries.__getitem__)
        unknown = [each["node_id"] for each in members if each["node_id"] not in expiries]
        remark = f"; not known for {', '.join(unknown)}" if unknown else ""
        yield f"first certificate to expire: {first}, at {iso_time(expiries[first])}{remark}"
