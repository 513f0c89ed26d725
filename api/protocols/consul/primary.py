"""Marks the elected primary instance of a service that was registered through the Consul API.

Consul's tags and ``Meta`` come from the stored registration, which an election does not change. An election changes
only the instance's metadata, which was derived from that registration: it adds the tag ``primary`` and a fencing token,
or hides such marks if the client set them itself. This module applies the same changes to the tags and ``Meta``.
"""

from __future__ import annotations

from msgspec.structs import replace

from artemis.api.common.foreign.consul import Service
from artemis.catalog.roles import PRIMARY_TAG, PRIMARY_TOKEN, is_primary_tag, without_marks
from artemis.model import Instance

_TOKEN_TAG = f"{PRIMARY_TOKEN}="


def with_role(service: Service, instance: Instance) -> Service:
    """Return ``service`` with the primary tag and fencing token added or removed to match ``instance``."""
    shown = instance.metadata or {}
    token = shown.get(PRIMARY_TOKEN)
    own_tokens = [tag.removeprefix(_TOKEN_TAG) for tag in service.tags if tag.startswith(_TOKEN_TAG)]
    own_token = service.meta.get(PRIMARY_TOKEN, own_tokens[-1] if own_tokens else None)
    # If Meta has a "tags" entry, the instance's metadata has that entry instead of the service's tags. A primary tag
    # that is missing from the metadata then does not mean that the election has hidden it.
    has_own_tag = "tags" not in service.meta and any(map(is_primary_tag, service.tags))
    shows_tag = any(map(is_primary_tag, (shown.get("tags") or "").split(",")))
    if token == own_token and (shows_tag or not has_own_tag):
        return service
    tags = tuple(tag for tag in service.tags if not is_primary_tag(tag) and not tag.startswith(_TOKEN_TAG))
    meta = {name: value for name, value in (without_marks(service.meta) or {}).items() if value is not None}
    if token is None:
        return replace(service, tags=tags, meta=meta)
    return replace(service, tags=(*tags, PRIMARY_TAG), meta={**meta, PRIMARY_TOKEN: token})
