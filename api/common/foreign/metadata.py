"""The metadata and tags that other protocols show for an instance."""

from __future__ import annotations

from artemis.api.common.foreign.eureka import EUREKA_FIELDS
from artemis.api.common.text import is_blank
from artemis.catalog.worker_ids import WORKER_OF
from artemis.consul.registrations import LEASED
from artemis.model import Instance

BRIDGE_METADATA = "artemis_bridge"
"""The key that marks a copy made by ``artemis bridge``, in either registry. Its value is the name of the bridge."""
INTERNAL_METADATA = frozenset((EUREKA_FIELDS, LEASED, WORKER_OF))
"""Metadata keys that no view shows."""


def metadata_of(instance: Instance) -> dict[str, str]:
    """The metadata of an instance, without null values and internal keys."""
    entries = (instance.metadata or {}).items()
    return {key: value for key, value in entries if value is not None and key not in INTERNAL_METADATA}


def tags_of(instance: Instance) -> list[str]:
    """The comma-separated ``tags`` in the metadata, followed by every other entry as ``key=value``."""
    metadata = metadata_of(instance)
    tags = [tag.strip() for tag in metadata.pop("tags", "").split(",") if not is_blank(tag)]
    return tags + [f"{key}={value}" for key, value in metadata.items()]
