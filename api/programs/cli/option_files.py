"""Reads the text files that options of ``artemis`` name."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from artemis.api.config.file_reading import read_file
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.common.text_files import decode_text
from artemis.errors import InvalidInput

T = TypeVar("T")


def read_option_file(option: str, path: Path, parse: Callable[[str], T]) -> T:
    """Parse the text file of an option. Raises ``CommandError``."""
    try:
        return parse(decode_text(read_file(path)))
    except OSError as exc:
        problem = exc.strerror
    except InvalidInput as exc:
        problem = exc.rule
    except ValueError as exc:
        problem = str(exc)
    raise CommandError(f"{option} {path}: {problem}", EXIT_USAGE)
