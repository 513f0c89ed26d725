"""Masks the parts of health checks that no API reveals: header values, and the query and password of a URL.

A caller that may only read an instance must not learn them from a dry run, not even by guessing. So both the stored
checks and the defined ones are masked before anything is matched, validated or compared.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from artemis.api.common.apply.definitions import Check, Secret
from artemis.api.common.checks.targets import without_credentials
from artemis.checks.definitions import CheckDefinition

MASK = "masked"


def masked_stored(check: CheckDefinition) -> CheckDefinition:
    url = check.url
    if url is not None and "?" in url:
        url = f"{url.partition('?')[0]}?{MASK}"
    return replace(check, url=url, headers=tuple((name, MASK) for name, _ in check.headers))


def masked(check: Check) -> Check:
    """A defined check as it would be stored, and masked. A URL from an unset variable stays a reference."""
    stored = masked_stored(without_credentials(check.to_spec().to_definition()))
    url = check.url if isinstance(check.url, Secret) else stored.url
    return replace(check, url=url, headers=dict(stored.headers))


def not_compared(checks: Sequence[Check]) -> list[str]:
    """A warning that names the masked fields of an instance, if it has any."""
    fields = []
    for position, check in enumerate(checks):
        if isinstance(check.url, str) and "?" in check.url:
            fields.append(f"the query of checks[{position}].url")
        fields += [f"checks[{position}].headers.{name}" for name in check.headers]
    return [f"not compared, because this token may not read the value: {', '.join(fields)}"] if fields else []
