"""Masks the credentials in the ``Definition`` of a check in the catalog, which every reader sees."""

from __future__ import annotations

import re

from artemis.api.common.checks.targets import with_masked_password

_CREDENTIAL_HEADER = re.compile(r"authoriz|authenticat|auth\b|cookie|credential|key|passw|secret|token", re.I)
"""Other headers, such as ``Host``, stay readable for the external monitors that run these checks."""


def without_secrets(definition: dict[str, object]) -> dict[str, object]:
    """``definition`` with ``xxxxx`` in place of the URL's password and of the values of headers with credentials."""
    if not definition:
        return definition
    masked = dict(definition)
    if isinstance(url := definition.get("HTTP"), str):
        masked["HTTP"] = with_masked_password(url)
    if isinstance(headers := definition.get("Header"), dict):
        masked["Header"] = {
            name: ["xxxxx"] if values and _CREDENTIAL_HEADER.search(name) else values
            for name, values in headers.items()
        }
    return masked
