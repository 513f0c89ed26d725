"""The arguments of a client that configure HTTP and TLS."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any

import httpx

from artemis.client.connection.certificates import Cert, Verify, tls_context
from artemis.errors import InvalidInput


class HttpOptions:
    """The validated HTTP and TLS options of a client. Invalid ones raise ``InvalidInput``."""

    def __init__(
        self,
        *,
        uses_tls: bool,
        verify: Verify,
        cert: Cert,
        headers: Mapping[str, str] | None,
        auth: httpx.Auth | tuple[str, str] | None,
        transport: Any,
    ) -> None:
        for field, value in (("auth", auth), ("transport", transport)):
            if is_of_httpx2(value):
                raise InvalidInput(field, "must be an object of httpx, not of httpx2")
        # Reading the certificates takes 10 ms, so only clients that need them do it.
        self._verify = verify if uses_tls else False
        self._cert = cert if uses_tls else None
        self._tls = tls_context(self._verify, self._cert)
        self._tls_type = ssl.SSLContext
        self.client_arguments: dict[str, Any] = {
            "headers": dict(headers or {}),
            "auth": auth,
            "trust_env": False,
        }
        self.transport = transport
        """The application's httpx transport, or None."""
        # A custom transport, or an authentication flow that reads responses, may wait for the end of a stream.
        self.can_stream = transport is None and not getattr(auth, "requires_response_body", False)

    def tls(self) -> ssl.SSLContext:
        """Return the TLS context. It is built again after gevent has patched ``ssl``, which breaks older contexts."""
        if ssl.SSLContext is not self._tls_type:
            self._tls = tls_context(self._verify, self._cert)
            self._tls_type = ssl.SSLContext
        return self._tls


def is_of_httpx2(value: object) -> bool:
    """Whether ``value`` is an object of httpx2, whose classes look like those of httpx but are not compatible."""
    packages = {base.__module__.partition(".")[0] for base in type(value).__mro__}
    return "httpx2" in packages and "httpx" not in packages
