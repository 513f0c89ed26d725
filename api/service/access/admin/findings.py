"""The health findings (warnings in the status report) about tokens and JWT issuers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from artemis.api.common.text import counted
from artemis.api.common.times import prose_time
from artemis.api.service.access.admin.tokens import EXPIRY_WARNING_MS
from artemis.api.service.access.outdated_credentials import OutdatedUse
from artemis.api.service.findings import HealthFinding

NAMED_TOKENS_MAX: Final = 10


def token_findings(expiries: Sequence[tuple[int, str]], now_ms: int) -> Iterator[HealthFinding]:
    """Yield a finding for each token of ``TokenService.expiries`` that expires soon, or has just expired."""
    due = [(ends_at_ms, name) for ends_at_ms, name in expiries if ends_at_ms - now_ms < EXPIRY_WARNING_MS]
    for ends_at_ms, name in due[:NAMED_TOKENS_MAX]:
        time = _time(ends_at_ms)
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


def expired_jwt_findings(uses: Sequence[OutdatedUse], node_id: str) -> Iterator[HealthFinding]:
    """Yield a finding for each issuer whose expired JWTs clients keep sending."""
    for issuer in sorted({each.name for each in uses}):
        of_issuer = [each for each in uses if each.name == issuer]
        clients = counted(len({(each.subject, each.address) for each in of_issuer}), "client")
        first = min(of_issuer, key=lambda each: (each.expires_at_ms, each.subject))
        text = (
            f"it keeps refusing {clients} with an expired JWT of the issuer {issuer}, such as {first.subject} at "
            f"{first.address} since {_time(first.expires_at_ms)}; check what renews those JWTs"
        )
        yield HealthFinding("jwt-expired", "warning", text, node_id)


def former_secret_findings(uses: Sequence[OutdatedUse], now_ms: int, node_id: str) -> Iterator[HealthFinding]:
    """Yield a finding for each rotated token whose former secret is still used shortly before or after it expires."""
    due: dict[str, OutdatedUse] = {}
    for use in sorted(uses, key=lambda each: (each.expires_at_ms, each.name)):
        due.setdefault(use.name, use)
    for use in list(due.values())[:NAMED_TOKENS_MAX]:
        verb = "expires" if use.expires_at_ms > now_ms else "expired"
        text = (
            f"a client at {use.address} still uses a former secret of token {use.name}, which {verb} at "
            f"{_time(use.expires_at_ms)}; give it the new one"
        )
        yield HealthFinding("token-rotated", "warning", text, node_id)
    if len(due) > NAMED_TOKENS_MAX:
        yield HealthFinding("token-rotated", "warning", f"in all, this concerns {len(due)} tokens", node_id)


def _time(at_ms: int) -> str:
    return prose_time(at_ms, "minutes")
