"""``artemis snapshot``: saves, inspects and restores backups of the cluster's state.

``save`` streams the backup, so it takes less than 100 MB of memory. It verifies only the checksum, and therefore also
works with a cluster of a later version. ``inspect`` and ``restore`` decode the whole state.
"""

from __future__ import annotations

import gc
import os
import random
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from http import HTTPStatus
from itertools import chain, count
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import click
from msgspec.structs import asdict

from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import http, servers
from artemis.api.programs.cli.extras import require_extra
from artemis.api.programs.cli.options import CliGroup
from artemis.api.programs.cli.output import (
    EXIT_FORBIDDEN,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    TOKEN_ADVICE,
    CommandError,
    hint,
    printable,
    show,
    time_of,
    warn,
)
from artemis.api.programs.cli.progress import DELAY_S, progress_bar
from artemis.api.programs.cli.streams import (
    FILE_OR_DASH,
    STANDARD,
    binary_stdout,
    input_name,
    open_source,
    output_name,
    source_of,
)

if TYPE_CHECKING:  # imported lazily, to keep --help fast
    import httpx

    from artemis.api.config.settings import Config
    from artemis.cluster.backup import Backup, Member, Summary

PREVIOUS_DATA_DIR = "before-recovery"
TOKENS_WARNING = (
    "the backup contains {}. Any that was deleted or replaced after the backup is valid again:"
    " check artemis token list after the start."
)


@click.group("snapshot", cls=CliGroup)
def snapshot() -> None:
    """Back up the cluster, or restore a backup into a new one.

    Example: artemis snapshot save artemis.backup
    """


@snapshot.command()
@click.argument("file", type=FILE_OR_DASH)
@click.option("--stale", is_flag=True, help="Save the node's local state, even without a leader.")
def save(file: str, stale: bool) -> None:
    """Save the state of the cluster in FILE, and verify the file.

    FILE contains all instances, all keys with their values, and the hashes of all tokens. Only its owner can read it.
    With -, the backup goes to standard output and its summary to standard error.

    Example: artemis snapshot save artemis.backup --token-file /var/lib/artemis/admin-token
    """
    summary = _download(file, "stale" if stale else "linearizable")
    facts = f"revision {summary['revision']}, {summary['size_bytes']} bytes, digest {summary['digest']}"
    name = "to standard output" if file == STANDARD else file
    show(summary, [f"saved {name}: {facts}"], stderr=file == STANDARD)


@snapshot.command()
@click.argument("file", type=FILE_OR_DASH)
def inspect(file: str) -> None:
    """Summarize the backup FILE, or - for standard input. The exit code is 1 if it is damaged.

    Example: artemis snapshot inspect artemis.backup
    """
    from artemis.cluster import backup

    found, size_bytes = read_backup(file)
    summary = _describe(backup.summarize(found.label, found.registry), size_bytes)
    lines = [f"{name:<18}{printable(str(value))}" for name, value in summary.items()]
    for name, votes in (("voters", True), ("learners", False)):
        if listed := _peers(each for each in found.members if each.votes == votes):
            lines.append(f"{name:<18}{printable(listed)}")
    if found.members:
        summary["members"] = [asdict(each) for each in found.members]
    show(summary, lines)


def _peers(members: Iterable[Member]) -> str:
    """Format members as the setting ``peers`` does. A node without ``raft_listen`` has no address."""
    return ",".join(f"{each.node_id}={each.address or 'HOST:PORT'}" for each in members)


