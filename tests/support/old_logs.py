"""Clusters with the recorded logs of old formats. ``recorded/README.md`` says what each one holds."""

import gzip
from pathlib import Path

import msgspec

from artemis.commands import LOG_FORMAT, decode_entry
from artemis.registry import Registry
from tests.support.loopback import LoopbackCluster

DIRECTORY = Path(__file__).with_name("recorded")
SUFFIX = ".msgpack.gz"
NAMES = sorted(path.name.removesuffix(SUFFIX) for path in DIRECTORY.glob(f"*{SUFFIX}"))


def recording(name):
    return msgspec.msgpack.decode(gzip.decompress((DIRECTORY / f"{name}{SUFFIX}").read_bytes()))


def replayed(name):
    """A cluster that has applied a recorded log, and still has its format."""
    recorded = recording(name)
    last = decode_entry(recorded["log"][-1])
    cluster = LoopbackCluster(*recorded["members"], log_format=last.format)
    cluster.log, cluster.clock_ms = recorded["log"], last.clock_ms
    for node in cluster.nodes.values():
        node._registry, node._seq = Registry(), len(cluster.log)
    cluster.spread()
    return cluster


def upgrade(cluster):
    """Let a cluster enter the newest format and finish its migrations, and return it."""
    cluster.log_format = LOG_FORMAT
    cluster.advance(0)
    while cluster["n1"].registry.unfinished:
        cluster.advance(0)
    return cluster


def upgraded(name):
    """A cluster that has upgraded a recorded log."""
    return upgrade(replayed(name))
