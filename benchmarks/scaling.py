"""``python -m benchmarks scaling``: how the cost of an operation grows with the number of objects.

Each size gets a new node. It has one service with that many instances, in two groups and three zones, as many past
instances, and as many keys. The set of ``apply`` has a tenth as many tokens, and four tenths as many keys, because a
set is limited to 5,000 objects. With ``--lists``, the node has the large service and that many services of one instance
with a check, and each paged list is read whole.

A figure is the CPU time of the node plus that of the caller, for a single run. Commands run in this process, so their
start is not included. If the work is linear, the ratio is at most that of the sizes.
"""

from __future__ import annotations

import io
import json
import os
import shlex
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import click
import httpx

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.share_filter import ShareFilter
from artemis.client import ArtemisClient, WatchChanges, WatchState
from benchmarks.node_facts import processor_us
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

BATCH_SIZE = 500
IDLE_CPU_US = 5_000
"""A node that uses less than this in a tenth of a second has finished its background work."""
CONSOLE_PAGES = ("", "services", "service?id=big", "machines", "traffic", "keys", "tokens", "history")
LISTS = (
    "instances?service=big",
    "instances?service=big&sort=address",
    "instances?service=big&sort=health",
    "instances",
    "instances?sort=zone",
    "services",
    "services?zone=zone-1",
    "services?sort=up",
    "machines",
    "machines?sort=name",
    "checks",
    "checks?verdict=starting",
)

Step = tuple[str, Callable[[], object]]


@click.command()
@click.option("--sizes", type=(click.IntRange(20), click.IntRange(20)), default=(1_000, 10_000), show_default=True)
@click.option("--lists", is_flag=True, help="Measure the paged lists instead.")
def main(sizes: tuple[int, int], lists: bool) -> None:
    """Measure the CPU time of operations at two sizes of the registry, and print the ratios."""
    with scratch("scaling") as directory:
        click.echo(machine(directory, "one Python client"))
        small, large = (_measure(directory / str(number), size, lists) for number, size in enumerate(sizes))
    click.echo(f"\n| CPU ms | {sizes[0]:,} | {sizes[1]:,} | ratio |\n|---|---|---|---|")
    for name, small_ms in small.items():
        click.echo(f"| {name} | {small_ms:.0f} | {large[name]:.0f} | {large[name] / small_ms:.1f} |")


def _measure(directory: Path, size: int, lists: bool) -> dict[str, float]:
    figures: dict[str, float] = {}
    with Cluster(directory, size=1, arguments=["--no-rate-limiting", "--access", "enforce"]) as cluster:
        url, pid = cluster.addresses["n1"].url, cluster.nodes["n1"].pid
        token_file = next(directory.rglob("admin-token"))
        headers = {"authorization": f"Bearer {token_file.read_text().strip()}"}
        with httpx.Client(base_url=url, headers=headers, timeout=60, trust_env=False) as http:
            site = Site(http, url, token_file, directory, size)
            for name, action in _lists(site) if lists else _operations(site):
                _wait_until_idle(pid)
                before_us = processor_us(pid) + processor_us(os.getpid())
                action()
                figures[name] = (processor_us(pid) + processor_us(os.getpid()) - before_us) / 1000
                click.echo(f"{size:,}: {name}: {figures[name]:.0f} ms", err=True)
    return figures


def _wait_until_idle(pid: int) -> None:
    """Wait, for three seconds at most, until the node has written the history of the previous step."""
    for _ in range(30):
        before_us = processor_us(pid)
        time.sleep(0.1)
        if processor_us(pid) - before_us < IDLE_CPU_US:
            return


