"""Compares the cluster-wide settings in effect with those that the members set.

A member stores the values that it sets when it starts, and when a reload changes them, so the last one wins. Each
member also tells the others what it sets. The reload that drops a setting from the last member stores its default.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping

from artemis.api.config.table import format_value
from artemis.api.load.grid import periodic_delay
from artemis.api.service.findings import HealthFinding
from artemis.cluster.settings import DEFAULT_SETTINGS, stored_settings
from artemis.consensus.node import ConsensusNode

POLL_S = 2.0
REPORTS_S = 1.0
"""How long a reload waits for the reports of members that drop the same setting at the same time."""
STORE_S = 5.0
"""How long a reload waits until a default is stored."""
RELOAD_POLL_S = 0.02

MemberSettings = Mapping[str, Mapping[str, int] | None]
"""What each member sets. None if that is unknown, because it is down."""


def _values_by_member(key: str, members: MemberSettings) -> dict[str, int]:
    return {name: own[key] for name, own in sorted(members.items()) if own and key in own}


def settings_findings(stored: Mapping[str, int], members: MemberSettings) -> Iterator[HealthFinding]:
    """Yield the settings whose value in effect does not follow from the members' configuration."""
    for key, value in stored.items():
        by_member = _values_by_member(key, members)
        in_effect = f"the cluster has {key} = {format_value(value)}"
        if any(each != value for each in by_member.values()):
            values = ", ".join(f"{name} sets {format_value(each)}" for name, each in by_member.items())
            text = f"{in_effect}, and {values}; a restart may change it, so use one value on all members"
            yield HealthFinding("settings-differ", "warning", text)
        elif not by_member and value != DEFAULT_SETTINGS[key] and None not in members.values():
            default = format_value(DEFAULT_SETTINGS[key])
            text = f"{in_effect}, which no member sets; set that value to keep it, or {default} for the default"
            yield HealthFinding("setting-left-over", "warning", text)


def lost_settings(stored: Mapping[str, int], members: MemberSettings, node_id: str) -> list[str]:
    """The settings that ``node_id`` sets and no member contradicts, but that are not in effect.

    That happens if two members store different settings of one group at the same time, or if a member that has stored
    another value no longer sets it, or has left.
    """
    if None in members.values():
        return []
    lost = []
    for key, value in stored.items():
        by_member = _values_by_member(key, members)
        if node_id in by_member and set(by_member.values()) == {by_member[node_id]} and by_member[node_id] != value:
            lost.append(key)
    return lost


async def reset_dropped(node: ConsensusNode, dropped: Collection[str]) -> dict[str, str]:
    """Store the defaults of the settings that a reload has dropped, unless another member sets them or may set them.

    Returns a warning for each setting that does not have its default. The node must have reported the drop already.
    """
    if not dropped:
        return {}

    def not_default(keys: Collection[str]) -> list[str]:
        stored = stored_settings(node.registry)
        return sorted(key for key in keys if stored[key] != DEFAULT_SETTINGS[key])

    def obstacles() -> dict[str, str]:
        stored, members = stored_settings(node.registry), node.member_settings()
        return {key: text for key in not_default(dropped) if (text := _why_it_stays(key, stored[key], members))}

    # If all members reload at once, each would otherwise leave the reset to the others.
    await _wait_until(lambda: not obstacles(), REPORTS_S)
    warnings = obstacles()
    if resets := [key for key in not_default(dropped) if key not in warnings]:
        node.reset_later(resets)
        await _wait_until(lambda: not not_default(resets), STORE_S)
        for key in not_default(resets):
            value = format_value(stored_settings(node.registry)[key])
            warnings[key] = f"{key} = {value} stays in effect until this member can store the default"
    return warnings


def _why_it_stays(key: str, value: int, members: MemberSettings) -> str | None:
    stays = f"{key} = {format_value(value)} stays in effect"
    if by_member := _values_by_member(key, members):
        values = ", ".join(f"{name} sets {format_value(each)}" for name, each in by_member.items())
        if value in by_member.values():
            return f"{stays}, because {values}"
        return f"{key} does not return to its default, because {values}"
    if down := sorted(name for name, own in members.items() if own is None):
        default = format_value(DEFAULT_SETTINGS[key])
        return f"{stays}, because a member that is down may set it ({', '.join(down)}); to end it, set {default}"
    return None


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    """Return once ``condition`` holds, or after the timeout."""
    for _ in range(round(timeout_s / RELOAD_POLL_S)):
        if condition():
            return
        await asyncio.sleep(RELOAD_POLL_S)


class SettingsJob:
    """Stores the lost settings of this member again, and reports what it cannot resolve."""

    def __init__(self, node: ConsensusNode) -> None:
        self._node = node

    def findings(self) -> list[HealthFinding]:
        if not self._node.status().ready:  # its state may be of the past
            return []
        return list(settings_findings(stored_settings(self._node.registry), self._node.member_settings()))

    async def run(self) -> None:
        node = self._node
        while True:
            await asyncio.sleep(periodic_delay(POLL_S))
            status = node.status()
            if status.ready:
                node.announce_again(
                    lost_settings(stored_settings(node.registry), node.member_settings(), status.node_id)
                )
