"""The invitation file, which ``artemis region export`` writes and ``artemis region import`` reads.

It travels between two teams, through shells, editors and mail, so the reader accepts line breaks anywhere. The file
holds a secret, so no error message quotes from it.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import IO

import msgspec

from artemis.api.config.file_reading import read_file
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.common.text_files import PEM_BYTES_MAX, decode_text

VERSION = 1
FILE_BYTES_MAX = 1024 * 1024

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]*-----END CERTIFICATE-----")


class Invitation(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Everything that an importer needs. It is also the body of ``POST /api/regions/import``."""

    version: int
    region: str
    urls: list[str]
    """Empty if the invitation only replaces the secret of a link."""
    pinned: bool = False
    ca: str | None = None
    token: str


def certificates_in(path: Path) -> str:
    """The certificates in a PEM file, without anything else that it holds, such as a private key."""
    found = _CERTIFICATE.findall(read_file(path, PEM_BYTES_MAX))
    return "".join(each.decode("ascii").replace("\r", "") + "\n" for each in found)


def read_invitation(file: IO[bytes], name: str) -> Invitation:
    """Parse an invitation. Raises ``CommandError``."""
    content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise _invalid(name, f"is not an invitation: it has more than {FILE_BYTES_MAX} bytes")
    try:
        text = decode_text(content)
    except ValueError as exc:
        raise _invalid(name, str(exc)) from exc
    # Mail programs wrap long lines, and editors put no-break spaces into indentation.
    text = text.replace("\n", "").replace("\N{NO-BREAK SPACE}", " ")
    if not text.strip():
        raise _invalid(name, "is empty; did `artemis region export` fail?")
    try:
        fields = msgspec.json.decode(text, type=dict)
    except (msgspec.DecodeError, RecursionError) as exc:
        problem = "must contain the whole JSON object that `artemis region export` prints, and nothing else"
        raise _invalid(name, problem) from exc
    if fields.get("version", VERSION) != VERSION:
        raise _invalid(name, f"is not an invitation of version {VERSION}; a later version of artemis may read it")
    try:
        return msgspec.convert(fields, Invitation)
    except msgspec.ValidationError as exc:
        raise _invalid(name, f"is not a valid invitation: {exc}") from exc


def _invalid(name: str, problem: str) -> CommandError:
    return CommandError(f"{name}: {problem}", EXIT_USAGE)