class Site:
    """The entrances of one node. Each method raises if its request fails."""

    def __init__(self, http: httpx.Client, url: str, token_file: Path, directory: Path, size: int) -> None:
        self.http = http
        self.url = url
        self.token_file = token_file
        self.directory = directory
        self.size = size

    def get(self, path: str) -> httpx.Response:
        return self.http.get(path).raise_for_status()

    def post(self, path: str, **body: object) -> Any:
        response = self.http.post(f"/api/{path}", json=body, headers={"x-artemis-http-errors": "true"})
        if response.is_error or "x-artemis-outcome" in response.headers:
            raise click.ClickException(f"{path}: {response.text[:500]}")
        return response.json()

    def run(self, line: str, token_file: Path | None = None) -> None:
        """Run a command, by default as an admin."""
        options = ["--server", self.url, "--token-file", str(token_file or self.token_file), "--timeout", "50s"]
        printed = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with redirect_stdout(printed), redirect_stderr(printed):
            code = tools.main([*shlex.split(line), *options])
        if code:
            printed.seek(0)
            raise click.ClickException(f"artemis {line} exited with {code}: {printed.read()[-500:]}")

    def register(self, instances: Iterable[dict[str, object]]) -> None:
        for batch in _batches(instances):
            self.post("registry/register", instances=batch)

    def read_whole(self, path: str) -> None:
        url = httpx.URL(f"/api/{path}").copy_set_param("limit", 1_000)
        count = 0
        while True:
            page = self.get(str(url)).json()
            count += len(page[path.partition("?")[0]])
            if "next" not in page:
                break
            url = url.copy_set_param("after", page["next"])
        if count < self.size // 3:  # no list has a narrower filter
            raise click.ClickException(f"{path} has only {count} rows")


def _batches(items: Iterable[dict[str, object]]) -> list[list[dict[str, object]]]:
    rows = list(items)
    return [rows[first : first + BATCH_SIZE] for first in range(0, len(rows), BATCH_SIZE)]


def _key(service_id: str, number: int) -> dict[str, object]:
    return {"region_id": "local", "service_id": service_id, "instance_id": f"instance-{number}"}


def _instance(service_id: str, number: int, network: int = 0, version: str = "1") -> dict[str, object]:
    ip = f"10.{network}.{number >> 8 & 255}.{number & 255}"
    return _key(service_id, number) | {
        "zone_id": f"zone-{number % 3}",
        "group_id": "green" if number % 2 else "blue",
        "ip": ip,
        "port": 8080,
        "url": f"http://{ip}:8080/",
        "status": "up",
        "metadata": {"version": version},
        "lease_ttl_ms": 3_600_000,
    }


def _lists(site: Site) -> Iterator[Step]:
    site.register(_instance("big", number) for number in range(site.size))
    checks = {"checks": [{"type": "ttl", "ttl_ms": 3_600_000}]}
    site.register(_instance(f"service-{number}", number) | checks for number in range(site.size))
    for path in LISTS:
        yield f"`/api/{path}`", partial(site.read_whole, path)


def _operations(site: Site) -> Iterator[Step]:
    """The steps in the order in which they must run. What happens between them is not measured."""
    site.register(_instance("big", number) for number in range(site.size))
    site.register(_instance("past", number, network=1) for number in range(site.size))
    for batch in _batches(_key("past", number) for number in range(site.size)):
        site.post("registry/unregister", instance_keys=batch)
    site.run("status")  # imports the client
    site.get("/ui/")  # compiles the templates

    yield from _traffic(site)
    yield "`why --ip` of a past instance", partial(site.run, "why --ip 10.1.0.7:8080")
    yield "console: search for a past instance", partial(site.get, "/ui/find?text=10.1.0.7:8080")
    yield "`wait --metadata`", partial(site.run, f"wait big --metadata version=1 --count {site.size // 3}")
    yield from _apply(site)
    yield from _keys(site)


