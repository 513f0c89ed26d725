"""``python -m benchmarks security``: what TLS and tokens cost.

The leader of three members is measured with all four combinations of TLS and tokens, and then also with TLS between
members. The result is the leader's CPU time per request in the best round, since other load can only add to it.
"""

from __future__ import annotations

import ssl
import sys
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import click
import httpx

from artemis.api.programs.cli.authority import CertificateAuthority
from benchmarks import registry_load, wrk
from benchmarks.node_facts import processor_us
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.process import ClusterError
from tools.secure import TLS, Members

SETTINGS = {**TLS, "plain_listen": "{plain}", "advertise": "http://{plain}", "log_level": "warning"}
SIZE = 10_000
TIMEOUT_S = 10.0
OPEN = "nothing"
MEMBERS = "tokens, TLS, and TLS between members"


@click.command()
@click.option("--seconds", type=click.FloatRange(1), default=1.0, show_default=True, help="Per measurement.")
@click.option("--rounds", type=int, default=3, show_default=True)
@click.option("--connections", type=int, default=32, show_default=True)
def main(seconds: float, rounds: int, connections: int) -> None:
    """Compare a cluster with and without TLS and tokens."""
    try:
        wrk.require()
        with scratch("security") as directory:
            members = Members(directory)
            try:
                found = _Bench(members, directory, seconds, connections).measure(rounds)
            finally:
                members.stop()
    except (BenchmarkError, ClusterError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(f"{'microseconds of the leader per request':<42}{'look-up':>10}{'register':>10}")
    for way in dict.fromkeys(way for way, _ in found):
        lookup, register = (min(found[way, name]) for name in ("lookup stale", "register"))
        print(f"{way:<42}{lookup:>10.1f}{register:>10.1f}")


class _Bench:
    def __init__(self, members: Members, directory: Path, seconds: float, connections: int) -> None:
        self._members = members
        self._directory = directory
        self._seconds = seconds
        self._connections = connections
        self._found: defaultdict[tuple[str, str], list[float]] = defaultdict(list)

    def measure(self, rounds: int) -> dict[tuple[str, str], list[float]]:
        """Return the CPU microseconds per request, keyed by security configuration and operation."""
        members = self._members
        authority = CertificateAuthority.create("benchmark")
        members.issue(authority, authority)
        members.begin()
        members.restart(**SETTINGS, rate_limiting=False, tls_members="accept")
        headers = {"authorization": f"Bearer {members.new_token('bench-')}"}
        self._preload()
        for _ in range(rounds):
            members.reload(access="off")
            self._drive(OPEN, members.plain, {})
            self._drive("TLS", members.secure, {})
            members.reload(access="enforce")
            self._drive("tokens", members.plain, headers)
            self._drive("tokens and TLS", members.secure, headers)
        members.reload(tls_members="send")
        members.reload(tls_members="require")
        for _ in range(rounds):
            self._drive(MEMBERS, members.secure, headers)
        return self._found

    def _drive(self, way: str, urls: list[str], headers: dict[str, str]) -> None:
        url = urls[self._leader(headers)]
        pid = self._members.process(url)
        for workload in (registry_load.lookup("stale", SIZE), registry_load.register(SIZE)):
            self._check(url, workload, headers)
            asked = replace(workload, headers={**workload.headers, **headers})
            print(f"{way}: {workload.name}", file=sys.stderr, flush=True)
            before_us = processor_us(pid)
            sample = wrk.drive(
                url, asked, connections=self._connections, seconds=self._seconds, scratch=self._directory
            )
            self._found[way, workload.name].append((processor_us(pid) - before_us) / sample.requests)

    def _check(self, url: str, workload: Workload, headers: dict[str, str]) -> None:
        """Check that the request succeeds. wrk cannot tell, because application errors also have status 200."""
        answer = self._ask(url, workload.path, workload.bodies[0], headers)
        if '"success"' not in answer.text:
            raise BenchmarkError(f"{workload.name}: {answer.status_code} {answer.text[:300]}")

    def _leader(self, headers: dict[str, str]) -> int:
        asked = registry_load.lookup("stale", SIZE)
        leader = self._ask(self._members.plain[0], asked.path, asked.bodies[0], headers).headers["x-artemis-leader"]
        return int(leader.removeprefix("n")) - 1

    def _preload(self) -> None:
        filled = registry_load.fill(0, SIZE)
        for body in filled.bodies:
            self._ask(self._members.plain[0], filled.path, body, {})

    def _ask(self, url: str, path: str, body: bytes, headers: dict[str, str]) -> httpx.Response:
        context = ssl.create_default_context(cafile=self._members.ca)
        sent = {"content-type": "application/json", **headers}
        with httpx.Client(verify=context, timeout=TIMEOUT_S, headers=sent) as client:
            return client.post(f"{url}{path}", content=body)


if __name__ == "__main__":
    main()