@snapshot.command(context_settings={"ignore_unknown_options": True})
@click.argument("file", type=FILE_OR_DASH)
@click.argument("settings", metavar="[SETTING]…", nargs=-1, type=click.UNPROCESSED)
@click.option("--replace", is_flag=True, help=f"Move existing data into {PREVIOUS_DATA_DIR} in data_dir first.")
@click.option("--force", is_flag=True, help="Restore although peers does not name the backup's voters.")
def restore(file: str, replace: bool, force: bool, settings: tuple[str, ...]) -> None:
    """Initialize a member of a new cluster from the backup FILE, or - for standard input.

    Restore the same FILE on each member, then start all of them. SETTING stands for the flags of artemis-node, such as
    --config. The data_dir must be empty, unless --replace is given. Tokens that were deleted after the backup become
    valid again. The setting peers must name the backup's voters, at any addresses, unless --force is given.

    Example: artemis snapshot restore artemis.backup --config /etc/artemis/member.toml
    """
    require_extra("server", "snapshot restore")
    config = load_node_config(settings)
    report_restore(restore_data_dir(file, config, replace=replace, force=force), config, "Then start all members.")


def report_restore(summary: dict[str, object], config: Config, next_step: str) -> None:
    """Print the result of ``restore_data_dir``, and what remains to be done."""
    others = ", ".join(name for name in config.peers if name != config.node_id)
    lines = [f"restored {config.data_dir}: revision {summary['revision']}, digest {summary['digest']}"]
    if others:
        lines.append(f"Restore the same file on {others} too. {next_step}")
    warnings = [TOKENS_WARNING.format(counted(cast(int, summary["tokens"]), "token"))] if summary["tokens"] else []
    show({**summary, "warnings": warnings}, lines)
    for warning in warnings:
        warn(warning)


def load_node_config(settings: tuple[str, ...]) -> Config:
    """Load a member's configuration from ``artemis-node`` flags and the environment."""
    from artemis.api.config.rules import check_relative_paths
    from artemis.api.config.sources import complete, read
    from artemis.api.config.table import ConfigError
    from artemis.api.programs.cli import node

    flags = node.command().make_context(node.PROGRAM, list(settings)).params
    file, _ = flags.pop("config_file"), flags.pop("rejoin")
    try:
        given = read(flags, os.environ, file)
        check_relative_paths(given)
        return complete(given)
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc


def restore_data_dir(file: str, config: Config, *, replace: bool = False, force: bool = False) -> dict[str, object]:
    """Initialize a member's data directory from the backup ``file``, verify it, and return a summary.

    With ``replace``, existing data is moved aside once the backup has proved readable, and put back after a failure.
    ``force`` allows other ``peers`` than the backup's voters.
    """
    from artemis.cluster import backup
    from artemis.cluster.upgrade_hold import hold_for, too_late
    from artemis.consensus.storage.disk import FileDisk
    from artemis.consensus.storage.restore import restore as write
    from artemis.errors import ArtemisError, InvalidInput

    found, _ = read_backup(file, spool_dir=config.data_dir)
    voters = [each for each in found.members if each.votes]
    if voters and {each.node_id for each in voters} != set(config.peers) and not force:
        raise CommandError(
            f"peers names {', '.join(config.peers)}, which are not the backup's voters. The cluster forms only if all"
            f' members have the same list: set peers = "{_peers(voters)}". To restore into other members, give all of'
            " them the same peers, and add --force",
            EXIT_USAGE,
        )
    digest = backup.digest(found.registry)
    former_version = hold_for(found.registry.log_format)
    beginning = backup.initial_state(found, config.held_format)
    migrated_digest = backup.digest(found.registry)  # a newer format may store the same data differently
    del found
    gc.collect()  # reading back builds a second registry, and the machine may have room for only one
    try:
        with (
            _previous_data_moved(config.data_dir) if replace else nullcontext() as previous,
            progress_bar("Writing and verifying the data", is_measured=False),
        ):
            registry = write(
                FileDisk(config.data_dir),
                beginning,
                node_id=config.node_id,
                cluster=config.cluster_name,
                rng=random.SystemRandom(),
                wall_ms=int(time.time() * 1000),
            )
            if backup.digest(registry) != migrated_digest:
                raise CommandError(f"data_dir = {config.data_dir}: differs from {file} after it was written")
    except InvalidInput as exc:
        advice = "; --replace moves the existing data aside" if exc.field == "data_dir" else ""
        raise CommandError(f"data_dir = {config.data_dir}: {exc.rule}{advice}", EXIT_USAGE) from exc
    except (ArtemisError, OSError) as exc:
        raise CommandError(f"data_dir = {config.data_dir}: {exc}", EXIT_USAGE) from exc
    if previous is not None:
        hint(f"The previous data is in {previous}.")
    if warning := too_late(config.held_format, registry.log_format):
        warn(warning)
    elif config.upgrade_hold:
        hint(f"Version {config.upgrade_hold} can open this data. Give all members the same upgrade_hold.")
    elif former_version:
        warn(
            f"Without upgrade_hold, the data now has log format {registry.log_format}, so you cannot roll back to "
            f"version {former_version}. To keep that possible, restore {'the backup' if file == STANDARD else file} "
            f"again with --replace --upgrade-hold {former_version} before you start a member."
        )
    return {
        "data_dir": str(config.data_dir),
        "node_id": config.node_id,
        "revision": registry.revision,
        "digest": digest,
        "tokens": len(registry.tokens),
    }


