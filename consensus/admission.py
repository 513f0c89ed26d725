"""Whether this member may take part. It must not if it has lost votes or acknowledgements (hazard J4).

A member with an empty data directory has forgotten its promises. If it took part as a new one, committed entries could
be lost: n1 and n2 acknowledged them, n1's disk is replaced, and n1 and n3 (which lacks them) elect n3. So a member
takes part only after its journal was *admitted*, and the admission is durable:

- **Founding.** Members without data introduce themselves to all others. Once all members have said that they have no
  data, the cluster is founded. Each member stores the journal ids of all (``founders``).
- **Restored members** found a cluster in the same way, if their logs begin in the same term. It depends on the backup
  (``artemis/backup.py``). The founding adds a generation to it, drawn from the journal ids. So all later terms tell one
  cluster from others that began with the same backup, and may have other entries in the same places.
- **Slow founders** are recognised by their journal id. Any admitted member admits them.
- **Added members** introduce themselves too. The leader notes the journal id in the log (``membership``). Once that is
  committed, any member admits them. Until then nobody counts on their promises, and later ones name this journal.
- **Lost data.** Any other member without data has lost it. It stops with a message, unless the operator has started it
  with ``--rejoin``. Then it takes the state from a leader that a majority without it has confirmed after it asked. It
  takes part once it holds everything that was committed by then.

The confirming majority shares a member with every majority that counted on the lost data. So that leader's term is the
newest one that a lost promise can have helped to decide. One promise remains: a lost vote for a candidate without other
votes so far. Example: n1 is cut off in term 3 and holds n3's lost vote. n3 rejoins in term 2 with n2, n4 and n5, and
votes for n5 in term 3. If n2 later votes for n1, both n1 and n5 lead term 3. Therefore a rejoining member first learns
the term of every other member, and does not vote in any term up to the highest.

The members that it has to hear are those in the state that it took. A member that was added later has no vote yet, or
was added when that state was confirmed. One that was removed holds no vote that still elects it: a majority has the
entry that removed it, and refuses (``MEMBERS.md``).

The price: a cluster forms only when all its members run, and a member rejoins only while all others run.

A member may also have lost only the end of its log: it was started from an older copy of its data directory. The others
notice that (``acknowledged``), and it stops before it promises them anything.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from artemis.backup import JUMP
from artemis.consensus.acknowledged import GENERATION
from artemis.consensus.durability import Outbox
from artemis.consensus.messages import Admitted, Introduction, IntroductionReply, RejoinIndex
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.storage.journal import Journal
from artemis.consensus.world import Clock

log = logging.getLogger("artemis.consensus")

ASK_AGAIN_SECONDS = 0.1

GENERATIONS = 1 << 20
"""Terms stay below 2**53: JavaScript reads larger numbers wrongly."""


def warn_of_settings(journal: Journal, node_id: str, members: tuple[str, ...]) -> None:
    """Log a warning if the settings name other members than the data does: they cannot change them.

    Once the log names the members, the settings only tell how to find them, and may be older or newer.
    """
    founders = journal.founders
    if node_id in founders and set(founders) != set(members) and journal.configurations.newest is None:
        ours, theirs = ", ".join(sorted(founders)), ", ".join(members)
        log.warning("peers names %s, but the members are %s: only artemis member can change them", theirs, ours)


@dataclass(eq=False, repr=False)
class Admission:
    """The admission of this member. Until it is ``done``, the core sees no messages."""

    core: RaftCore
    outbox: Outbox
    clock: Clock
    rejoin: bool
    """The operator confirms that this member's data is lost."""
    stop: Callable[[str], None]
    """Ends the node with a reason."""
    note: Callable[[str, bytes], None]
    """As leader: note in the log with which journal an added member takes part."""
    _fresh: dict[str, bytes] = field(default_factory=dict)
    _founders: dict[str, bytes] = field(default_factory=dict)
    """As a rejoining member: the founders, as an admitted member reported them."""
    _terms: dict[str, int] = field(default_factory=dict)
    """The term of each member that has answered since this start."""
    _has_state: bool = False
    _joins: bool = False
    """The others have data, and none of this member yet."""
    _asked_at: float = float("-inf")
    foreign: set[str] = field(default_factory=set)
    """Members that belong to another restored cluster. Only what may end this is heard of them."""
    _had: tuple[int, str] = (0, "")
    """The highest entry that another member knows to have been stored here, and that member."""
    rejoin_from: int | None = None
    """As a rejoining member: the lowest index at which a snapshot may end."""

    @property
    def done(self) -> bool:
        """True if this member takes part."""
        return bool(self.core.journal.founders)

    def reason(self) -> str | None:
        """Why this member does not take part yet, or None."""
        if self.done:
            return None
        unheard = [peer for peer in self.core.peers() if peer not in self._terms]
        if self._has_state and unheard:
            return f"rejoining: has the cluster's state and waits until it has heard of {', '.join(unheard)}"
        if self.rejoin_from is not None:
            return "rejoining: receives the cluster's state"
        if self._founders:
            return "rejoining: waits for a leader that a majority confirms without it"
        if self._joins:
            return "joining: waits until the cluster has noted this member (artemis member add)"
        missing = [peer for peer in self.core.peers() if peer not in self._fresh]
        if others := [peer for peer in self._fresh if not self._began_with(peer)]:
            return f"this member and {', '.join(others)} were not restored from the same backup"
        if not missing:
            return "founding the cluster: not on disk yet"
        return f"no data yet: waits for {', '.join(missing)}, because a new cluster starts when all members run"

    @property
    def due_at(self) -> float:
        """When ``tick`` repeats the introduction, in monotonic seconds."""
        return self._asked_at + ASK_AGAIN_SECONDS

    def tick(self) -> None:
        """Introduce this member to the others again. A lone member founds its cluster at once."""
        if self.done or self.clock() - self._asked_at < ASK_AGAIN_SECONDS:
            return
        self._asked_at = self.clock()
        self._found_if_complete()
        # Those in the settings may have been removed meanwhile. The present members know this one, and connect to it.
        for peer in dict.fromkeys((*self.core.peers(), *sorted(self.outbox.links_up))):
            self.outbox.send(peer, Introduction(self.core.journal.journal_id, self.rejoin and not self._has_state))

    # -- without data ------------------------------------------------------------------------------------------------

    def on_reply(self, peer: str, reply: IntroductionReply) -> None:
        """Learn from ``peer`` whether this member is new, a founder, or has lost its data."""
        if self.done:
            return
        self._terms[peer] = reply.term
        if not reply.founders:
            self._fresh[peer] = reply.journal_id
            self._found_if_complete()
        elif reply.founders.get(self.core.node_id) == self.core.journal.journal_id:
            if not self._is_older_copy():  # from before the founding
                self._admit(reply.founders, reply.term)
        elif self.core.node_id not in reply.founders:
            self._joins = not self._is_restored(peer)
        elif not self.rejoin:
            self.stop(
                f"{peer} knows this member with other data, so this member's data is gone. Check data_dir, and that its"
                " disk is mounted. If the data is lost, start this member once with --rejoin to copy the others' state."
                f" If it was just restored from a backup, restore {peer} too, which still has the former data"
            )
        else:
            self._founders = reply.founders
            self._rejoin_if_complete()

    def on_admitted(self, peer: str, message: Admitted) -> None:
        """This member was added, and the others count on this journal from now on."""
        if self.done or message.journal_id != self.core.journal.journal_id:
            return
        if not self._is_restored(peer):
            log.info("joined the cluster")
            self._admit(message.founders)

    def _is_restored(self, peer: str) -> bool:
        """Stop this node if its data is that of a backup, which has founded no cluster. ``peer`` belongs to one."""
        is_restored = JUMP <= self.core.term < GENERATION
        if is_restored:
            self.stop(
                f"data_dir was restored from a backup, and {peer} has the data of a cluster that runs. Empty data_dir,"
                " and start this member once with --rejoin to copy the others' state"
            )
        return is_restored

    def on_rejoin_index(self, peer: str, message: RejoinIndex) -> None:
        """Learn which state is recent enough: from a confirmed leader, or from a member that remembers this one."""
        if not message.journal_id:
            if self._is_foreign(peer, message.term):
                return
            self._had = max(self._had, (message.index, peer))
            if self.done:
                self._is_older_copy()
            return
        mine = message.journal_id == self.core.journal.journal_id
        if mine and not self.done and self.rejoin and self.rejoin_from is None:
            log.info("rejoining: needs the state up to entry %d", message.index)
            self.rejoin_from = message.index

    def _is_older_copy(self) -> bool:
        """Stop this node if its log ends before an entry that it had. Returns True then."""
        (index, peer), last = self._had, self.core.journal.last_index
        if last < index:
            self.stop(
                f"data_dir is an older copy: {peer} knows that this member had stored entry {index}, and its log ends"
                f" at {last}. Acknowledged writes are missing from it. Empty data_dir, and start this member once with"
                " --rejoin to copy the others' state"
            )
        return last < index

    def on_installed(self, index: int) -> None:
        """A snapshot that ends at ``index`` is stored here."""
        if not self.done and self.rejoin_from is not None and index >= self.rejoin_from:
            self._has_state = True
            self._rejoin_if_complete()

    def _rejoin_if_complete(self) -> None:
        """The state may arrive before the answers, which wait for other disks. Without the founders' names this member
        would refuse its next start."""
        if self._has_state and self._founders and all(peer in self._terms for peer in self.core.peers()):
            self.core.elections.adopt_term(max(self._terms.values()), self.core.node_id)
            founders, seat = dict(self._founders), self.core.members.find(self.core.node_id)
            if seat is not None and seat.journal_id:
                del founders[seat.node_id]  # it was added later
            else:
                founders[self.core.node_id] = self.core.journal.journal_id
            self._admit(founders)

    def _found_if_complete(self) -> None:
        if all(peer in self._fresh and self._began_with(peer) for peer in self.core.peers()):
            log.info("cluster founded")
            founders = {**self._fresh, self.core.node_id: self.core.journal.journal_id}
            began = self.core.term % GENERATION
            generation = 1 + sum(map(int.from_bytes, founders.values())) % GENERATIONS if began else 0
            self._admit(founders, generation * GENERATION + began)

    def _began_with(self, peer: str) -> bool:
        """Whether ``peer``, which was not admitted yet, has the same backup, or none like this member."""
        return self._terms[peer] % GENERATION == self.core.term % GENERATION

    def _admit(self, founders: dict[str, bytes], term: int = 0) -> None:
        if term >= GENERATION:
            self.core.elections.adopt_term(term, self.core.node_id)
        self.core.journal.admit(founders)
        self.core.journal.configurations.on_changed()  # links compare the founders from now on, not the settings

    def _is_foreign(self, peer: str, term: int) -> bool:
        """Whether ``peer`` belongs to another restored cluster. This node stops if most members do."""
        if 0 in (generations := {term // GENERATION, self.core.term // GENERATION}) or len(generations) == 1:
            self.foreign.discard(peer)
            return False
        log.warning("%s belongs to another cluster that was restored from a backup, and is ignored", peer)
        self.foreign.add(peer)
        members = len(self.core.peers()) + 1
        if len(self.foreign) >= members - members // 2:
            others = ", ".join(sorted(self.foreign))
            self.stop(
                f"data_dir belongs to another cluster than {others}, which began with another restore. Empty data_dir,"
                " and start this member once with --rejoin to copy the others' state"
            )
        return True

    # -- for others without data -------------------------------------------------------------------------------------

    def on_introduction(self, peer: str, message: Introduction, confirm: Callable[[], None]) -> None:
        """Tell ``peer`` which founders this member knows. ``confirm`` starts a rejoin if this node leads."""
        self.foreign.discard(peer)
        journal, founders = self.core.journal, self.core.journal.founders
        seat = self.core.configurations_in_doubt()[0].find(peer)
        if founders and peer not in founders and seat is not None:
            if not seat.journal_id:
                self.note(peer, message.journal_id)
            elif seat.journal_id == message.journal_id:
                self.outbox.send_when_durable(peer, Admitted(message.journal_id, founders))
                return
            else:
                founders = {**founders, peer: seat.journal_id}
        # Wait for the disk: after a power cut this member might have forgotten its own founding.
        self.outbox.send_when_durable(peer, IntroductionReply(self.core.term, journal.journal_id, founders))
        if founders and message.rejoin and founders.get(peer) != message.journal_id:
            confirm()
