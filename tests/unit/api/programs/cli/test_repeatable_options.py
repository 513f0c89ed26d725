"""The help of an option says that it may be repeated exactly if the command gets all its values."""

import click
import pytest

from artemis.api.programs.repeatable_options import SENTENCE, RepeatableOption
from tools.manual.commands import programs


def options_of(context):
    """Yield each option of a command and of its subcommands, with the context of its command."""
    command = context.command
    yield from ((context, each) for each in command.get_params(context) if isinstance(each, click.Option))
    for name, child in getattr(command, "commands", {}).items():
        yield from options_of(click.Context(child, context, name))


def keeps_every_value(context, option):
    """``single_option`` also sets ``multiple``, but only to notice a repetition. Its callback returns one value."""
    if not option.multiple or option.callback is None:
        return option.multiple
    return option.callback(context, option, ("same", "same")) != "same"


@pytest.mark.parametrize("program", programs())
def test_the_help_tells_the_truth_once(program):
    found = list(options_of(click.Context(programs()[program], info_name=program)))
    assert len(found) > 10
    for context, option in found:
        mentions = (option.help or "").lower().count("repeat")
        where = f"{context.command_path} {option.opts[0]}"
        if keeps_every_value(context, option):
            assert (SENTENCE in option.help, mentions) == (True, 1), f"{where} should be a repeatable_option"
        else:
            assert SENTENCE not in (option.help or ""), where


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ("A tag.", "A tag. May be repeated."),
        ("A node. [default: all] [env: NODES]", "A node. May be repeated. [default: all] [env: NODES]"),
        ("A check: http[=PATH] or tcp [=PORT].", "A check: http[=PATH] or tcp [=PORT]. May be repeated."),
    ],
)
def test_the_sentence_precedes_the_default(written, shown):
    assert RepeatableOption(["--name"], help=written).help == shown