@contextmanager
def _previous_data_moved(data_dir: Path) -> Iterator[Path | None]:
    """Move a member's data into a new subdirectory, and yield its path. Raises ``OSError``, as for a running member.

    If the block fails, the data is put back. A repeated ``recover`` would otherwise start from a half-written state.
    """
    previous = None
    with _locked_data(data_dir) as names:
        if names:
            numbered = (data_dir / f"{PREVIOUS_DATA_DIR}-{number}" for number in count(2))
            previous = next(path for path in chain([data_dir / PREVIOUS_DATA_DIR], numbered) if not path.exists())
            previous.mkdir(0o700)
            for name in names:
                (data_dir / name).rename(previous / name)
    try:
        yield previous
    except BaseException:
        if previous is not None:
            _put_back(previous, data_dir)
        raise


def _put_back(previous: Path, data_dir: Path) -> None:
    try:
        with _locked_data(data_dir) as names:
            for name in names:
                (data_dir / name).unlink()
            for path in list(previous.iterdir()):
                path.rename(data_dir / path.name)
            previous.rmdir()
    except OSError as exc:
        warn(f"the previous data is in {previous}, and could not be put back: {exc}")


@contextmanager
def _locked_data(data_dir: Path) -> Iterator[list[str]]:
    """Lock a data directory, and yield the names of the files with its Raft state. Raises ``OSError``."""
    from artemis.consensus.storage.disk import FileDisk
    from artemis.consensus.storage.restore import OURS

    disk = FileDisk(data_dir)
    disk.lock()
    try:
        yield [name for name in disk.names() if name.startswith(OURS)]
    finally:
        disk.unlock()


def _download(file: str, consistency: str) -> dict[str, object]:
    """Save the backup from the first member that provides one, and return its description."""
    import httpx

    from artemis.client.connection.transport_errors import classify_failure
    from artemis.errors import DataDamaged

    failures: list[str] = []
    exit_code = EXIT_UNAVAILABLE
    headers = {"x-artemis-consistency": consistency}
    stdout = binary_stdout() if file == STANDARD else None
    for url in servers():
        has_begun = False
        try:
            with http() as client, client.stream("GET", f"{url.rstrip('/')}/api/snapshot", headers=headers) as response:
                if has_begun := response.status_code == httpx.codes.OK:
                    return _save_to_file(response, Path(file)) if stdout is None else _save_to_stream(response, stdout)
                response.read()
                failures.append(f"{url}: {response.json()['message']}{_advice(response, consistency)}")
                if response.status_code in (httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN):
                    exit_code = EXIT_FORBIDDEN
        except (httpx.HTTPError, httpx.InvalidURL, DataDamaged, ValueError, KeyError) as exc:
            is_transport = isinstance(exc, httpx.TransportError) and not has_begun
            failures.append(f"{url}: {classify_failure(exc, url).reason if is_transport else exc}")
            if has_begun and stdout is not None:  # another member's backup would be appended to this one
                failures.append("the output is incomplete, so discard it")
                break
        except OSError as exc:
            raise CommandError(f"{output_name(file)}: {exc.strerror or exc}", EXIT_USAGE) from exc
    raise CommandError("; ".join(failures), exit_code)


