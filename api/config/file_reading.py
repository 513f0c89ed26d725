"""Reads whole files within a size limit. A path may name a pipe or a device, whose size is unknown."""

from __future__ import annotations

import errno
import io
from pathlib import Path
from typing import IO

FILE_BYTES_MAX = 1024 * 1024
"""Limit on a file of settings or credentials."""

_PIECE_BYTES = 1024 * 1024


def read_stream(stream: IO[bytes], bytes_max: int) -> bytes:
    """Read a stream to its end. Raises ``OSError``, also if it has more than ``bytes_max`` bytes."""
    content = io.BytesIO()
    # Read in pieces, because ``read(n)`` allocates n bytes however few there are.
    while piece := stream.read(_PIECE_BYTES):
        content.write(piece)
        if content.tell() > bytes_max:
            raise OSError(errno.EFBIG, f"it must have at most {bytes_max} bytes", getattr(stream, "name", None))
    return content.getvalue()


def read_file(path: Path, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Return the content of a file. Raises ``OSError``, also if it has more than ``bytes_max`` bytes."""
    with path.open("rb") as file:
        return read_stream(file, bytes_max)
