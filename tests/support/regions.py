"""A registry that imports regions, driven by commands as an importer would propose them."""

from __future__ import annotations

from artemis.model import Instance, key_of
from artemis.outcomes import Configured, Imported, Outcome
from artemis.regions.commands import (
    Confirmation,
    ImportBatch,
    LinkSettings,
    PutImport,
    RemoteChange,
    RemoteDelete,
    RemotePut,
    SetFailover,
)
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from tests.support.replica import Replica

LINK = LinkSettings(("https://127.0.0.1:1",), "s3cret")


def put(*instances: Instance) -> list[RemoteChange]:
    return [RemotePut(each) for each in instances]


def delete(*instances: Instance) -> list[RemoteChange]:
    return [RemoteDelete(key_of(each)) for each in instances]


def pull_out(target: Target) -> Manage:
    return Manage((Begin(target, "pull-out"),), Author())


def bring_back(target: Target) -> Manage:
    return Manage((End(target),), Author())


class ImportingReplica(Replica):
    def link(self, *regions: str, settings: LinkSettings = LINK) -> None:
        for region in regions:
            assert isinstance(self.propose(PutImport(region, settings)), Imported)

    def batch_for(self, region: str, changes=(), **fields) -> ImportBatch:
        """Build the next import batch of a region. By default it marks the import as up to date now."""
        link = self.registry.imports.by_name[region]
        confirmed = Confirmation(self.clock_ms, self.epoch_ms + self.clock_ms)
        defaults = {"step": link.step, "member": "n1", "cursor": "c", "revision": 1, "confirmed": confirmed}
        return ImportBatch(name=region, changes=tuple(changes), **(defaults | fields))

    def batch(self, region: str, changes=(), **fields) -> Outcome | None:
        return self.propose(self.batch_for(region, changes, **fields))

    def policy(self, service_id: str, *regions: str, min_up: int | None = 1) -> None:
        assert isinstance(self.propose(SetFailover(service_id, regions, min_up, Author("ann"))), Configured)

    def wait(self, duration_ms: int, *confirming: str) -> None:
        """Advance the clock in 1 s steps, with empty batches that keep the imports of ``confirming`` current."""
        end_ms = self.clock_ms + duration_ms
        while self.clock_ms < end_ms:
            self.clock_ms = min(end_ms, self.clock_ms + 1_000)
            self.together(*map(self.batch_for, confirming))

    def finish(self) -> int:
        """Apply empty entries while there is work, as the leader does. Returns their number."""
        for count in range(10_000):
            if not self.registry.unfinished:
                return count
            self.entry()
        raise AssertionError("the work does not end")

    def listed(self, service_id: str) -> list[str]:
        view = self.registry.service(service_id)
        return [] if view is None else sorted(record.instance.instance_id for record in view.records)
