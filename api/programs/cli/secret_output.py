"""Delivers a secret that cannot be shown again: to standard output, or to the file in ``--output``.

A shell's ``>`` empties the file before the command runs, so a command that fails destroys the secret that was there.
``--output`` prepares a temporary file beside it before the request, and renames that only once it has the new secret.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import click

from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import EXIT_UNKNOWN, EXIT_USAGE, CommandError, show
from artemis.api.programs.cli.streams import FILE_OR_DASH, STANDARD

RESERVED_BYTES = 16 * 1024
"""Written before the request, so that a full disk is noticed while the former secret is still valid."""

OUTPUT = click.option(
    "--output",
    type=FILE_OR_DASH,
    default=STANDARD,
    metavar="FILE",
    help="Write the secret to this file, which is replaced only on success. A new file gets mode 600.",
)

Deliver = Callable[[Mapping[str, object], str], None]
"""Takes the result for ``--json``, whose field ``token`` is the secret, and the text that has the secret."""


@contextmanager
def secret_output(file: str) -> Iterator[Deliver]:
    """Enclose the request that makes a secret. Raises ``CommandError`` before it, if ``file`` cannot be replaced."""
    if file == STANDARD:
        yield _print
        return
    if not file:  # as from an unset shell variable
        raise CommandError("--output must not be empty", EXIT_USAGE)
    target = Path(os.path.realpath(file))  # a link stays a link
    try:
        temporary = _TemporaryFile(file, target)
    except OSError as exc:
        raise CommandError(
            f"--output {file}: cannot be written: {exc.strerror}; nothing was changed", EXIT_USAGE
        ) from exc
    try:
        yield temporary.deliver
    finally:
        temporary.discard()


def _print(result: Mapping[str, object], text: str) -> None:
    """Print even with ``--quiet``."""
    click.echo(json.dumps(result, ensure_ascii=False) if options().json else text)


def _is_replaceable(status: os.stat_result) -> bool:
    """False for a device, and for a job's log, which ``/dev/stdout`` may lead to."""
    for descriptor in (1, 2):
        with suppress(OSError):  # it is closed
            if os.path.samestat(status, os.fstat(descriptor)):
                return False
    return stat.S_ISREG(status.st_mode)


class _TemporaryFile:
    """The file that will replace ``target``, with the owner and mode of that. The constructor raises ``OSError``."""

    def __init__(self, name: str, target: Path) -> None:
        self._name = name
        self._target = target
        if os.path.exists(name) and not _is_replaceable(os.stat(name)):
            problem = "must be a regular file that the command does not print to; - is standard output"
            raise CommandError(f"--output {name}: {problem}; nothing was changed", EXIT_USAGE)
        descriptor, path = tempfile.mkstemp(dir=target.parent, prefix=".artemis-")  # with mode 600
        self._stream: BinaryIO = open(descriptor, "wb", buffering=0)  # noqa: SIM115 (``discard`` closes it)
        self._path = Path(path)
        self._has_secret = False
        try:
            if target.exists():
                self._copy_permissions()
            if self._stream.write(bytes(RESERVED_BYTES)) < RESERVED_BYTES:
                self._stream.write(b"\0")  # after a short write, the next one reports the cause
        except OSError:
            self.discard()
            raise

    def _copy_permissions(self) -> None:
        wanted, own = self._target.stat(), self._path.stat()
        if (wanted.st_uid, wanted.st_gid) != (own.st_uid, own.st_gid):
            os.chown(self._path, wanted.st_uid, wanted.st_gid)
        shutil.copystat(self._target, self._path)  # includes an access control list

    def deliver(self, result: Mapping[str, object], text: str) -> None:
        try:
            self._stream.seek(0)
            self._stream.write(f"{text}\n".encode())
            self._stream.truncate()
            os.fsync(self._stream.fileno())
            self._stream.close()
            self._has_secret = True
            self._path.replace(self._target)
        except OSError as exc:
            fate = f"is in {self._path}" if self._has_secret else "is lost; rotate it"
            message = f"--output {self._name}: cannot be written: {exc.strerror}. The new secret is valid, and {fate}"
            raise CommandError(message, EXIT_UNKNOWN) from exc
        show({name: value for name, value in result.items() if name != "token"} | {"output": self._name}, [])

    def discard(self) -> None:
        """Delete the temporary file, unless it is the only place that has the secret."""
        self._stream.close()
        if not self._has_secret:
            self._path.unlink()
