"""Decodes text files as editors and shells save them."""

from __future__ import annotations

import codecs


def is_utf16(data: bytes) -> bool:
    """Whether ``data`` looks like UTF-16, which ``>`` writes in Windows PowerShell. UTF-32 counts too."""
    return data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or data[:8].count(0) >= 4


def decode_text(data: bytes, fallback: str | None = None) -> str:
    """Decode UTF-8, or else ``fallback``, dropping a byte order mark and unifying line ends. Raises ``ValueError``."""
    if is_utf16(data):
        raise ValueError("is UTF-16; save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as exc:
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
