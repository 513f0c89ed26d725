"""Keeps a route rule small although each release has a group of its own.

A *former* group has the weight 0 in all zones, released and staged, both before and after a change of its rule. The
latest ones stay in the rule, so that they get requests if no group with a weight has an instance. An older one is
unlinked unless it is still *in use*: without its link, callers would treat its instances differently, or an operator
would lose sight of something that belongs to it.

This upkeep must never cause the rejection of the change that carries it, which may be an urgent rollback. Each edit of
a link writes the whole rule, and ``edit_limits`` rejects a command that writes too much. So the upkeep gets only half
of the bytes that it could use. The other half is for what is not known here: the author, the reason and the pull-outs.
The cost is that a very large rule takes several changes to shrink.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.msgpack import encode

from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.edit_limits import ITEMS_MAX, RULE_BYTES_MAX, WRITTEN_BYTES_MAX, written_bytes
from artemis.api.service.traffic.rule_weights import Weights, nonzero, released_weights
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.edits import Edit, Manage, PutLink, ReleaseLink
from artemis.traffic.model import Author, GroupKey, Link, RouteRule
from artemis.traffic.part import Traffic
from artemis.traffic.weights import group_name

KEPT_MAX = 10
"""How many former groups a rule keeps in any case: those that were added to it last."""
RESTATED_LINKS_MAX = 48
"""A change writes the weight 0 of the kept groups again, so that the log lists them, unless it would then write more
links than this."""
UNLINKED_LINKS_MAX = 120
"""How many links one change removes. Later changes remove the rest."""
EDITS_PER_WEIGHT = 4
"""A weight may take an edit each to create its group, to stage it, to release it, and to end the group's rollback."""


class FormerGroups(NamedTuple):
    """What a change of a rule does with the links of its former groups."""

    untouched: frozenset[GroupKey] = frozenset()
    """It writes no weight for these."""
    unlinked: tuple[GroupKey, ...] = ()


async def former_groups(
    registry: Registry, rule: RouteRule, weights: Weights, *, stage: bool, planned: Iterable[GroupKey] = ()
) -> FormerGroups:
    """Decide on the former groups of a rule that gets ``weights``. ``planned``: groups that will get instances."""
    former = _former_links(rule, weights)
    if not former:
        return FormerGroups()
    older = list(former)[:-KEPT_MAX]
    all_keys = {link.group for link in rule.links} | weights.keys()
    untouched = frozenset(key for name in older for key in former[name])
    written = all_keys - untouched
    if len(written) > RESTATED_LINKS_MAX or _cost(registry.traffic, rule, written) > WRITTEN_BYTES_MAX // 2:
        untouched = frozenset(key for keys in former.values() for key in keys)

    # A rollback restores the weights from before the last change of weights. The groups that had one then are not
    # former groups during that change, but would be in a later write that changes no weight.
    released = nonzero(released_weights(rule))
    if not older or stage or released == nonzero(weights):
        return FormerGroups(untouched)

    room = min(UNLINKED_LINKS_MAX, _removals_max(registry.traffic, rule, all_keys - untouched))
    in_use = {key.name.strip() for key in (*weights, *planned)} | await _names_in_use(registry, rule)
    unlinked: list[GroupKey] = []
    for name in older:
        if name not in in_use and len(unlinked) + len(former[name]) <= room:
            unlinked += former[name]
    return FormerGroups(untouched, tuple(unlinked))


def left_behind(traffic: Traffic, rule: RouteRule, weights: Weights) -> FormerGroups:
    """Decide on the links of a deleted rule that is created again with ``weights``.

    Other links must go if they have a weight, because they would get requests, or if their group has one, because they
    would exclude a zone. The rest go as far as there is room.
    """
    others = [link for link in rule.links if link.group not in weights]
    names = {key.name.strip() for key in nonzero(weights)}
    weighted = [link.group for link in others if _has_weight(link) or link.group.name.strip() in names]
    former = [link.group for link in others if not _has_weight(link) and link.group.name.strip() not in names]
    spare_edits = ITEMS_MAX - EDITS_PER_WEIGHT * len(weights) - 1  # one edit restores the rule itself
    room = min(spare_edits, _removals_max(traffic, rule, weights)) - len(weighted)
    return FormerGroups(frozenset(former), (*weighted, *former[: max(0, room)]))


def _has_weight(link: Link) -> bool:
    """Whether a link has a released or staged weight other than 0. None stands for a default above 0."""
    return (link.weight, link.unreleased_weight) != (0, 0)


def _former_links(rule: RouteRule, weights: Weights) -> dict[str, list[GroupKey]]:
    """The links of each former group by its name, the oldest group first."""
    weighted = {link.group.name.strip() for link in rule.links if _has_weight(link)}
    weighted |= {key.name.strip() for key in nonzero(weights)}
    by_name: dict[str, list[GroupKey]] = {}
    for link in rule.links:
        if (name := link.group.name.strip()) not in weighted:
            by_name.setdefault(name, []).append(link.group)
    return by_name


def _cost(traffic: Traffic, rule: RouteRule, written: Iterable[GroupKey]) -> int:
    """The bytes that ``check_cost`` charges for staging and releasing the weights of the ``written`` links."""
    edits: list[Edit] = []
    for key in written:
        edits += [PutLink(rule.name, key, 0), ReleaseLink(rule.name, key)]
    return written_bytes(Manage(tuple(edits), Author()), traffic)


def _removals_max(traffic: Traffic, rule: RouteRule, written: Iterable[GroupKey]) -> int:
    """How many links a change may remove besides setting the weights of the ``written`` ones."""
    spare_bytes = RULE_BYTES_MAX - _cost(traffic, rule, written)
    bytes_per_removal = len(encode(rule))
    return spare_bytes // 2 // bytes_per_removal


async def _names_in_use(registry: Registry, rule: RouteRule) -> set[str]:
    """The names of the service's groups that have an instance, a member, a tag or a pull-out in any zone."""
    service_id, traffic = canonical(rule.service_id), registry.traffic
    names = {group_name(row.instance) for row in traffic.routing.logical.of_service(service_id)}
    names |= {
        canonical(group.key.name).strip()
        for group in traffic.routing.groups.of_service(service_id)
        if group.members or group.tags or group.key.canonical.target in traffic.operations
    }
    # An instance that a failover lists, or may list later, would count for the largest group if its own had no link.
    policy = registry.failover.policy_of(service_id)
    imported = [] if policy is None else [f"{service_id}@{region}" for region in policy.regions]
    for view in filter(None, [registry.frozen_service(each) for each in (service_id, *imported)]):
        async for records in slices(view.all_records, MEDIUM_BATCH_SIZE):
            names.update(group_name(record.instance) for record in records)
    return names
