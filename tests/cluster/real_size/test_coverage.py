"""``test_real_size.py`` runs every command that lists, exports or restores, on more data than any size in the code."""

import re
from importlib import import_module

import click
import pytest

from artemis.api.programs.cli import tools
from tests.cluster.real_size.aged import REAL, REDUCED
from tests.cluster.real_size.comparisons import COMPARISONS
from tests.support.paths import ROOT
from tests.support.small_sizes_node import LOWERED

NEW_CLUSTERS = {"snapshot restore", "recover"}
"""These have a test of their own."""
INDEPENDENT_OF_SIZE = {
    "run, register, unregister, wait, dismiss, checks run, pull-out, release": "names what it changes or waits for",
    "canary set, canary promote, canary rollback, rule set, rule rollback, rule delete": "changes one rule",
    "lock, primary enable, primary disable, primary move, kv get, kv put": "uses one lock, election or key",
    "member add, member promote, member remove, member replace, member move, leader move": "changes one member",
    "token create, token update, token rotate, token delete, issuer add, issuer remove, whoami": "uses one credential",
    "team set, team show, team delete": "uses one team",
    "host declare, host undeclare, host end-maintenance": "changes one node",
    "host list": "tests/contract/consul/test_consul_hosts.py lists more than one page holds",
    "region export, region unexport, region import, region remove": "changes one link",
    "failover set, failover unset": "changes one policy",
    "tls init, tls issue, tls revoke, config check, config print, config reload": "uses no data of the registry",
    "member install, convert-config, xds-bootstrap, monitoring, completion": "uses no data of the registry",
    "context add, context use, context list, context remove": "uses no data of the registry",
    "kv exec": "reads like kv export; tests/cluster/coordination/test_daily_work.py exceeds a page",
    "bridge": "tests/cluster/bridge/test_bridge_*.py move more than its batches hold",
}

SIZE_NAME = re.compile(
    r"(?m)^(\w*(?:PAGE|BATCH|CHUNK|ROWS|SLICE|PIECE|SEGMENT|FINDINGS|OPERATIONS)\w*)(?:: Final)? = \d"
)
EXCEEDED_BY = {
    "rows": """
        api.programs.cli.commands.losses.BATCH_SIZE api.protocols.admin.failover.ROWS_MAX
        api.protocols.admin.failover.EFFECT_ROWS_MAX api.protocols.admin.traffic.ROWS_MAX
        api.common.coordination.limits.OPERATIONS_MAX api.common.coordination.limits.PAGE_ROWS_MAX
        api.common.coordination.limits.PAGE_CLAIMS_MAX api.service.apply.export.PAGE_ROWS_MAX
        api.service.reports.checks.ROWS_MAX api.service.reports.diagnosis.FINDINGS_MAX
        api.service.reports.inventory.ROWS_MAX api.service.slicing.HEAVY_BATCH_SIZE keys.reversals._BATCH_SIZE
        api.service.reports.inventory.INDEXED_BATCH_SIZE
    """,
    "team_names": "api.service.teams.service.PAGE_NAMES_MAX",
    "tokens": "api.service.slicing.MEDIUM_BATCH_SIZE",
    "services": "api.service.slicing.LIGHT_BATCH_SIZE",
    "instances": "consensus.digests.SCRUB_BATCH_SIZE api.service.discovery.feed.BATCH_CHANGES_MAX",
    "keys": "keys.reversals._SCAN_BATCH_SIZE",
    "key_bytes": """
        api.http.compression.SLICE_BYTES api.http.streaming.CHUNK_BYTES api.protocols.admin.traffic.ROWS_BYTES_MAX
        api.common.coordination.limits.PAGE_BYTES_MAX api.service.apply.export.PAGE_BYTES_MAX
        api.service.slicing.BATCH_BYTES common.byte_source.PIECE_BYTES snapshot.CHUNK_BYTES
    """,
    "operation_rows": "api.service.slicing.LIGHT_BATCH_SIZE",
    "tail": "consensus.storage.journal.SLICE_ENTRIES_MAX",
    "log_bytes": "consensus.storage.journal.SEGMENT_BYTES consensus.settings.APPEND_BATCH_BYTES_MAX",
}
"""The sizes that each quantity of a ``Scale`` must exceed."""
OFF_THE_PATH = {
    "api.programs.bridge api.programs.kubernetes api.programs.mirror api.service.mirror": "mirrors of other registries",
    "api.protocols.artemis api.protocols.dns api.protocols.xds api.service.consul": "protocols that no command speaks",
    "api.console": "the console",
    "api.service.history.disk api.service.history.writer": "writes of the history; see test_history_store.py",
    "api.jobs api.service.regions regions": "background jobs, and the link between regions",
    "api.load api.server api.service.access consensus.tls consensus.transport": "connections, and their scheduling",
    "api.http.compression.DECOMPRESS api.http.requests": "compressed requests, which no command sends",
    "api.service.registration api.service.checks leases": "renewals, and the reports of TTL checks",
    "client.registration client.adapters": "the calls of applications",
    "api.programs.cli.commands.readers api.protocols.admin.readers": "clients, not contents",
    "api.protocols.common.watchers": "clients, not contents",
    "api.protocols.admin.probes": "samples of /metrics",
    "api.service.outages": "dismissals by prefix, and the count of ongoing outages; test_outages.py exceeds their page",
    "api.programs.cli.commands.kv_impact": "small imports; test_large_registries.py exceeds their pages",
    "catalog.tombstones.ROWS_MAX outages.losses.ROWS_MAX": "limits of retention, beyond which rows are dropped",
    "api.config.file_reading": "reading of files; test_coordination_commands.py imports a larger one",
    "traffic.retention": "the review of rows after an upgrade",
    "formats consensus.storage.formats": "numbers of formats",
}
"""Prefixes of the sizes that these commands do not reach."""


def commands(command=tools.command, name=""):
    if not isinstance(command, click.Group):
        return [name]
    return [each for word, inner in command.commands.items() for each in commands(inner, f"{name} {word}".strip())]


def sizes():
    for folder in ("artemis", "api", "consensus", "client"):
        for path in (ROOT / folder).rglob("*.py"):
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("artemis.")
            yield from (f"{module}.{name}" for name in SIZE_NAME.findall(path.read_text("utf-8")))


def test_every_command_is_compared_with_the_record_or_cannot_depend_on_its_size():
    exempt = [name for names in INDEPENDENT_OF_SIZE for name in names.split(", ")]
    assert sorted(commands()) == sorted([*COMPARISONS, *NEW_CLUSTERS, *exempt])


def test_every_size_is_exceeded_or_off_the_path_of_the_commands():
    prefixes = tuple(prefix for names in OFF_THE_PATH for prefix in names.split())
    assert {name for name in sizes() if not name.startswith(prefixes)} == set(" ".join(EXCEEDED_BY.values()).split())


@pytest.mark.parametrize("scale", [REDUCED, REAL], ids=["reduced", "real"])
def test_the_contents_exceed_the_sizes(scale):
    for quantity, names in EXCEEDED_BY.items():
        for path in (f"artemis.{name}" for name in names.split()):
            module, _, name = path.rpartition(".")
            size = getattr(import_module(module), name)
            assert getattr(scale, quantity) > (LOWERED.get(path, size) if scale == REDUCED else size), path