def _advice(response: httpx.Response, consistency: str) -> str:
    """The options that may help after a node has refused a download, to follow the node's message."""
    if response.headers.get("x-artemis-reason") == "tls-required":
        return " with --cacert"
    if response.status_code == HTTPStatus.UNAUTHORIZED:
        return TOKEN_ADVICE
    if response.status_code == HTTPStatus.SERVICE_UNAVAILABLE and consistency != "stale":
        return "; --stale saves its local state"
    return ""


def _summary_in(response: httpx.Response) -> Summary:
    """Return the summary that the node sends with a backup. Raises ``ValueError`` if a proxy has dropped it."""
    import msgspec

    from artemis.api.jobs.backups import SUMMARY_HEADER
    from artemis.cluster.backup import Summary

    if SUMMARY_HEADER not in response.headers:
        raise ValueError(f"the response lacks the header {SUMMARY_HEADER}")
    return msgspec.json.decode(response.headers[SUMMARY_HEADER], type=Summary)


def _save_to_file(response: httpx.Response, path: Path) -> dict[str, object]:
    from artemis.api.jobs.backups import verify, write

    summary = _summary_in(response)

    def check(written: BinaryIO) -> dict[str, object]:
        size_bytes = source_of(written).size
        verify(written)
        return _describe(summary, size_bytes)

    if path.exists() and not path.is_file():  # a rename would replace the device or pipe itself
        raise CommandError(f"{path}: is not a regular file; - writes to standard output", EXIT_USAGE)
    return write(path, response.iter_bytes(), check)


def _save_to_stream(response: httpx.Response, stream: BinaryIO) -> dict[str, object]:
    from artemis.cluster import backup
    from artemis.errors import DataDamaged

    summary, size_bytes = _summary_in(response), 0

    def copied() -> Iterator[bytes]:
        nonlocal size_bytes
        for piece in response.iter_bytes():
            stream.write(piece)
            size_bytes += len(piece)
            yield piece

    if not backup.has_valid_checksum(copied()):
        raise DataDamaged("the backup is damaged or incomplete: its checksum does not match")
    stream.flush()
    return _describe(summary, size_bytes)


def read_backup(file: str, spool_dir: Path | None = None) -> tuple[Backup, int]:
    """Decode a backup. Returns it with its size in bytes."""
    from artemis.cluster import backup
    from artemis.errors import DataDamaged

    name = input_name(file)
    try:
        with (
            open_source(file, backup.MAGIC, spool_dir) as source,
            progress_bar("Reading the backup", delay_s=DELAY_S) as progress,
        ):
            read_bytes = 0

            def read_at(offset: int, length: int) -> bytes | memoryview:
                nonlocal read_bytes
                read_bytes += length
                progress.set(read_bytes, 2 * source.size)  # once for the checksum, and once to decode it
                return source.read_at(offset, length)

            return backup.decode(source._replace(read_at=read_at)), source.size
    except OSError as exc:
        raise CommandError(f"{exc.filename or name}: {exc.strerror}", EXIT_USAGE) from exc
    except DataDamaged as exc:
        raise CommandError(f"{name}: {exc}") from exc


def _describe(summary: Summary, size_bytes: int) -> dict[str, object]:
    label = summary.label
    return {
        "cluster": label.cluster,
        "node_id": label.node_id,
        "version": label.version,
        "saved_at": time_of(label.at_ms),
        "revision": summary.revision,
        "lease_clock_ms": summary.lease_clock_ms,
        "size_bytes": size_bytes,
        "digest": summary.digest,
        **summary.counts,
    }