def _traffic(site: Site) -> Iterator[Step]:
    def write_and_look_up(version: str) -> None:
        site.register([_instance("big", 0, version=version)])
        site.post("discovery/lookup", discovery_configs=[{"service_id": "big"}])

    write_and_look_up("2")
    yield "a write and a lookup, without a rule", partial(write_and_look_up, "3")
    yield "`rule set`", partial(site.run, "rule set big colors blue=90 green=10 --reason test")
    write_and_look_up("4")
    yield "a write and a lookup, with a rule by name", partial(write_and_look_up, "5")
    site.run("rule set big colors blue=50 green=50 --reason test")
    yield "`rule rollback`", partial(site.run, "rule rollback big colors --reason test")

    yield "`pull-out --group`", partial(site.run, "pull-out big --group green --reason test --yes")
    yield "`bring-back --group`", partial(site.run, "bring-back big --group green --all --reason test")
    group = {"group": {"service_id": "big", "group_id": "green", "all_zones": True}, "by": "ann", "reason": "test"}
    yield "`/api/pull-out` of a group", partial(site.post, "pull-out", **group)
    yield "`/api/bring-back` of a group", partial(site.post, "bring-back", **group)

    site.run("rule set big canary blue=100 green=0 --reason test")
    yield "`no_share` in a page of `/api/instances`", partial(site.get, "/api/instances?service=big")
    site.register([_instance("big", 0, version="6")])
    yield "`no_share` in `/api/services`", partial(site.get, "/api/services")

    with ArtemisClient([site.url], token=site.token_file.read_text().strip()) as client:
        shares = ShareFilter("canary", partial(client.lookup, rule=None))
        events = iter(client.watch(["big"], reloads=True))
        state = next(events)
        assert isinstance(state, WatchState)
        yield "share filter of `watch`: the state", partial(shares.state, state)
        site.register([_instance("big", 0, version="7")])
        changes = next(events)
        assert isinstance(changes, WatchChanges)
        yield "share filter of `watch`: one change", partial(shares.changes, changes)


def _apply(site: Site) -> Iterator[Step]:
    path = site.directory / "set.json"

    def define(token_prefix: str, token_count: int, key_count: int) -> None:
        tokens = [
            {"name": f"{token_prefix}-{number}", "right": "read", "secret": {"env": f"SCALING_SECRET_{number}"}}
            for number in range(token_count)
        ]
        keys = [{"key": f"set/{number}", "value": "x"} for number in range(key_count)]
        path.write_text(json.dumps({"set": "scaling", "tokens": tokens, "keys": keys}))

    token_count, key_count = site.size // 10, site.size * 4 // 10
    os.environ |= {f"SCALING_SECRET_{number}": f"secret-{number:032}" for number in range(token_count)}
    apply = f"apply -f {shlex.quote(str(path))}"
    define("old", token_count, key_count)
    yield "`apply`: create", partial(site.run, apply)
    yield "`apply`: no changes", partial(site.run, apply)
    for page in CONSOLE_PAGES:
        yield f"console: `/ui/{page}`", partial(site.get, f"/ui/{page}")
    define("new", token_count, key_count)
    yield "`apply --prune`: rename the tokens", partial(site.run, f"{apply} --prune --yes")

    # Only an admin may read tokens, so a reader plans the keys.
    reader = site.directory / "reader.token"
    reader.write_text(site.post("tokens/create", id="reader", right="read", read_keys=["set/"])["token"])
    reader.chmod(0o600)
    define("new", 0, key_count)
    yield "`apply --dry-run` with a read token", partial(site.run, f"{apply} --dry-run", reader)
    define("new", 1, 1)
    yield "`apply --prune`: delete", partial(site.run, f"{apply} --prune --yes")


def _keys(site: Site) -> Iterator[Step]:
    path = site.directory / "keys.json"
    for number, batch in enumerate(_batches({"key": f"app/{each}", "value": "x"} for each in range(site.size))):
        path.write_text(json.dumps({"set": f"keys-{number}", "keys": batch}))
        site.run(f"apply -f {shlex.quote(str(path))}")
    yield "`kv delete --prefix --dry-run`", partial(site.run, "kv delete app/ --prefix --dry-run")
    yield "`kv delete --prefix`", partial(site.run, "kv delete app/ --prefix")
