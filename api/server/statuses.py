"""The paths whose clients need other error responses than the rest of the API."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

_CONSUL_LOCK_PATHS: Final = ("/v1/kv/", "/v1/session/", "/v1/txn")


def serves_consul_locks(path: str) -> bool:
    """Whether a path belongs to Consul's keys, sessions or transactions. Their clients match the text of errors."""
    return path.startswith(_CONSUL_LOCK_PATHS)


def status_at(path: str, status: int) -> int:
    """The status to send for an error. Patroni and Consul's Go client retry a 500, but give up a lock at 503 or 429."""
    is_transient = status in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS)
    return HTTPStatus.INTERNAL_SERVER_ERROR if is_transient and serves_consul_locks(path) else status
