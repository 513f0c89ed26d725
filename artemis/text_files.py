"""Decodes text files as editors and shells save them."""

from __future__ import annotations

import codecs

_MARKS = (  # UTF-32 first: its little-endian mark begins with that of UTF-16
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "UTF-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "UTF-16"),
)
_INDENTATION = " \t\N{NO-BREAK SPACE}".encode()


def bom_encoding(data: bytes) -> str | None:
    """Return ``UTF-16`` or ``UTF-32`` if ``data`` begins with the byte order mark of that encoding."""
    return next((encoding for marks, encoding in _MARKS if data.startswith(marks)), None)


def is_utf16(data: bytes) -> bool:
    """Whether ``data`` looks like UTF-16, which ``>`` writes in Windows PowerShell. UTF-32 counts too."""
    return data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or data[:8].count(0) >= 4


def decode_text(data: bytes, fallback: str | None = None) -> str:
    """Decode by the byte order mark, or as UTF-8, or else as ``fallback``. Raises ``ValueError``.

    The mark is dropped, and line ends become LF.
    """
    encoding = bom_encoding(data)
    if encoding is None and is_utf16(data):
        raise ValueError("is UTF-16 or UTF-32 without a byte order mark; save it as UTF-8")
    try:
        text = data.decode(encoding or "utf-8-sig")
    except UnicodeDecodeError as exc:
        if encoding is not None:
            raise ValueError(f"is {encoding}, but is truncated or damaged at byte {exc.start}") from exc
        if fallback is None:
            line = data.count(b"\n", 0, exc.start) + 1
            raise ValueError(f"line {line} is in another encoding; save it as UTF-8") from exc
        text = data.decode(fallback)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_token(text: str) -> str:
    """Return a token without the white space around it. A ``ValueError`` names the cause, but never the token."""
    token = text.strip().removeprefix("\N{BYTE ORDER MARK}").strip()
    if not token:
        raise ValueError("is empty")
    if len(token.splitlines()) > 1:
        raise ValueError("has several lines; it must contain only the token")
    if not (token.isascii() and token.isprintable()) or any(each in token for each in " \"'"):
        raise ValueError("has spaces, quotes or characters that are not ASCII; it must contain only the token")
    return token


def pem_problem(data: bytes) -> str | None:
    """Say why OpenSSL may have refused a PEM file, if the cause is how the file was pasted or saved."""
    if is_utf16(data):
        return "is UTF-16; save it as UTF-8"
    for number, line in enumerate(data.removeprefix(codecs.BOM_UTF8).splitlines(), 1):
        text = line.lstrip(_INDENTATION)
        if text != line and text.startswith((b"-----BEGIN ", b"-----END ")):
            return f"line {number} is indented; remove the indentation of all lines"
        if text.startswith(b"-----BEGIN ") and b"-----END " in text:
            return "has lost its line breaks"
    return None


def env_file_warning(name: str, value: str) -> str | None:
    """Return a warning if a variable seems to have the syntax of an env file in it. It never shows the value.

    Shells keep the carriage return of a Windows line ending, and ``docker run --env-file`` keeps quotes.
    """
    if "\n" in value:
        return None  # a multi-line value cannot come from one line of an env file
    text = value.strip()
    found = []
    if "\r" in value:
        found.append("a carriage return")
    # With more of the same quotes inside, as in "a" = "b", they are syntax of the value itself.
    if text[:1] in ("'", '"') and text.endswith(text[0]) and text.count(text[0]) == 2:
        found.append("surrounding quotes")
    if not found:
        return None
    return f"{name} has {' and '.join(found)} as part of its value; check the env file or script that sets it"
