"""The ``Warning`` header (RFC 7234, 5.5), for a request that was accepted although parts were ignored or suspicious."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import Headers
from artemis.api.protocols.common.warning_list import IGNORED, WarningList
from artemis.api.service.registration.input_warnings import WARNINGS_MAX, InputWarning, WarningReason

TEXT_BYTES_MAX = 190
"""Maximum length of one warning. With ``WARNINGS_MAX`` warnings about fields and as many about values, a response stays
within the 4 kB of headers that nginx allows."""


class WarningCollector(WarningList):
    """Collects the warnings of one Consul or Eureka request while it is decoded.

    Third-party clients send values that the original servers would reject. If ``lenient`` is set, an error in a field
    that the registration can do without is a warning, not HTTP 400.
    """

    def __init__(self, *, lenient: bool = False) -> None:
        super().__init__()
        self.lenient = lenient

    def reject(self, message: str, consequence: str = IGNORED, reason: WarningReason = "invalid-value") -> None:
        """Raise ``HTTPException`` (400), or add a warning if the request is decoded leniently."""
        if not self.lenient:
            raise bad_request(message)
        super().reject(message, consequence, reason)

    def tolerating(self, consequence: str = IGNORED) -> _Tolerating:
        """A context manager that passes an ``HTTPException`` of its block to ``reject``, and continues after it."""
        return _Tolerating(self, consequence)


class _Tolerating:
    """The context manager of ``WarningCollector.tolerating``.

    It is a class because type checkers assume that a ``contextmanager`` function suppresses no exception.
    """

    def __init__(self, warnings: WarningCollector, consequence: str) -> None:
        self._warnings = warnings
        self._consequence = consequence

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, exc: BaseException | None, _traceback: object) -> bool:
        if not isinstance(exc, HTTPException):
            return False
        self._warnings.reject(exc.detail, self._consequence)
        return True


def warning_headers(deps: Dependencies, warnings: Iterable[InputWarning]) -> Headers:
    """Return a header for each of the first ``WARNINGS_MAX`` distinct warnings, and count them in the metrics."""
    headers: Headers = []
    for warning in islice(dict.fromkeys(warnings), WARNINGS_MAX):
        deps.layer.registration.warnings[warning.reason] += 1
        headers.append(warning_header(warning.text))
    return headers


def warning_header(text: str) -> tuple[bytes, bytes]:
    """The header for one warning. Reads use it directly, because only the warnings of writes are counted."""
    # Callers have escaped control characters with ``text.shown``. The header needs an ASCII quoted string.
    quoted = text.encode("ascii", "backslashreplace").replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    return b"warning", b'299 artemis "%b"' % quoted[:TEXT_BYTES_MAX].rstrip(b"\\")
