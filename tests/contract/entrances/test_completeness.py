"""Every write of every entrance has a row in the table. A new one fails here until it has a row."""

import click

from artemis.api.console.actions import ACTIONS
from artemis.api.http.routing import ApiRoute, walk
from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient
from artemis.commands import LOG_FORMAT
from tests.contract.entrances.table import ROWS
from tests.support.entrances import Site, command_of

FOREIGN_ROUTES = ("/api/management/", "/api/replication/")
"""Only Java's and Rust's own clients and members call these, as only Consul's and Eureka's call their routes."""

READING_COMMANDS = """
    status, services, instances, machines, find, describe, why, history, outages, lost, checks, checks list, watch,
    wait, listeners, traffic, export, primary list, kv history, kv get, kv list, kv watch, kv exec, kv export,
    member list, snapshot save, debug, token list, issuer list, whoami, team list, team show, region list,
    failover list, host list
"""
COMMANDS_ON_FILES = """
    member install, snapshot inspect, snapshot restore, recover, tls init, tls issue, tls revoke, config check,
    context add, context use, context list, context remove, config print, convert-config, xds-bootstrap,
    monitoring, completion
"""
LONG_RUNNING_COMMANDS = "run, lock, bridge"
"""They write through the Python client, for as long as a program or a migration runs."""

READING_METHODS = """
    close, follow, from_env, history, local_instance, lookup, members, services, watch, why, keys, keys.follow,
    keys.get, keys.history, keys.list, keys.watch
"""
WRITING_METHODS = {
    "pull_out": "pull-out",
    "bring_back": "bring-back",
    "register": "registry/register",
    "register_all": "registry/register",
    "session": "sessions/create",
    "lock": "locks/acquire",
    "campaign": "locks/acquire",
    "keys.put": "keys/put",
    "keys.delete": "keys/delete",
    "keys.delete_prefix": "keys/delete",
    "keys.transaction": "keys/transaction",
    "keys.undo": "keys/undo",
    "keys.restore": "keys/restore",
    "keys.purge": "keys/purge",
}
"""The route of each. ``request`` sends what its caller has written."""


def names(*lists):
    return {" ".join(name.split()) for text in lists for name in text.split(",")}


def commands_in(command, path=()):
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield " ".join(path)
    for name, child in getattr(command, "commands", {}).items():
        yield from commands_in(child, (*path, name))


def test_every_route_that_writes_has_a_row(tmp_path):
    paths = {
        path.removesuffix(".json")
        for path, route in walk(Site(LOG_FORMAT, tmp_path).app.routes)
        if isinstance(route, ApiRoute) and route.operation.writes and path.startswith("/api/")
    }
    assert {each for each in paths if not each.startswith(FOREIGN_ROUTES)} == {f"/api/{row.http.path}" for row in ROWS}


def test_every_command_that_writes_has_a_row():
    writing = set(commands_in(tools.command)) - names(READING_COMMANDS, COMMANDS_ON_FILES, LONG_RUNNING_COMMANDS)
    assert writing == {command_of(row.command)[0] for row in ROWS if row.command}


def test_every_method_that_writes_has_a_row():
    with ArtemisClient(["http://node.test"]) as client:
        methods = {*dir(client), *(f"keys.{name}" for name in dir(client.keys))}
    public = {name for name in methods if not name.removeprefix("keys.").startswith("_")}
    assert public - names(READING_METHODS) == {*WRITING_METHODS, "request"}
    assert set(WRITING_METHODS.values()) <= {row.http.path for row in ROWS if row.python}


def test_every_form_has_a_row():
    assert ACTIONS.keys() == {row.console.action for row in ROWS if row.console}
