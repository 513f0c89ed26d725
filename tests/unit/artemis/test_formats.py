"""Bytes that outlive a process: log entries, snapshots, journals, and messages between members.

``formats.txt`` has an example of each, with the number of its format. If the bytes change and the number does not, two
versions would read the same bytes differently. Then give the format a new number, keep reading the old one, and add the
new examples with ``pytest tests/unit/artemis/test_formats.py --golden-update``, which never changes those of a release.
A log format above ``RELEASED_FORMAT`` may still change, and that command rewrites its examples.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest

from artemis import model, snapshot
from artemis.access.actor import Actor
from artemis.access.tokens import DeleteToken, PutToken, Token, UseTokens
from artemis.catalog.commands import SetQuota
from artemis.checks.commands import CheckedRegistration, CheckResult, RegisterChecked, Report
from artemis.checks.definitions import CheckDefinition
from artemis.cluster import backup
from artemis.commands import COMMANDS, LOG_FORMAT, Proposal, decode_entry, encode_entry
from artemis.consensus import messages, rollback_detection
from artemis.consensus.storage import records, snapshot_file
from artemis.consensus.storage.restore import restore
from artemis.consensus.transport import handshake
from artemis.consensus.transport.handshake_dialer import DialerHandshake
from artemis.consensus.transport.local_identity import LocalIdentity
from artemis.errors import DataDamaged
from artemis.leases.protection import ProtectionSettings
from artemis.model import ForeignRegistration, Instance, encode_instance
from artemis.outcomes import Outcome
from artemis.registry import Registry
from artemis.traffic.edits import Edit, Manage, SetRetention
from artemis.traffic.model import Author
from artemis.transactions import CONDITIONS, STEPS
from tests.simulation.harness.disk import SimDisk
from tests.support.replica import Replica, frozen_bytes, instance, register

GOLDEN = Path(__file__).with_name("formats.txt")
RELEASED_FORMAT = 13
"""Log format of the newest release."""
SINCE_4 = {Manage, SetRetention, PutToken, DeleteToken, UseTokens}
FORMER_NAMES = {"Configure": "SetProtection", "Limit": "SetQuota", "Retain": "SetRetention"}
"""Names under which the examples of older formats are stored."""
LONG = "x" * 40 + "ü"


def example(kind: Any) -> Any:
    """A value of this type, the same one each time, with something in every field."""
    origin, arguments = get_origin(kind), get_args(kind)
    if kind is type(None):
        return None
    if origin is Literal:
        return arguments[0]
    if origin is Union or "UnionType" in str(origin):
        return example(next(each for each in arguments if each is not type(None)))
    if origin is tuple:
        return tuple(example(each) for each in arguments if each is not Ellipsis)
    if origin in (list, dict, Mapping):
        return [example(arguments[0])] if origin is list else {example(arguments[0]): example(arguments[1])}
    simple: dict[Any, Any] = {int: 70_000, str: LONG, bytes: b"12345678", bool: True, object: LONG}
    simple[ProtectionSettings] = ProtectionSettings(share_percent=20)
    if kind in simple:
        return simple[kind]
    hints = get_type_hints(kind).items()
    fields = {name: example(hint) for name, hint in hints if get_origin(hint) is not ClassVar and name[:2] != "__"}
    return kind(**fields)


def examples() -> Iterator[tuple[str, int, str, bytes]]:
    """(format, its number, name of the example, bytes)."""
    encode = msgspec.msgpack.encode
    for kind in COMMANDS:
        proposal = Proposal("n1", 2, 3, None, 4, example(kind), None, example(Actor))
        yield "log", LOG_FORMAT, kind.__name__, encode_entry(9, [encode(proposal)])
    for kind in get_args(Outcome):
        yield "log", LOG_FORMAT, kind.__name__, encode(example(kind))
    for kind in (*get_args(Edit), *CONDITIONS, *(step for step in STEPS if step not in COMMANDS)):
        yield "log", LOG_FORMAT, kind.__name__, encode(example(kind))
    yield "log", LOG_FORMAT, "Instance", encode_instance(example(Instance))
    yield "log", LOG_FORMAT, "digest", filled().state_digest().to_bytes(8)
    yield "snapshot", snapshot.SNAPSHOT_FORMAT, "state", frozen_bytes(filled())
    # A backup is listed under the format of the snapshot that it contains. Its own format number is in its bytes.
    saved = backup.encode(backup.Label("lab", "n1", "0.2.0", 1), filled().freeze())
    yield "backup", snapshot.SNAPSHOT_FORMAT, "state", b"".join(saved)
    for kind in get_args(messages.Message):
        yield "link", handshake.FORMAT_VERSION, kind.__name__, messages.encode(example(kind))
    identity = LocalIdentity(node_id="n1", cluster="lab", members=["n1", "n2"], secret=bytes(16))
    hello = DialerHandshake(identity, "n2", bytes(32)).hello()
    yield "link", handshake.FORMAT_VERSION, "hello", hello
    journal: list[records.Record] = [(b"\x00abc", 5, 2)]
    journal += [example(kind) for kind in get_args(records.Record) if kind not in (messages.LogEntry, records.Mark)]
    header = example(records.SegmentHeader)
    yield "journal", records.FORMAT_VERSION, "SegmentHeader", records.encode_header(header)
    for record in [*journal, records.MARK]:
        yield "journal", records.FORMAT_VERSION, type(record).__name__, records.encode([record], 7, 0)
    entries = [(b"\x00abc", index, 2) for index in (4, 5)]
    framer = snapshot_file.SnapshotFramer(snapshot_file.SnapshotHeader("lab", 5, 2, entries[0], entries[1]))
    yield "file", snapshot_file.FORMAT_VERSION, "SnapshotHeader", framer.start
    indexes = rollback_detection.encode(bytes(16), {"n2": 70_000})
    yield "acknowledged", rollback_detection.FORMAT_VERSION, "indexes", indexes


def filled(log_format: int = LOG_FORMAT) -> Registry:
    replica = Replica(log_format=log_format)
    replica.actor = example(Actor)
    replica.propose(register(instance(metadata={"ü": None, "a": "b"})))
    edits = tuple(example(kind) for kind in get_args(Edit) if not kind.__name__.startswith(("Delete", "End")))
    edits = tuple(edit for edit in edits if Manage((edit,), Author()).required_format() <= max(4, log_format))
    replica.propose(Manage(edits, example(Author)))
    replica.propose(PutToken(example(Token)))
    if log_format >= 6:
        checks = CheckDefinition(type="tcp"), CheckDefinition(type="ttl", ttl_ms=9_000)
        item = CheckedRegistration(instance(), 0, checks, example(ForeignRegistration))
        replica.propose(RegisterChecked((item,)))
        replica.propose(Report("n1", (CheckResult(1, 0, "fail", "status", 503),), alone=True))
    replica.step(5_000)
    return replica.registry


def stored() -> dict[tuple[str, int, str], bytes]:
    lines = [line.split() for line in GOLDEN.read_text("utf-8").splitlines()]
    return {(kind, int(number), name): bytes.fromhex(data) for kind, number, name, data in lines}


def unreleased(golden):
    return {key for key in golden if key[0] in ("log", "snapshot", "backup") and key[1] > RELEASED_FORMAT}


def test_no_bytes_change_without_a_new_number(pytestconfig: pytest.Config) -> None:
    golden = stored()
    new = {(kind, number, name): data for kind, number, name, data in examples()}
    if pytestconfig.getoption("--golden-update"):
        released = {key: data for key, data in golden.items() if key not in unreleased(golden)}
        golden = {**new, **released}
        lines = [f"{kind} {number} {name} {data.hex()}\n" for (kind, number, name), data in sorted(golden.items())]
        GOLDEN.write_text("".join(lines), "utf-8")
    changed = [name for name, data in new.items() if golden.get(name) != data]
    assert not changed, "see the top of this file"
    current = {(kind, number) for kind, number, _ in new}
    assert {name for name in golden if name[:2] in current} == new.keys()


@pytest.mark.parametrize(("number", "later"), [(2, {SetQuota, *SINCE_4}), (3, SINCE_4), (4, set()), (5, set())])
def test_older_formats_are_still_read(number: int, later: set[type]) -> None:
    older = {name: data for name, data in stored().items() if name[:2] in {("log", number), ("snapshot", number)}}
    commands = {each.__name__ for each in COMMANDS} | FORMER_NAMES.keys()
    entries = [decode_entry(data) for (kind, _, name), data in older.items() if kind == "log" and name in commands]
    assert {type(entry.proposals[0].command) for entry in entries} == {
        each for each in COMMANDS if each.since_format < 6
    } - later
    assert {entry.format for entry in entries} == {number}
    restored = snapshot.decode(older["snapshot", number, "state"])
    assert (restored.instance_count, restored.clock_ms) == (1, 5_000)


@pytest.mark.parametrize("number", range(5, RELEASED_FORMAT + 1))
def test_a_released_log_gives_the_digest_and_snapshot_that_its_release_gave(number: int) -> None:
    golden, registry = stored(), filled(number)
    assert registry.state_digest().to_bytes(8) == golden["log", number, "digest"]
    assert frozen_bytes(registry) == golden["snapshot", number, "state"]


def test_backups_of_all_formats_are_restored() -> None:
    backups = [data for (kind, _, _), data in stored().items() if kind == "backup"]
    assert backups
    for data in backups:
        found = backup.decode(data)
        kept, beginning = backup.digest(found.registry), backup.initial_state(found)
        registry = restore(SimDisk(), beginning, node_id="n1", cluster="lab", rng=Random(1), wall_ms=0)
        assert (backup.digest(registry), registry.instance_count) == (kept, 1)


def test_a_library_that_encodes_differently_keeps_a_node_from_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    model.check_encoding()
    monkeypatch.setattr(model, "encode_instance", lambda instance: encode_instance(instance) + b"\xc0")
    with pytest.raises(DataDamaged, match=r"msgspec .* encodes instances differently"):
        model.check_encoding()
