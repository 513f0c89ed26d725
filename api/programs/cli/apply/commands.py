"""The command lines of ``artemis apply`` and ``artemis export``. Parsers are imported late, to keep ``--help`` fast."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from artemis.api.common.text import counted
from artemis.api.programs.cli import api_client
from artemis.api.programs.cli.changes import user_name
from artemis.api.programs.cli.options import CliCommand, options, service_prefix, single_option
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, hint, printable, show, warn
from artemis.api.programs.cli.progress import DELAY_S, progress_bar
from artemis.api.programs.cli.streams import STANDARD, input_name, read_input
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.api.programs.cli.apply.files import FileSet


def _set_name(text: str) -> str:
    from artemis.api.common.apply.definitions import SetName

    try:
        return msgspec.convert(text.strip(), SetName)
    except msgspec.ValidationError:
        raise click.BadParameter("must be up to 100 letters, digits and . _ / -, the first a letter or digit") from None


def _print_schema(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given:
        from artemis.api.programs.cli.apply.schema import json_schema

        click.echo(json.dumps(json_schema(), indent=2))
        context.exit()


@click.command(cls=CliCommand, short_help="Make the cluster match TOML, YAML or JSON files.")
@repeatable_option(
    "--file",
    "-f",
    "paths",
    metavar="PATH",
    required=True,
    help="A file, a directory to read recursively, or - for standard input.",
)
@click.option("--check", is_flag=True, help="Only validate the files, without a cluster or their variables.")
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only show the difference. The exit code is 1 if there is one. A token that can read the objects is enough.",
)
@click.option("--prune", is_flag=True, help="Delete the objects that this set owns and its files no longer define.")
@click.option(
    "--prune-all", is_flag=True, help="Prune even if the files are empty, incomplete or unrelated to the set."
)
@click.option("--yes", "-y", is_flag=True, help="Let --prune delete although the files look incomplete.")
@click.option(
    "--force",
    is_flag=True,
    help="Keep the stored value where a variable is empty or unset, accept a carriage return in a variable, "
    "give most of a rule's weight to unknown groups, make a revoked secret valid again, and make the changes to "
    "tokens and issuers that their own commands make only with --force.",
)
@single_option(
    "--set",
    "set_name",
    metavar="NAME",
    type=_set_name,
    strict=True,
    help="The name of the set. [default: the field 'set' in the files, else the name of the first PATH]",
)
@click.option("--adopt", is_flag=True, help="Take ownership of existing objects that the files define.")
@click.option("--reason", metavar="TEXT", default="", help="The reason, such as a commit, for the history.")
@click.option("--by", metavar="NAME", help="Your name, for the history. [default: your user name]")
@click.option(
    "--schema", is_flag=True, is_eager=True, expose_value=False, callback=_print_schema, help="Print the JSON Schema."
)
def apply(
    paths: tuple[str, ...], set_name: str | None, by: str | None, check: bool, yes: bool, force: bool, **flags: Any
) -> int:
    """Create and update instances, rules, primaries, failover policies, keys, teams, issuers and tokens from files.

    All files are validated first: if one has an error, nothing changes. The files of one apply form a set, and the
    cluster records which objects each set has created.

    Example: artemis apply -f configs/apply --dry-run
    """
    from artemis.api.common.apply.definitions import Objects
    from artemis.api.common.apply.messages import ApplyRequest
    from artemis.api.programs.cli.apply.run import Run

    if check and flags["dry_run"]:
        raise click.UsageError("--check needs no cluster, so it excludes --dry-run")
    files = _read_files(
        paths, {} if check else os.environ, set_name, prune=flags["prune"], prune_all=flags["prune_all"]
    )
    flags["prune"] = flags["prune"] or flags["prune_all"]
    name = files.names["set"].value if "set" in files.names else set_name
    if name is None:
        name = _default_name(paths[0])
        if flags["prune"]:
            # The default name is not unique: two teams may both have a directory named config, and would prune each
            # other's objects.
            raise click.UsageError(
                f"--prune requires the name of the set, in --set or in the field set of a file. Without one, these "
                f"files were applied as the set {name!r}, like any others in a file or directory of that name"
            )
    if check:
        count = len(files.sources)
        show({"set": name, "objects": count}, [f"set {name}: {counted(count, 'object')}, no errors"])
        return 0
    objects = Objects(**files.definitions)  # type: ignore[arg-type]
    if "tokens" in files.empty_sections and not files.sources and not flags["prune_all"]:
        flags["no_tokens"] = True
    request = ApplyRequest(set=name, objects=objects, by=by or user_name(), **flags)
    return Run(files, request, yes=yes, force=force).execute()


def _read_files(
    paths: Sequence[str], environment: Mapping[str, str], set_name: str | None, *, prune: bool, prune_all: bool
) -> FileSet:
    """Parse and validate the files, and print their warnings. Raises ``CommandError``."""
    from artemis.api.programs.cli.apply.files import FileError, FileSet
    from artemis.api.programs.cli.apply.run import fail_with
    from artemis.api.programs.cli.apply.scanning import FILE_BYTES_MAX

    if not all(paths):  # an unset shell variable must not mean the current directory
        raise click.BadParameter("must not be empty", param_hint="--file")
    stdin = read_input(STANDARD, FILE_BYTES_MAX) if STANDARD in paths else None
    with progress_bar("Reading the files", is_measured=False, delay_s=DELAY_S):
        files = FileSet([Path(each) for each in paths if each != STANDARD], environment, stdin)
    for ignored in files.ignored[:10]:
        warn(f"{ignored} is ignored, because it does not end in .toml, .yaml, .yml or .json.")
    for warning in files.warnings:
        warn(str(warning))
    if (named := files.names.get("set")) and set_name not in (None, named.value):
        files.errors.append(named.source.error("", f"is {named.value!r}, but --set is {set_name!r}"))
    for file in files.blank:
        if prune_all:
            break
        if file == input_name(STANDARD):
            files.errors.append(FileError(file, None, "", "is empty; did the command that writes it fail?"))
        elif prune:
            message = "is empty, and may have lost its content; delete it before pruning"
            files.errors.append(FileError(file, None, "", message))
    if files.errors:
        fail_with(files.errors)
    if not files.files and not prune_all:
        raise CommandError(f"{', '.join(paths)}: has no TOML, YAML or JSON file; nothing was changed", EXIT_USAGE)
    return files


def _default_name(path: str) -> str:
    if path == STANDARD:
        return "stdin"
    absolute = Path(os.path.abspath(path))
    name = absolute.name if absolute.is_dir() else absolute.stem
    return re.sub(r"[^A-Za-z0-9._-]+", "-", name).lstrip("._-")[:100] or "default"


@click.command(cls=CliCommand, short_help="Write files for apply from the running cluster.")
@click.argument("directory", required=False, type=click.Path(path_type=Path, file_okay=False, allow_dash=True))
@click.option("--format", "format_name", type=click.Choice(["toml", "yaml", "json"]), help="[default: toml]")
@repeatable_option(
    "--service",
    "services",
    metavar="PREFIX",
    type=service_prefix,
    help="Only services with this prefix.",
)
@repeatable_option("--keys", "key_prefixes", metavar="PREFIX", help="Only keys with this prefix.")
@single_option(
    "--set", "set_name", metavar="NAME", type=_set_name, strict=True, help="The set name to write into the files."
)
@click.option(
    "--with-values", is_flag=True, help="Write the values of keys and URLs that came from variables, not references."
)
@click.option("--with-access", is_flag=True, help="Also write the issuers and tokens, without secrets. For admins.")
def export(
    directory: Path | None,
    format_name: str | None,
    services: tuple[str, ...],
    key_prefixes: tuple[str, ...],
    set_name: str | None,
    with_values: bool,
    with_access: bool,
) -> None:
    """Write the permanent instances, rules, primaries, failover policies, keys and teams as files for artemis apply.

    DIRECTORY gets a file for each kind. Without it, or with -, one file goes to stdout. With --service or --keys, only
    what they name is exported. Check headers, check URLs with a query, and values that came from environment variables
    are written as references to variables.

    Example: artemis export registry --format yaml --service orders --keys config/orders/
    """
    from artemis.api.common.apply.definitions import SECTIONS
    from artemis.api.programs.cli.apply import formats
    from artemis.api.programs.cli.apply.export import Export

    if str(directory) == STANDARD:
        directory = None
    format_name = format_name or ("json" if options().json else "toml")
    if (
        directory is not None
        and directory.is_dir()
        and any(it.suffix in formats.SUFFIXES for it in directory.iterdir())
    ):
        raise CommandError(f"{directory}: already has definitions; choose a new directory", EXIT_USAGE)
    api_client.need_leader()
    api_client.allow_long_requests()
    collected = Export()
    for section in SECTIONS:
        if section in ("issuers", "tokens"):
            prefixes = [""] if with_access else []
        elif not services and not key_prefixes:
            prefixes = [""]
        elif section == "teams":
            prefixes = []
        else:
            prefixes = list(key_prefixes) if section == "keys" else [prefix.lower() for prefix in services]
        for page in _read_section(section, prefixes):
            collected.add(section, page)
            for sentence in page["skipped"]:
                warn(f"Left out {sentence}.")
    found = collected.finish(with_values=with_values)
    head = {} if set_name is None else {"set": set_name}

    if directory is None:
        click.echo(formats.dump(head | found, format_name).encode(), nl=False)
    else:
        contents = {f"{section}.{format_name}": head | {section: rows} for section, rows in found.items()}
        try:
            directory.mkdir(parents=True, exist_ok=True)
            for name, content in contents.items():
                (directory / name).write_bytes(formats.dump(content, format_name).encode())
        except OSError as exc:
            raise CommandError(f"{exc.filename or directory}: cannot be written: {exc.strerror}", EXIT_USAGE) from exc
        counts = {section: len(rows) for section, rows in found.items()}
        line = f"wrote {counted(sum(counts.values()), 'object')} to {directory}"
        show({"files": list(contents), **counts}, [printable(line)])
    _remark_on(found)


def _read_section(section: str, prefixes: list[str]) -> Iterator[dict[str, Any]]:
    """Yield the cluster's listing of a section for each prefix."""
    from artemis.api.programs.cli.apply.run import cluster_error

    for prefix in sorted(set(prefixes)):
        if any(prefix != other and prefix.startswith(other) for other in prefixes):
            continue  # the shorter one covers it
        try:
            page = api_client.read("apply/definitions", section=section, prefix=prefix, hidden="true")
        except ArtemisError as exc:
            raise cluster_error(exc) from exc
        yield page


def _remark_on(found: dict[str, list[dict[str, Any]]]) -> None:
    from artemis.api.common.apply.definitions import OBJECTS_MAX
    from artemis.api.config.settings import HttpSettings

    if not found:
        hint("There is nothing to export.")
    checks = [check for instance in found.get("instances", ()) for check in instance.get("checks", ())]
    values = [value for check in checks for value in (check.get("url"), *check.get("headers", {}).values())]
    values += [key.get("value") for key in found.get("keys", ())]
    values += [row.get("bearer") or row.get("secret") for row in (*found.get("issuers", ()), *found.get("tokens", ()))]
    if secrets := len({value["env"] for value in values if isinstance(value, dict)}):
        hint(f"The files refer to {counted(secrets, 'variable')} for secrets. Set them for another cluster.")
    if count := sum(row.keys().isdisjoint(("secret", "certificate", "issuer")) for row in found.get("tokens", ())):
        hint(f"The files name no secret for {counted(count, 'token')}. For another cluster, add the field secret.")
    if sum(map(len, found.values())) > OBJECTS_MAX or len(msgspec.json.encode(found)) > HttpSettings().body_bytes_max:
        warn("This is more than one apply takes. Export it in parts, with --service and --keys.")
