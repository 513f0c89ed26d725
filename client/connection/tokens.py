"""The access token of a client: a fixed one, or the content of a file.

A changed file may hold the successor of this client's token, or the token of another program for which a script has
reused the file. Only a refusal tells which. So work that is under way keeps its token until the cluster refuses it.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from artemis.errors import InvalidInput
from artemis.text_files import decode_text, parse_token

logger = logging.getLogger("artemis.client")

FILE_BYTES_MAX = 4096
REFUSAL_CODES = ("http-401", "http-403", "no-permission")

_prefers_file = ContextVar("artemis_prefers_token_file", default=False)


@contextmanager
def using_file_token() -> Iterator[None]:
    """Make the calls in this block send the file's current token, to repeat what the kept token was refused."""
    previous = _prefers_file.set(True)
    try:
        yield
    finally:
        _prefers_file.reset(previous)


class AccessToken:
    """The validated ``token`` or ``token_file`` of a client. Invalid ones raise ``InvalidInput``."""

    def __init__(self, token: str | None, token_file: str | os.PathLike[str] | None) -> None:
        self._token = None if token is None else _checked_token(token)
        self._path: Path | None = None
        """The file that is read again for each call."""
        self._is_failing = False
        self._kept = self._token
        """The token of work that is under way."""
        self.is_kept_for_all_calls = False
        """Set by commands, because all their calls continue the work that they were started for."""
        if token_file is None:
            return
        if token is not None:
            raise InvalidInput("token_file", "cannot be combined with token")
        if not isinstance(token_file, str | os.PathLike):
            raise InvalidInput("token_file", f"must be a path, not {type(token_file).__name__}")
        path = Path(token_file)
        self._token = read_token(path)
        self._kept = self._token
        if path.is_file():  # a pipe can be read only once
            # Symbolic links are not resolved, because Kubernetes replaces them when a Secret changes.
            self._path = path.absolute()

    def headers(self, *, is_ongoing: bool = False) -> dict[str, str]:
        """Return the header for a call. ``is_ongoing``: the call continues earlier work, as a heartbeat does."""
        if (is_ongoing or self.is_kept_for_all_calls) and not _prefers_file.get():
            return _headers_of(self._kept)
        return self.file_headers()

    def has_changed(self) -> bool:
        """Whether the file has another token than the kept one."""
        return self.file_headers() != _headers_of(self._kept)

    def adopt_file(self) -> None:
        """Keep the file's current token from now on."""
        self.keep(self.file_headers())

    def keep(self, headers: Mapping[str, str]) -> None:
        """Keep the token in ``headers`` from now on."""
        if headers:
            self._kept = headers["authorization"].removeprefix("Bearer ")

    def file_headers(self) -> dict[str, str]:
        """Return the header with the current token. While the file is unusable, the previous token stays in use."""
        if self._path is not None:
            try:
                self._token = read_token(self._path)
                self._is_failing = False
            except InvalidInput as exc:
                if not self._is_failing:
                    logger.warning("the previous token stays in use: %s", exc)
                self._is_failing = True
        return _headers_of(self._token)


def _headers_of(token: str | None) -> dict[str, str]:
    return {} if token is None else {"authorization": f"Bearer {token}"}


def read_token(path: Path) -> str:
    """Return the token in a file. Raises ``InvalidInput``, whose message never shows the content."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ValueError(f"has more than {FILE_BYTES_MAX} bytes; it must contain only the token")
        return parse_token(decode_text(data))
    except OSError as exc:
        raise InvalidInput("token_file", f"{path}: cannot be read: {exc.strerror}") from exc
    except ValueError as exc:
        raise InvalidInput("token_file", f"{path}: {exc}") from None


def _checked_token(token: str) -> str:
    # A token that was read from a file ends with a newline. It may also begin with a byte order mark, which is three
    # characters if ``open`` has decoded it in a Windows code page.
    token = token.strip().removeprefix("\N{BYTE ORDER MARK}").removeprefix("\xef\xbb\xbf").strip()
    if not token:
        raise InvalidInput("token", "is empty")
    if not re.fullmatch(r"[!-~]+", token):
        raise InvalidInput("token", "must be one word of printable ASCII characters")
    return token
