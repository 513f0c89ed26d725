"""Reads and writes the files that arguments and options name. In most, ``-`` means standard input or output."""

from __future__ import annotations

import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

import click

from artemis.api.config.file_reading import read_file, read_stream
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.common.byte_source import ByteSource
from artemis.common.text_files import decode_text
from artemis.errors import InvalidInput

T = TypeVar("T")

STANDARD = "-"
FILE_OR_DASH = click.Path(dir_okay=False, allow_dash=True)
"""Yields a string, because ``Path`` would turn ``./-`` into ``-``."""


def input_name(file: str) -> str:
    """Return what messages call a file that is read."""
    return "standard input" if file == STANDARD else file


def output_name(file: str) -> str:
    """Return what messages call a file that is written."""
    return "standard output" if file == STANDARD else file


def binary_stdout() -> BinaryIO:
    """Return standard output for binary data. Raises ``CommandError`` if it is closed or a terminal."""
    if sys.stdout is None:
        raise CommandError("standard output is closed", EXIT_USAGE)
    stream = sys.stdout.buffer
    if stream.isatty():
        advice = "redirect it, and run kubectl exec or docker exec without -t"
        raise CommandError(f"standard output is a terminal, which would corrupt the data: {advice}", EXIT_USAGE)
    return stream


def read_input(file: str, bytes_max: int) -> bytes:
    """Return the content of a file, or of standard input. Raises ``CommandError``."""
    if file == STANDARD and sys.stdin is None:
        raise CommandError("standard input is closed", EXIT_USAGE)
    try:
        with click.open_file(file, "rb") as stream:
            return read_stream(stream, bytes_max)
    except OSError as exc:
        raise CommandError(f"{input_name(file)}: cannot be read: {exc.strerror}", EXIT_USAGE) from exc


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


@contextmanager
def open_source(file: str, magic: bytes, spool_dir: Path | None = None) -> Iterator[ByteSource]:
    """Open a file for random access. Raises ``OSError``.

    A pipe is first copied to an unnamed file in ``spool_dir``, so that it can be verified before it is decoded. If it
    does not begin with ``magic``, only its beginning is copied, because it may be endless.
    """
    if file == STANDARD and sys.stdin is None:
        raise CommandError("standard input is closed", EXIT_USAGE)
    with ExitStack() as stack:
        stream = sys.stdin.buffer if file == STANDARD else stack.enter_context(Path(file).open("rb"))
        if stream.isatty():
            raise CommandError("standard input is a terminal: redirect it from a backup", EXIT_USAGE)
        if file == STANDARD or not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            if spool_dir is not None:
                spool_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            spool = stack.enter_context(tempfile.TemporaryFile(dir=spool_dir))
            beginning = stream.read(len(magic))
            spool.write(beginning)
            if beginning == magic:
                shutil.copyfileobj(stream, spool)
            spool.flush()
            stream = spool
        yield source_of(stream)


def source_of(file: BinaryIO) -> ByteSource:
    """Return the content of an open, regular file. Reading it leaves the file's position as it was."""

    def read(offset: int, length: int) -> bytes:  # Windows has no os.pread
        position = file.tell()
        file.seek(offset)
        data = file.read(length)
        file.seek(position)
        return data

    return ByteSource(read, os.fstat(file.fileno()).st_size)
