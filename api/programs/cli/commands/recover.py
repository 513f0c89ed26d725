"""``artemis recover``: bootstraps a new cluster from one member, if the old one cannot continue."""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from artemis.api.programs.cli.commands.snapshots import load_node_config, restore_data_dir
from artemis.api.programs.cli.extras import require_extra
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, hint, show, table, time_of
from artemis.api.programs.cli.progress import progress_bar

if TYPE_CHECKING:
    from artemis.api.config.settings import Config
    from artemis.registry import Registry

BACKUP = "recovered.backup"
NAME_FIELDS = ("service_id", "instance_id", "node_id", "token_id", "key", "prefix", "lock", "rule", "name", "id")
"""The fields of commands that say what a write is about. Other fields may hold secrets, and are never shown."""
SUBJECTS_SHOWN = 5


@click.command(cls=CliCommand, context_settings={"ignore_unknown_options": True})
@click.option("--confirm", metavar="CLUSTER", help="The name of the cluster, instead of typing it at the prompt.")
@click.option(
    "--discard-from",
    metavar="ENTRY",
    type=click.IntRange(1),
    help="Discard this log entry, which cannot be applied, and all later ones.",
)
@click.argument("settings", metavar="[SETTING]…", nargs=-1, type=click.UNPROCESSED)
def recover(confirm: str | None, discard_from: int | None, settings: tuple[str, ...]) -> None:
    """Bootstrap a new cluster from this stopped member after a permanent loss of quorum.

    The new cluster has this member's state. Writes that only the lost members had are lost, including deletions of
    tokens. Other members must join with empty data directories, or restore recovered.backup from this member's
    data_dir. SETTING stands for the flags of artemis-node, such as --config.

    If a log entry cannot be applied, the command changes nothing, and lists the writes that --discard-from would drop.

    Example: artemis recover --config /etc/artemis/member.toml
    """
    require_extra("server", "recover")
    from artemis.api.jobs.backups import VERSION, verify, write
    from artemis.cluster import backup
    from artemis.errors import ArtemisError, InvalidInput

    config = load_node_config(settings)
    name, data_dir = config.cluster_name, config.data_dir
    hint(f"This creates a new cluster from the state of {config.node_id} in {data_dir}. Old members cannot join it.")
    if (confirm or click.prompt(f"Type its name, {name}, to continue", err=True)) != name:
        raise CommandError(f"the name of the cluster is {name}", EXIT_USAGE)
    now_ms = int(time.time() * 1000)
    try:
        found, discarded = _read_state(config, discard_from, now_ms)
        label = backup.Label(name, config.node_id, VERSION, now_ms)
        file = data_dir / BACKUP
        with progress_bar(f"Writing {BACKUP}", is_measured=False):
            write(file, backup.encode(label, found.freeze()), verify)
        unlisted = sorted(found.members.keys() - config.peers.keys())
        del found
        gc.collect()  # the restore builds another registry
    except (ArtemisError, OSError) as exc:
        reason = exc.rule if isinstance(exc, InvalidInput) else exc
        raise CommandError(f"data_dir = {data_dir}: {reason}", EXIT_USAGE) from exc
    summary = restore_data_dir(str(file), config, replace=True)
    address = config.peers[config.node_id]
    others = ", ".join(name for name in config.peers if name != config.node_id)
    lines = [f"recovered {data_dir}: revision {summary['revision']}, digest {summary['digest']}"]
    if others and discard_from is not None:  # the other members are intact
        lines.append(f"Restore {file} on {others} with --replace, and then start all members.")
    else:
        lines.append(f"Start {config.node_id} with --peers {config.node_id}={address}.")
        lines.append("Then add the others: artemis member add")
        if others:
            lines.append(f"Or keep the peers: restore {file} on {others}, and then start all members.")
    if others and unlisted:
        lines.append(
            f"peers lacks {', '.join(unlisted)}, so it may be outdated. Before you start several members, give all of"
            " them the same peers."
        )
    if discard_from is not None:
        summary["discarded"] = discarded
        lines = [f"Gave up log entry {discard_from} and all later ones:", *_table_of(discarded), *lines]
    show(summary, lines)


def _read_state(config: Config, discard_from: int | None, now_ms: int) -> tuple[Registry, list[dict[str, Any]]]:
    """Return the member's state, and the writes that were left out of it."""
    from artemis.consensus.storage.disk import FileDisk
    from artemis.consensus.storage.restore import EntryFailed, read_survivor

    def read(before: int | None = None) -> Registry:
        # The bar for the log stays at 0 while the snapshot is loaded.
        with progress_bar("Reading the snapshot and the log") as progress:
            registry = read_survivor(
                FileDisk(config.data_dir),
                node_id=config.node_id,
                cluster=config.cluster_name,
                rng=random.SystemRandom(),
                wall_ms=now_ms,
                before=before,
                on_progress=progress.set,
            )
            progress.set(1, 1)
        return registry

    # Always try the whole log first, so that a mistyped index cannot discard entries that can be applied.
    try:
        registry = read()
    except EntryFailed as exc:
        writes = [write for index, payload in exc.unapplied for write in _writes_of(index, payload)]
        if discard_from != exc.index:
            show({"failed_entry": exc.index, "would_discard": writes}, _table_of(writes))
            advice = f"Nothing was changed. To give up the listed writes, run this with --discard-from {exc.index}"
            raise CommandError(f"{exc}. {advice}") from exc
    else:
        if discard_from is not None:
            raise CommandError("--discard-from: this member can apply its whole log. Nothing was changed", EXIT_USAGE)
        return registry, []
    # The failed entry may have changed a part of that registry, so free it and start again from the snapshot.
    gc.collect()
    return read(before=discard_from), writes


def _writes_of(index: int, payload: bytes) -> Iterator[dict[str, Any]]:
    """Describe each write of a log entry."""
    from artemis.commands import decode_entry
    from artemis.errors import DataDamaged
    from artemis.transactions import Transaction

    try:
        entry = decode_entry(payload)
    except DataDamaged:
        yield {"entry": index, "commands": ["unreadable"], "subjects": []}
        return
    for proposal in entry.proposals:
        command = proposal.command
        steps = command.steps if isinstance(command, Transaction) else (command,)
        yield {
            "entry": index,
            "time": time_of(entry.at_ms),
            "node": proposal.origin,
            "client": proposal.address,
            "request_id": proposal.request.id if proposal.request else None,
            "commands": list(dict.fromkeys(type(step).__name__ for step in steps)),
            "subjects": list(dict.fromkeys(_subjects_of(steps))),
        }


def _subjects_of(value: object) -> Iterator[str]:
    """Yield the names of the instances, keys, locks and other objects in a part of a command."""
    from msgspec import Struct, structs

    if isinstance(value, Struct):
        fields = structs.asdict(value)
        names = [name for name in map(fields.get, NAME_FIELDS) if isinstance(name, str) and name]
        if names:
            yield "/".join(names)
        yield from _subjects_of(tuple(fields.values()))
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _subjects_of(item)


def _table_of(writes: Sequence[dict[str, Any]]) -> Iterator[str]:
    columns = ("entry", "time", "node", "client", "request_id", "commands")
    rows: list[Sequence[object]] = [[*map(str.upper, columns), "SUBJECTS"]]
    for write in writes:
        subjects = write["subjects"][:SUBJECTS_SHOWN]
        if more := len(write["subjects"]) - len(subjects):
            subjects.append(f"+{more}")
        rows.append([*map(write.get, columns), subjects])
    return table(*rows)
