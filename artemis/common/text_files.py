"""Decodes text files as editors and shells save them."""

from __future__ import annotations

import json

PEM_BYTES_MAX = 16 * 1024 * 1024
"""Limit on a bundle of certificates or a revocation list."""

_INDENTATION = " \t\N{NO-BREAK SPACE}"


def decode_text(data: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32. A byte order mark is dropped, and line ends become LF.

    Raises ``ValueError``, to whose message the caller prepends the name of the file. It never shows the content.
    """
    try:
        # Despite its module, the function is not specific to JSON: it reads only the first four bytes.
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as exc:
        line = exc.object[: exc.start].decode(exc.encoding).count("\n") + 1
        raise ValueError(f"line {line} is not valid {exc.encoding.upper()}; save the file as UTF-8") from exc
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
    try:
        content = decode_text(data)
    except ValueError:
        return None  # not text at all, such as DER
    if "-----BEGIN " in content and b"-----BEGIN " not in data:
        return "is UTF-16; save it as UTF-8"
    for number, line in enumerate(content.split("\n"), 1):
        text = line.lstrip(_INDENTATION)
        if text != line and text.startswith(("-----BEGIN ", "-----END ")):
            return f"line {number} is indented; remove the indentation of all lines"
        if text.startswith("-----BEGIN ") and "-----END " in text:
            return "has lost its line breaks"
    return None


def has_windows_line_end(value: str) -> bool:
    """Whether a value is one line with the carriage return that a shell keeps from a file with Windows line endings."""
    return value.endswith("\r") and "\n" not in value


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
