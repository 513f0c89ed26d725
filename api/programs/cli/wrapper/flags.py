"""The options that ``artemis run`` and ``artemis lock`` share. Unlike the rest of the package, this needs no Unix."""

from typing import Literal, get_args

import click

LeftoverPolicy = Literal["stop", "wait", "wait-all", "leave"]
LEFTOVER_POLICIES = click.Choice(get_args(LeftoverPolicy))
SAME_JOB = click.option(
    "--same-job",
    is_flag=True,
    help="Let COMMAND inherit the caller's process group and all ignored signals, as if the caller had started it.",
)
