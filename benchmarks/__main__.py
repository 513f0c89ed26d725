"""``python -m benchmarks NAME``: the name is that of a file, with hyphens. ``--help`` explains the method."""

import inspect
import sys

import click

from benchmarks import (
    bridge,
    checks,
    client_cost,
    client_soak,
    client_storm,
    commit,
    consul_api,
    dns_queries,
    etcd_api,
    eureka_api,
    failover,
    growth,
    handling,
    history,
    hostile,
    imports,
    java_clients,
    kubernetes,
    large_lists,
    large_writes,
    outages,
    overload,
    peers,
    polls,
    probes,
    program_start,
    readers,
    regions,
    reports,
    request_cost,
    scale,
    scaling,
    security,
    slow_disk,
    state,
    summary,
    teams,
    undo,
    watchers,
    xds,
)
from benchmarks.fleet import command as fleet
from benchmarks.locks import command as locks
from benchmarks.spring import command as spring
from jepsen_lite.environment import isolate

NAMED = {
    "bridge": bridge.main,
    "checks": checks.main,
    "client-cost": client_cost.main,
    "client-soak": client_soak.main,
    "client-storm": client_storm.main,
    "commit": commit.main,
    "consul-api": consul_api.main,
    "dns-queries": dns_queries.main,
    "etcd-api": etcd_api.main,
    "eureka-api": eureka_api.main,
    "failover": failover.main,
    "fleet": fleet.main,
    "growth": growth.main,
    "handling": handling.main,
    "hostile": hostile.main,
    "imports": imports.main,
    "java-clients": java_clients.main,
    "kubernetes": kubernetes.main,
    "large-lists": large_lists.main,
    "large-writes": large_writes.main,
    "locks": locks.main,
    "outages": outages.main,
    "overload": overload.main,
    "peers": peers.main,
    "polls": polls.main,
    "probes": probes.main,
    "program-start": program_start.main,
    "readers": readers.main,
    "regions": regions.main,
    "reports": reports.main,
    "history": history.main,
    "request-cost": request_cost.main,
    "scale": scale.main,
    "scaling": scaling.main,
    "security": security.main,
    "slow-disk": slow_disk.main,
    "spring": spring.main,
    "state": state.main,
    "summary": summary.main,
    "teams": teams.main,
    "undo": undo.main,
    "watchers": watchers.main,
    "xds": xds.main,
}


def method_of(command: click.Command) -> str:
    """The docstring of a benchmark's module, which describes its method, with click's marks against rewrapping."""
    docstring = inspect.getdoc(inspect.getmodule(command.callback)) or ""
    return "\n\n".join(f"\b\n{paragraph}" for paragraph in docstring.split("\n\n"))


if sys.argv[1:2] and sys.argv[1] in NAMED:
    isolate()
    command = NAMED[sys.argv[1]]
    command.epilog = method_of(command)
    command(sys.argv[2:], prog_name=f"python -m benchmarks {sys.argv[1]}")
else:
    sys.exit(f"python -m benchmarks NAME, one of: {', '.join(NAMED)}")
