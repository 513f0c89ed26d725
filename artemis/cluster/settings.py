"""The settings of a node that are replicated, and so apply to the whole cluster, by the names that operators use."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct
from msgspec.structs import astuple, replace

from artemis.catalog.commands import SetQuota
from artemis.coordination.commands import SetCoordinationQuota
from artemis.keys.versions import SetKeyVersions
from artemis.leases.part import SetProtection
from artemis.part import Command
from artemis.registry import Registry
from artemis.traffic.edits import SetRetention


def _groups(registry: Registry) -> list[tuple[Callable[..., Command], Struct]]:
    """Each stored group of settings, after the command that replaces it."""
    return [
        (SetProtection, registry.protection_settings),
        (SetQuota, registry.quota),
        (SetCoordinationQuota, registry.sessions.quota),
        (SetRetention, registry.traffic.log.bounds),
        (SetKeyVersions, registry.key_versions.settings),
    ]


def stored_settings(registry: Registry) -> dict[str, int]:
    """The value in effect of each cluster-wide setting."""
    values: dict[str, int] = {}
    for _, group in _groups(registry):
        values.update(zip(group.__struct_encode_fields__, astuple(group), strict=True))
    return values


def setting_commands(registry: Registry, wanted: Mapping[str, int]) -> list[Command]:
    """The commands that store ``wanted``, and leave all other settings as ``registry`` has them."""
    commands = []
    for command, group in _groups(registry):
        names = zip(group.__struct_fields__, group.__struct_encode_fields__, strict=True)
        changed = replace(group, **{field: wanted[key] for field, key in names if key in wanted})
        if changed != group:
            commands.append(command(changed))
    return commands


DEFAULT_SETTINGS: Mapping[str, int] = stored_settings(Registry())
