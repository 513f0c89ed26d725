"""``artemis convert-config``."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click

from artemis.api.config.file_reading import read_file
from artemis.api.programs.cli.extras import require_extra
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import show
from artemis.api.programs.cli.streams import FILE_OR_DASH, STANDARD
from artemis.api.programs.repeatable_options import repeatable_option

if TYPE_CHECKING:
    from artemis.api.programs.cli.convert.draft import Draft

_PATH = click.Path(path_type=Path)


@click.command("convert-config", cls=CliCommand, short_help="Convert the settings of the Java or Rust server.")
@click.argument("source", metavar="INPUT", type=_PATH)
@click.argument("target", metavar="OUTPUT", type=FILE_OR_DASH)
@repeatable_option("--also", type=_PATH, help="Another .properties file of the same server.")
@click.option("--advertise", metavar="URL", help="URL at which clients reach this node.")
@click.option(
    "--access",
    type=click.Choice(("enforce", "warn")),
    help="Whether clients need tokens. Required unless the node listens on loopback.",
)
@click.option("--secret-file", metavar="PATH", help="File with the secret all members share.")
@click.option(
    "--raft-port-offset", type=int, metavar="N", help="Added to each member's HTTP port to get its Raft port."
)
@click.option("--force", is_flag=True, help="Overwrite OUTPUT.")
def convert_config(
    source: Path,
    target: str,
    also: tuple[Path, ...],
    advertise: str | None,
    access: str | None,
    secret_file: str | None,
    raft_port_offset: int | None,
    force: bool,
) -> None:
    """Convert the settings of the Java or Rust server into a file for artemis-node.

    INPUT is a .properties file of a Java server or a .toml file of the Rust server. A Java server has two files:
    application.properties and --also artemis.properties. With - as OUTPUT, the settings go to standard output.

    Example: artemis convert-config application.properties member.toml --also artemis.properties --access enforce
    """
    require_extra("server", "convert-config")
    # Imported here because they load the settings table, which would slow down every other command.
    from artemis.api.config.addresses import Url
    from artemis.api.programs.cli.convert.draft import ConvertError, Draft
    from artemis.api.programs.cli.convert.java import convert_java, read_properties
    from artemis.api.programs.cli.convert.rust import convert_rust

    draft = Draft(str(source))
    try:
        url = Url(advertise) if advertise is not None else None
        files = [read_file(path) for path in (source, *also)]
        if source.suffix.lower() == ".toml":
            if also:
                raise ConvertError(f"--also {also[0]}: only .properties files can be combined")
            convert_rust(draft, files[0], url, raft_port_offset)
        elif source.suffix.lower() == ".properties":
            keys: dict[str, str] = {}
            for path, data in zip((source, *also), files, strict=True):
                try:
                    keys |= read_properties(data)
                except ValueError as exc:
                    raise ConvertError(f"{path}: {exc}") from exc
            convert_java(draft, keys, url, raft_port_offset)
        else:
            raise ConvertError(f"{source}: must end in .properties (Java server) or .toml (Rust server)")
        text = draft.finish(secret_file, access)
        if target != STANDARD and Path(target).exists() and any(path.samefile(target) for path in (source, *also)):
            raise ConvertError(f"{target}: is the INPUT")
        with click.open_file(target, "w" if force else "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError as exc:
        raise ConvertError(f"{target}: exists; --force overwrites it") from exc
    except OSError as exc:
        raise ConvertError(f"{exc.filename}: {exc.strerror}") from exc
    except ValueError as exc:
        raise ConvertError(f"{source}: {exc}") from exc
    show(draft.report(), [_summary(draft, target, text)], stderr=target == STANDARD)


def _summary(draft: Draft, target: str, text: str) -> str:
    left = [f"  {key}: {reason}" for key, reason in draft.skipped.items()]
    remarks = [f"  {remark}" for remark in draft.remarks]
    notes = [
        *(["not converted:", *left, ""] if left else []),
        *(["remarks:", *remarks, ""] if remarks else []),
    ]
    if target == STANDARD:
        return "\n".join(notes)
    return "\n".join([f"{target}:", text, *notes, f"Start the node with: artemis-node --config {shlex.quote(target)}"])
