"""TLS contexts that reload CA and client certificate files when they change."""

from __future__ import annotations

import logging
import os
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx

from artemis.client.runtime.greenlets import socket_patcher
from artemis.common.text_files import pem_problem
from artemis.errors import InvalidInput

logger = logging.getLogger("artemis.client")

File = str | os.PathLike[str]
Verify = ssl.SSLContext | File | bool
Cert = File | tuple[File, ...] | None


def tls_context(verify: Verify, cert: Cert) -> ssl.SSLContext:
    """Build the client's TLS context from httpx-style ``verify`` and ``cert``. Raises ``InvalidInput``."""
    if isinstance(verify, os.PathLike):
        verify = os.fspath(verify)
    _check_verify(verify)
    certificate = _certificate_files(cert)
    if isinstance(verify, ssl.SSLContext) or not (isinstance(verify, str) or certificate):
        context = httpx.create_ssl_context(verify=verify)
        if certificate:
            context.load_cert_chain(*certificate)
        return context
    return _ReloadingContext(verify, certificate)


def _check_verify(verify: object) -> None:
    if not hasattr(verify, "wrap_socket"):
        if not isinstance(verify, str | int | None):
            raise InvalidInput("verify", f"must be a path, an SSLContext, True or False, not {type(verify).__name__}")
    elif (patcher := socket_patcher()) and not isinstance(verify, ssl.SSLContext):
        rule = f"is an SSLContext from before {patcher} patched the standard library; patch first, or pass a path"
        raise InvalidInput("verify", rule)


def _certificate_files(cert: object) -> tuple[str, ...]:
    """Return the arguments of ``load_cert_chain``: the certificate, and possibly its key and a password."""
    if isinstance(cert, str | os.PathLike):
        cert = (cert,) if cert else ()
    if not isinstance(cert, tuple | list | None):
        raise InvalidInput("cert", f"must be a path, or those of a certificate and its key, not {type(cert).__name__}")
    return tuple(os.fspath(part) if isinstance(part, os.PathLike) else part for part in cert or ())


def _pem_error(*paths: str) -> str | None:
    """Name the first file that was pasted or saved in a way that OpenSSL cannot read, with the cause."""
    for path in paths:
        with suppress(OSError):
            if os.path.isfile(path) and (problem := pem_problem(Path(path).read_bytes())):  # a pipe would block
                return f"{path}: {problem}"
    return None


def _absolute(path: str) -> str:
    """Make a path absolute without resolving symbolic links, which a rotation of certificates may replace."""
    return str(Path(os.fsdecode(path)).absolute())


class _ReloadingContext(ssl.SSLContext):
    """Checks its files at each new connection. If changed files are invalid, the previous ones stay in use."""

    def __new__(cls, verify: str | bool, certificate: tuple[str, ...]) -> _ReloadingContext:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, verify: str | bool, certificate: tuple[str, ...]) -> None:
        self._verify = verify
        self._certificate = certificate
        self._stamps = self._stat_files()
        self._context = self._load()
        # Errors above name the files as they were given. Reloads must also find them after a change of directory.
        if isinstance(verify, str):
            self._verify = _absolute(verify)
        self._certificate = (*map(_absolute, certificate[:2]), *certificate[2:])

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self._current_context().wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self._current_context().wrap_socket(*args, **options)

    def _current_context(self) -> ssl.SSLContext:
        try:
            stamps = self._stat_files()
            if stamps != self._stamps:
                self._context, self._stamps = self._load(), stamps
        except InvalidInput as exc:
            logger.warning("changed certificates are not used: %s", exc)
        return self._context

    def _stat_files(self) -> list[tuple[int, ...]]:
        """Return the inode, size and modification time of each file."""
        stamps: list[tuple[int, ...]] = []
        paths = [("verify", self._verify)] if isinstance(self._verify, str) else []
        for field, path in (*paths, *(("cert", path) for path in self._certificate[:2])):
            try:
                found = os.stat(path)
            except OSError as exc:
                raise InvalidInput(field, f"{path}: {exc.strerror}") from exc
            stamps.append((found.st_ino, found.st_size, found.st_mtime_ns))
        return stamps

    def _load(self) -> ssl.SSLContext:
        try:
            if not isinstance(self._verify, str):
                context = httpx.create_ssl_context(verify=self._verify)
            elif os.path.isdir(self._verify):
                context = ssl.create_default_context(capath=_absolute(self._verify))
            else:
                context = ssl.create_default_context(cafile=self._verify)
        except (ssl.SSLError, OSError) as exc:
            rule = _pem_error(str(self._verify)) or f"{self._verify}: has no PEM certificates"
            raise InvalidInput("verify", rule) from exc
        # From Python 3.13 on, the default would refuse certificates that worked before, such as a CA without key usage.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        try:
            if self._certificate:
                context.load_cert_chain(*self._certificate)
        except (ssl.SSLError, OSError) as exc:
            files = " and ".join(self._certificate[:2])
            rule = _pem_error(*self._certificate[:2]) or f"{files}: must have a PEM certificate and its key"
            raise InvalidInput("cert", rule) from exc
        return context
