"""The reference of the three programs, from the texts of their ``--help``."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

import click

from artemis.api.programs.cli import node, tools
from artemis.api.programs.kubernetes import cli as kubernetes
from tools.manual.markup import definition, escaped, fenced


def programs() -> dict[str, click.Command]:
    """The command of each installed program."""
    return {"artemis": tools.command, "artemis-node": node.command(), "artemis-kubernetes": kubernetes.command}


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    for name, command in programs().items():
        yield from _command(click.Context(command, info_name=name, **command.context_settings), name)


def _command(context: click.Context, path: str) -> Iterator[str]:
    command = context.command
    yield f"{'#' * (len(path.split()) + 1)} {path}"
    yield fenced(" ".join([path, *command.collect_usage_pieces(context)]))
    yield from _paragraphs(command.help)

    # The options that all subcommands share are listed once, with the program.
    parameters = command.params if context.parent else command.get_params(context)
    records = (each.get_help_record(context) for each in parameters if isinstance(each, click.Option))
    yield "\n".join(definition(f"`{flags}`", _prose(text)) for flags, text in filter(None, records))
    yield from _paragraphs(command.epilog)

    if command is tools.command:
        yield "Commands:"
        yield "\n".join(
            definition(f"**{title}**", ", ".join(f"[`{each.name}`](#artemis-{each.name})" for each in members))
            for title, members in tools.SECTIONS.items()
        )
    if isinstance(command, click.Group):
        for name, child in sorted(command.commands.items()):
            if not child.hidden:
                yield from _command(click.Context(child, context, name, **child.context_settings), f"{path} {name}")


def _paragraphs(text: str | None) -> Iterator[str]:
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        if "\b" in paragraph:  # click's mark for preformatted text
            yield fenced(re.sub(r" *\x08\n", "", paragraph).removeprefix("Example: "))
        else:
            yield _prose(paragraph)


def _prose(text: str) -> str:
    """Help text as Markdown, with flags and variables as code."""
    return escaped(re.sub(r"`[^`]*`|(--\w[\w-]*|ARTEMIS_\w+)", lambda found: f"`{found[0].strip('`')}`", text))
