"""The invitation file, which ``artemis region export`` writes and ``artemis region import`` reads.

It travels between two teams, through shells, editors and mail. So the reader accepts any Unicode encoding, line breaks
anywhere, and text around the JSON. The file holds a secret, so no error message quotes from it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import IO, Any

import msgspec

from artemis.api.cli.output import EXIT_USAGE, CommandError
from artemis.text_files import bom_encoding

VERSION = 1
FILE_BYTES_MAX = 1024 * 1024
OBJECTS_MAX = 100
"""The maximum number of positions in a file at which the reader tries to decode a JSON object."""

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]*-----END CERTIFICATE-----")
_OBJECT_START = re.compile(r'\{\s*"')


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
    found = _CERTIFICATE.findall(path.read_bytes())
    return "".join(each.decode("ascii").replace("\r", "") + "\n" for each in found)


def read_invitation(file: IO[bytes], name: str) -> Invitation:
    """Parse an invitation. Raises ``CommandError``."""
    content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise _invalid(name, f"is not an invitation: it has more than {FILE_BYTES_MAX} bytes")
    # Mail programs wrap long lines, and editors put no-break spaces into indentation.
    text = _decode(content).replace("\r", "").replace("\n", "").replace("\xa0", " ")
    if not text.strip():
        raise _invalid(name, "is empty; did `artemis region export` fail?")
    found = [each for each in _objects(text) if "version" in each or "token" in each]
    if not found:
        raise _invalid(name, "has no complete invitation, which is a JSON object from `artemis region export`")
    if any(each != found[0] for each in found):
        raise _invalid(name, "has several invitations; keep only the one to import")
    if found[0].get("version", VERSION) != VERSION:
        raise _invalid(name, f"is not an invitation of version {VERSION}; a later version of artemis may read it")
    try:
        return msgspec.json.decode(json.dumps(found[0]), type=Invitation)  # unlike convert, it rejects lone surrogates
    except (msgspec.DecodeError, RecursionError) as exc:
        raise _invalid(name, f"is not a valid invitation: {exc}") from exc


def _decode(content: bytes) -> str:
    encoding = bom_encoding(content) or "utf-8-sig"
    if encoding == "utf-8-sig" and b"\0" in content[:2]:  # UTF-16 without a byte order mark
        encoding = "utf-16-be" if content[0] == 0 else "utf-16-le"
    try:
        return content.decode(encoding)
    except UnicodeDecodeError:
        return content.decode("latin-1" if encoding == "utf-8-sig" else encoding, errors="replace")  # a code page


def _objects(text: str) -> Iterator[dict[str, Any]]:
    decoder = json.JSONDecoder()
    for start in islice(_OBJECT_START.finditer(text), OBJECTS_MAX):
        try:
            yield decoder.raw_decode(text, start.start())[0]
        except (ValueError, RecursionError):
            continue


def _invalid(name: str, problem: str) -> CommandError:
    return CommandError(f"{name}: {problem}", EXIT_USAGE)
