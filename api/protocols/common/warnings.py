"""The ``Warning`` header (RFC 7234, 5.5), for a request that was accepted although parts were ignored or suspicious."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import Headers
from artemis.api.service.registration.input_warnings import WARNINGS_MAX, InputWarning

TEXT_BYTES_MAX = 190
"""Maximum length of one warning. With ``WARNINGS_MAX`` warnings about fields and as many about values, a response stays
within the 4 kB of headers that nginx allows."""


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
