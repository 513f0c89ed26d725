"""``artemis recover``: a new cluster from one member, after a majority was lost for good."""

from __future__ import annotations

import random
import time
from pathlib import Path

import click

from artemis.api.cli.options import Command
from artemis.api.cli.output import EXIT_USAGE, Failure, hint, show
from artemis.api.cli.snapshots import begin_with, config_of

BACKUP = "recovered.backup"
FORMER = "before-recovery"


@click.command(cls=Command, context_settings={"ignore_unknown_options": True})
@click.option("--confirm", metavar="CLUSTER", help="The name of the cluster. Without it you are asked.")
@click.argument("settings", metavar="[SETTING]…", nargs=-1, type=click.UNPROCESSED)
def recover(confirm: str | None, settings: tuple[str, ...]) -> None:
    """Make a new cluster of this stopped member, after a majority was lost for good.

    It has all that this member has. Writes that only the lost members had are gone. The others must join it with empty
    data directories. SETTING: the flags with which artemis-node is started, such as --config.

    Example: artemis recover --config /etc/artemis/member.toml
    """
    from artemis import backup
    from artemis.api.jobs.backups import VERSION, write
    from artemis.consensus.storage.disk import FileDisk
    from artemis.consensus.storage.restore import OURS, read_survivor
    from artemis.errors import ArtemisError, InvalidInput

    config = config_of(settings)
    name, data_dir = config.cluster_name, config.data_dir
    hint(f"A new cluster begins with what {config.node_id} has in {data_dir}. Members of the former one cannot join.")
    if (confirm or click.prompt(f"Type its name, {name}, to go on", err=True)) != name:
        raise Failure(f"the name of the cluster is {name}", EXIT_USAGE)
    now_ms = int(time.time() * 1000)
    try:
        found = read_survivor(
            FileDisk(data_dir), node_id=config.node_id, cluster=name, rng=random.SystemRandom(), wall_ms=now_ms
        )
        label = backup.Label(name, config.node_id, VERSION, now_ms)
        file = data_dir / BACKUP
        write(file, backup.encode(label, found.freeze()), lambda aside: backup.decode(aside.read_bytes()))
        _put_aside(data_dir, OURS)
    except (ArtemisError, OSError) as exc:
        reason = exc.rule if isinstance(exc, InvalidInput) else exc
        raise Failure(f"data_dir = {data_dir}: {reason}", EXIT_USAGE) from exc
    about = begin_with(file, config)
    address = config.peers[config.node_id]
    show(
        about,
        [
            f"recovered {data_dir}: revision {about['revision']}, digest {about['digest']}",
            f"Start {config.node_id} with --peers {config.node_id}={address} --no-bootstrap.",
            "Then add the others: artemis member add",
        ],
    )


def _put_aside(data_dir: Path, ours: tuple[str, ...]) -> None:
    """Keep the former data. If this is interrupted, restore ``BACKUP`` when the rest is moved too."""
    former = data_dir / FORMER
    former.mkdir()
    for path in sorted(data_dir.iterdir()):
        if path.name.startswith(ours):
            path.rename(former / path.name)
