"""Copies the *originals* of the old registry, which applications have registered themselves, into Artemis."""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.programs.bridge.adapter import DIGEST, MARKER, Entry, Key, digest_of
from artemis.api.programs.bridge.artemis_view import ArtemisView, digest_in
from artemis.api.programs.bridge.old_view import OldView
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror.status import Problem
from artemis.client import Instance
from artemis.model import ForeignRegistration, InstanceKey

PULLED_OUT = "its copy is pulled out in Artemis, but callers of the old registry still find it; drain it there"


class _Prepared(NamedTuple):
    entry: Entry
    key: InstanceKey
    copy: Instance


class Inbound:
    """The direction ``in``."""

    def __init__(self, settings: Settings, artemis: ArtemisView, old: OldView, status: Status) -> None:
        self._settings = settings
        self._artemis = artemis
        self._old = old
        self._status = status
        self._prepared: dict[Key, _Prepared] = {}
        """The copies planned from the last listing. Not updated or written while the old registry is unreadable."""

    async def reconcile(self) -> None:
        """Make one pass. Raises ``ArtemisError``."""
        reconciler = self._artemis.reconciler
        await reconciler.renew()
        desired, foreign_registrations = self._desired()
        await reconciler.write(desired, keep=self._must_stay, foreign_registrations=foreign_registrations)
        if self._old.is_current:
            self._status.starting -= {"in"}
        self._report(sum(key not in desired for key in reconciler.owned))

    def differences(self) -> dict[Key, str]:
        """Describe each difference between the registries, including stale copies that ``_must_stay`` would keep."""
        desired, owned = self._desired()[0], self._artemis.reconciler.owned
        found = {_key(key): "its copy in Artemis has no original" for key in owned if key not in desired}
        for key, instance in desired.items():
            if key not in owned:
                found[_key(key)] = "is missing in Artemis"
            elif digest_in(owned[key].instance) != digest_in(instance):
                found[_key(key)] = "its copy in Artemis is outdated"
        return found | dict.fromkeys(self._artemis.pulled_out_copies, PULLED_OUT)

    def _desired(self) -> tuple[dict[InstanceKey, Instance], dict[InstanceKey, ForeignRegistration]]:
        if not self._old.is_current:
            return {}, {}  # the last listing may name instances that are gone, so nothing is registered from it
        prepared = {}
        for key, entry in self._old.state.originals.items():
            if key not in self._artemis.originals:
                known = self._prepared.get(key)
                prepared[key] = known if known is not None and known.entry == entry else self._prepare(entry)
        self._prepared = prepared
        desired = {each.key: each.copy for each in prepared.values()}
        return desired, {each.key: each.entry.foreign for each in prepared.values() if each.entry.foreign is not None}

    def _prepare(self, entry: Entry) -> _Prepared:
        instance = entry.instance
        metadata = {**(instance.metadata or {}), MARKER: self._settings.name, DIGEST: digest_of(entry)}
        copy = instance.replace(region_id=instance.region_id or self._artemis.region_id, metadata=metadata)
        return _Prepared(entry, copy.key, copy)

    def _must_stay(self, copy_key: InstanceKey) -> bool:
        """Whether a copy that this pass has not planned stays, because its original is not known to be gone."""
        key, old = _key(copy_key), self._old
        # Artemis has an original, or this pass plans a copy, with the same ids under another region. The instance must
        # not be listed twice.
        if key in self._artemis.originals or (old.is_current and key in self._prepared):
            return False
        # A poll during the writes of this pass has found the original again. The next pass updates its copy.
        if key in old.state.originals:
            return True
        return not old.has_left(key)

    def _report(self, kept_count: int) -> None:
        status, reconciler = self._status, self._artemis.reconciler
        rejected = {_key(key): f"Artemis rejects it: {each.why}" for key, each in reconciler.rejected.items()}
        status.report_instances("in", "registrations", "rejected", rejected)
        status.report_instances("in", "unusable instances", "skipped", self._old.state.skipped)
        status.report_instances(
            "in", "pull-outs", "pulled-out", dict.fromkeys(self._artemis.pulled_out_copies, PULLED_OUT)
        )
        message = "the old registry may have lost data, so the copies of missing instances stay for now"
        keeps_missing = kept_count and self._old.is_current and self._old.is_settling
        status.report("in", "missing instances", [Problem("settling", message)] if keeps_missing else [])


def _key(key: InstanceKey) -> Key:
    return Key(key.service_id, key.instance_id)
