"""The findings about tokens and issuers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from artemis.api.service.identity.tokens import EXPIRY_WARNING_MS
from artemis.api.service.reports.health import HealthFinding

NAMED_TOKENS_MAX: Final = 10


def token_findings(expiries: Sequence[tuple[int, str]], now_ms: int) -> Iterator[HealthFinding]:
    """Yield a finding for each token of ``TokenService.expiries`` that expires soon, or has just expired."""
    due = [(ends_at_ms, name) for ends_at_ms, name in expiries if ends_at_ms - now_ms < EXPIRY_WARNING_MS]
    for ends_at_ms, name in due[:NAMED_TOKENS_MAX]:
        time = f"{datetime.fromtimestamp(ends_at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
        state = f"is in use and expires at {time}" if ends_at_ms > now_ms else f"was in use and expired at {time}"
        text = f"token {name} {state}; extend it with `artemis token update {name} --days N`, or delete it"
        yield HealthFinding("token-expiring", "warning", text)
    if len(due) > NAMED_TOKENS_MAX:
        text = f"in all, {len(due)} tokens in use expire soon; see `artemis token list`"
        yield HealthFinding("token-expiring", "warning", text)


def issuer_findings(failures: Mapping[str, str], node_id: str) -> Iterator[HealthFinding]:
    """Yield a finding for each of ``KeyRefresher.failures``."""
    for name, failure in failures.items():
        text = f"it cannot refresh the keys of the issuer {name}, so a new key would be refused: {failure}"
        yield HealthFinding("issuer-keys", "warning", text, node_id)
