"""Options that take several values. Their help says so, because the manual promises that all others take one."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import click

F = TypeVar("F", bound=Callable[..., object])

SENTENCE = "May be repeated."
_ANNOTATION = re.compile(r" (?=\[(?:default|env): )")


class RepeatableOption(click.Option):
    """An option that collects the values of all its occurrences, and adds ``SENTENCE`` to its help."""

    def __init__(self, names: Sequence[str], *, help: str, **attributes: Any) -> None:
        text, *annotations = _ANNOTATION.split(help)
        super().__init__(names, multiple=True, help=" ".join([text, SENTENCE, *annotations]), **attributes)


def repeatable_option(*names: str, **attributes: Any) -> Callable[[F], F]:
    """Like ``click.option``, for a ``RepeatableOption``."""
    return click.option(*names, cls=RepeatableOption, **attributes)
