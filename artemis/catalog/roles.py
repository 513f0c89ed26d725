"""The tag ``primary`` in the records of services that have an election. ``artemis.coordination`` decides who has it.

The tag and the fencing token are in the stored instance, so that every lookup, watch and export shows them without
knowing of elections. On such a service, both are removed from all instances but the primary. If that changes the
metadata that a client registered, the original is saved, and restored when the election ends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from artemis.model import Instance, InstanceKey, Record

PRIMARY_TAG = "primary"
PRIMARY_TOKEN = "primary_token"
"""Metadata key of the primary's fencing token."""

Metadata = Mapping[str, str | None] | None


class Election(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """How a service gets its primary, and which instance is the primary now."""

    kind: Literal["lock", "cluster"]
    primary: InstanceKey | None = None
    token: int = 0
    since_at_ms: int = 0


class Roles:
    """The elections of all services, and the metadata that they have replaced."""

    def __init__(self) -> None:
        self.elections: dict[str, Election] = {}
        """By canonical service id."""
        self.registered: dict[InstanceKey, Metadata] = {}
        """The original metadata of each instance whose stored metadata an election has changed."""

    def present(self, key: InstanceKey, instance: Instance) -> Instance:
        """Add or remove the primary tag and token as the election requires.

        Saves the original metadata if it changes.
        """
        election = self.elections.get(key.service_id)
        self.registered.pop(key, None)
        if election is None:
            return instance
        instance = without_election(instance)
        shown = without_marks(instance.metadata)
        if election.primary == key:
            tags = (shown or {}).get("tags")
            marks = {"tags": f"{tags},{PRIMARY_TAG}" if tags else PRIMARY_TAG, PRIMARY_TOKEN: str(election.token)}
            shown = {**(shown or {}), **marks}
        if shown is instance.metadata:
            return instance
        self.registered[key] = instance.metadata
        return instance.replace(metadata=shown)

    def as_registered(self, record: Record) -> Instance:
        """The instance of a record with the metadata that its client sent."""
        instance = record.instance
        if self.registered and (key := record.key) in self.registered:
            return instance.replace(metadata=self.registered[key])
        return instance


def without_election(instance: Instance) -> Instance:
    """Remove the tag and the token if the instance was copied from a primary's record, by a client or a failover."""
    if instance.metadata is None or PRIMARY_TOKEN not in instance.metadata:
        return instance
    return instance.replace(metadata=without_marks(instance.metadata))


def is_primary_tag(tag: str) -> bool:
    """Whether ``tag`` is the primary tag. Case-insensitive, because DNS lookups match tags that way."""
    return tag.isascii() and tag.strip().lower() == PRIMARY_TAG


def without_marks(metadata: Metadata) -> Metadata:
    """``metadata`` without the tag and the token. The same object if it has neither."""
    if metadata is None:
        return None
    tags = (metadata.get("tags") or "").split(",")
    other_tags = [tag for tag in tags if not is_primary_tag(tag)]
    if len(other_tags) == len(tags) and PRIMARY_TOKEN not in metadata:
        return metadata
    plain = {name: value for name, value in metadata.items() if name != PRIMARY_TOKEN}
    if not other_tags:
        del plain["tags"]
    elif len(other_tags) < len(tags):
        plain["tags"] = ",".join(other_tags)
    return plain
