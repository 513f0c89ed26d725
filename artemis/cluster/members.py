"""The HTTP addresses that members have announced. Raft membership itself is in ``consensus/``."""

from __future__ import annotations

from collections.abc import Mapping

from artemis.model import Member, canonical
from artemis.outcomes import Announced
from artemis.part import Command, Part, Section, SectionReader, State


class Announce(Command, frozen=True, tag=4):
    """Store the HTTP address of a member."""

    member: Member


class Members(Part):
    """The part that holds the last announcement of each member."""

    name = "members"
    commands = (Announce,)

    def __init__(self, state: State) -> None:
        self.by_id: dict[str, Member] = {}
        self.regions: tuple[str, ...] = ()
        """The canonical regions that members name, sorted."""

    def execute(self, command: Announce, state: State) -> Announced:
        self.by_id[command.member.node_id] = command.member
        self._collect_regions()
        return Announced(state.revision)

    def digest(self, state: State) -> Mapping[str, object]:
        return {"members": list(self.by_id.values())}

    def freeze(self, state: State) -> Section:
        return Section(header={"members": list(self.by_id.values())})

    def restore(self, reader: SectionReader, state: State) -> None:
        self.by_id = {member.node_id: member for member in reader.header("members", list[Member])}
        self._collect_regions()

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self.by_id.clear()
        self._collect_regions()

    def _collect_regions(self) -> None:
        self.regions = tuple(sorted({canonical(member.region_id) for member in self.by_id.values()} - {""}))
