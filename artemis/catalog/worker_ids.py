"""Worker processes that register under one configured instance id, each with a suffix of its own.

The suffix changes with every restart, so operators drain the configured id, which covers all its workers. These rules
decide which instances a drain hides, so all members must agree on them. They are part of log format 7.
"""

from __future__ import annotations

from artemis.model import Instance, canonical

WORKER_OF = "artemis.worker-of"
"""Metadata key for the configured id. The id alone is ambiguous: ``orders-1`` need not be a worker of ``orders``."""


def worker_instance(configured: Instance, pid: int) -> Instance:
    """The instance that one worker process registers."""
    metadata = {**(configured.metadata or {}), WORKER_OF: configured.instance_id}
    return configured.replace(instance_id=f"{configured.instance_id}-{pid}", metadata=metadata)


def configured_id(instance: Instance, imported_from: str | None = None) -> str | None:
    """The canonical id that a worker was configured with, or None if the instance is no worker.

    Like every id from another region, it ends in ``@`` and the region that the instance is ``imported_from``.
    """
    configured = canonical(instance.metadata.get(WORKER_OF)) if instance.metadata else ""
    if not configured or not canonical(instance.instance_id).startswith(f"{configured}-"):
        return None
    return configured if imported_from is None else f"{configured}@{imported_from}"


def worker_prefix(instance_id: str) -> str:
    """A prefix shared by the ids of all workers of a canonical configured id, which may end in ``@region``."""
    return instance_id.rpartition("@")[0] if "@" in instance_id else f"{instance_id}-"
