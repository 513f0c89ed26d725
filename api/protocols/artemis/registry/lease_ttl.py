"""The lease TTL of a registration.

The first of these counts: ``leaseTtlMs`` of the instance, ``lease_ttl_ms`` in its metadata, the ``java_registry`` mark,
the default of the dialect. The defaults are in ``api/config/settings.py``.
"""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.config.settings import HttpSettings
from artemis.api.http.errors import shown
from artemis.api.protocols.artemis.dialects.reading import is_blank, whole_number
from artemis.api.protocols.artemis.dialects.shapes import SentInstance

TTL_METADATA = "lease_ttl_ms"
JAVA_REGISTRY_METADATA = "java_registry"


def is_legacy(metadata: Mapping[str, str | None] | None) -> bool:
    """True for an instance with the ``java_registry`` mark (``java-http.md`` 5.2)."""
    return metadata is not None and not is_blank(metadata.get(JAVA_REGISTRY_METADATA))


class LeaseTtl:
    """Chooses and checks the TTL."""

    def __init__(self, settings: HttpSettings) -> None:
        self._min = settings.ttl_ms_min
        self._max = settings.ttl_ms_max
        self._java_registry = settings.java_registry_ttl_ms
        self._default = settings.default_ttl_ms
        self._strict = settings.snake_ttl_ms

    def of(self, sent: SentInstance, *, strict: bool) -> int | str:
        """The TTL in milliseconds, or an error message."""
        if sent.lease_ttl_ms is not None:
            return self._checked("lease_ttl_ms" if strict else "leaseTtlMs", sent.lease_ttl_ms, sent.lease_ttl_ms)
        metadata = sent.metadata
        if metadata:
            text = metadata.get(TTL_METADATA)
            if text is not None:
                return self._checked(f"metadata.{TTL_METADATA}", whole_number(text.strip()), text)
            if is_legacy(metadata):
                return self._java_registry
        return self._strict if strict else self._default

    def _checked(self, field: str, ttl_ms: int | None, sent: object) -> int | str:
        if ttl_ms is not None and self._min <= ttl_ms <= self._max:
            return ttl_ms
        return f"instance.{field}: must be {self._min} to {self._max} milliseconds, not {shown(sent)}"
