"""The access token of a client: a fixed one, or the content of a file.

A changed file may hold this client's rotated token, or another program's token if a script has reused the file. The
client cannot tell which. So ongoing work, such as heartbeats, uses its original token (the *kept* token) until the
cluster refuses it. A JWT is the exception: its claims show when it expires and whether the file holds a renewal for the
same subject (its *successor*), so it is replaced shortly before it expires.
"""

from __future__ import annotations

import logging
import math
import os
import re
import time
from base64 import urlsafe_b64decode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

import msgspec

from artemis.common.text_files import decode_text, parse_token
from artemis.errors import InvalidInput

logger = logging.getLogger("artemis.client")

FILE_BYTES_MAX = 20 * 1024
"""The largest JWT that a node accepts, with room for white space."""
JWT_MARGIN_S = 90.0
"""How long before its expiry a JWT is replaced by its successor. This covers a long poll and some clock skew."""
NEXT_TOKEN_HEADER = "x-artemis-next-token"
PEEK_INTERVAL_S = 1.0
REFUSAL_CODES = ("http-401", "http-403", "no-permission")

_prefers_file = ContextVar("artemis_prefers_token_file", default=False)


@contextmanager
def using_file_token() -> Iterator[None]:
    """Make the calls in this block send the file's current token, to retry after the kept token was refused."""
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
        self._predecessor: str | None = None
        """The file's previous JWT, if the current JWT is its successor."""
        self._peeked: tuple[float, str | None] = (-math.inf, None)
        """When ``next_token_headers`` last read the file, and what it found."""
        self.is_kept_for_all_calls = False
        """Use the kept token for every call. Set by CLI commands, whose calls all belong to one ongoing job."""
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

    def expiry_warning(self, duration_s: float | None = None) -> str | None:
        """The warning for a command that may outlast a JWT which it cannot renew. ``duration_s``: its time limit."""
        expiry_s = jwt_expiry_s(self._token) if self._path is None else None
        if expiry_s is None or (duration_s is not None and time.time() + duration_s < expiry_s):
            return None
        expiry = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(expiry_s))
        return (
            f"The JWT cannot be renewed, so this command has no access after {expiry}. "
            "Put it into a regular file that you refresh, and pass that as --token-file or ARTEMIS_TOKEN_FILE."
        )

    def headers(self, *, is_ongoing: bool = False) -> dict[str, str]:
        """Return the header for a call. ``is_ongoing``: the call continues earlier work, as a heartbeat does."""
        if (is_ongoing or self.is_kept_for_all_calls) and not _prefers_file.get():
            kept = _headers_of(self._kept)
            renewed = self.renewed(kept)
            self.replace_kept(kept, renewed)
            return renewed
        return self.file_headers()

    def renewed(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return ``headers``, unless they have a JWT that is about to expire, and the file has its successor."""
        token = _token_in(headers)
        expiry_s = None if self._path is None else jwt_expiry_s(token)
        if expiry_s is not None and time.time() > expiry_s - JWT_MARGIN_S:
            current = self.file_headers()
            if _is_successor(_token_in(current), token):
                return current
        return dict(headers)

    def alternative_to(self, refused: Mapping[str, str], status: int) -> dict[str, str] | None:
        """Return the header to try after a refusal with this HTTP status, if there is another one."""
        current = self.file_headers()
        if current != refused:
            return current
        return self.predecessor_of(refused) if status == 401 else None

    def fallback_for(self, headers: Mapping[str, str]) -> dict[str, str] | None:
        """Return the header with another JWT of the same subject, for one whose signing key the cluster lacks.

        That key is either new or withdrawn, so the fallback is the predecessor or the successor.
        """
        current = self.file_headers()
        return current if _is_successor(_token_in(current), _token_in(headers)) else self.predecessor_of(headers)

    def predecessor_of(self, headers: Mapping[str, str]) -> dict[str, str] | None:
        """Return the header with the unexpired JWT that preceded the JWT in ``headers``, if there is one.

        A renewed JWT may have a signing key that the cluster has not fetched yet.
        """
        if _token_in(headers) == self._token and time.time() < (jwt_expiry_s(self._predecessor) or 0):
            return _headers_of(self._predecessor)
        return None

    def next_token_headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return the header that tells the node whether the token file has a replacement for the token in ``headers``.

        Without this header, a node would warn about every client that still uses a rotated secret, even if the client's
        file already has the new secret.
        """
        if not headers:
            return {}
        if self._path is None:
            return {NEXT_TOKEN_HEADER: "none"}
        if time.monotonic() - self._peeked[0] >= PEEK_INTERVAL_S:
            self._peeked = time.monotonic(), None
            with suppress(InvalidInput):
                self._peeked = time.monotonic(), read_token(self._path)
        is_ready = self._peeked[1] not in (None, _token_in(headers))
        return {NEXT_TOKEN_HEADER: "ready" if is_ready else "awaited"}

    def has_changed(self) -> bool:
        """Whether the file has another token than the kept one."""
        return self.file_headers() != _headers_of(self._kept)

    def adopt_file(self) -> None:
        """Keep the file's current token from now on."""
        self.keep(self.file_headers())

    def keep(self, headers: Mapping[str, str]) -> None:
        """Keep the token in ``headers`` from now on."""
        if headers:
            self._kept = _token_in(headers)

    def replace_kept(self, former: Mapping[str, str], headers: Mapping[str, str]) -> None:
        """Make the token in ``headers`` the kept token, but only if ``former`` has the currently kept token.

        The test is needed because ``former`` may come from a lock session, which stores its token separately.
        """
        if former != headers and self._kept == _token_in(former):
            self.keep(headers)

    def file_headers(self) -> dict[str, str]:
        """Return the header with the current token. While the file is unusable, the previous token stays in use."""
        if self._path is not None:
            try:
                former = self._token
                found = self._token = read_token(self._path)
                if found != former:
                    self._predecessor = former if _is_successor(found, former) else None
                self._is_failing = False
            except InvalidInput as exc:
                if not self._is_failing:
                    logger.warning("the previous token stays in use: %s", exc)
                self._is_failing = True
        return _headers_of(self._token)


class _Claims(msgspec.Struct, frozen=True):
    """The claims that say whom a JWT identifies, and until when."""

    exp: float
    iss: object = None
    sub: object = None
    aud: object = None


def _claims_of(token: str | None) -> _Claims | None:
    """The unverified claims of a JWT that expires. None for any other token."""
    if token is None or token.count(".") != 2:
        return None
    try:
        claims = msgspec.json.decode(urlsafe_b64decode(token.split(".")[1] + "=="), type=_Claims)
    except (ValueError, msgspec.DecodeError, RecursionError):
        return None
    return claims if 0 < claims.exp < 10**11 else None


def _is_successor(token: str | None, former: str | None) -> bool:
    """Whether both are JWTs for the same subject, and ``token`` expires later."""
    new = _claims_of(token)
    old = _claims_of(former)
    if new is None or old is None:
        return False
    return new.exp > old.exp and (new.iss, new.sub, new.aud) == (old.iss, old.sub, old.aud)


def jwt_expiry_s(token: str | None) -> float | None:
    """When a token expires, in seconds since 1970, if it is a JWT that says so."""
    claims = _claims_of(token)
    return None if claims is None else claims.exp


def _token_in(headers: Mapping[str, str]) -> str | None:
    return headers["authorization"].removeprefix("Bearer ") if headers else None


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
