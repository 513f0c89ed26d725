"""The state remembers the last revoked secrets."""

import asyncio

from artemis import formats, snapshot
from artemis.access import tokens
from artemis.access.tokens import DeleteToken, PutToken, Token, Tokens
from artemis.transactions import Transaction
from tests.support.loopback import LoopbackCluster
from tests.support.replica import Replica, frozen_bytes
from tests.support.work import bytecodes


def digest(number):
    return bytes([number]) * tokens.DIGEST_BYTES


def commit(node, *commands):
    for command in commands:
        asyncio.run(node.propose(command, timeout_ms=1_000))


def test_the_oldest_is_forgotten_also_after_a_snapshot(monkeypatch):
    monkeypatch.setattr(tokens, "REVOKED_MAX", 3)
    node = LoopbackCluster("n1")["n1"]
    commit(node, *(PutToken(Token("a", digest(number), "read")) for number in (9, 7, 8, 1)), DeleteToken("a"))
    assert list(node.registry.access.revoked) == [digest(7), digest(8), digest(1)]
    restored = snapshot.decode(frozen_bytes(node.registry))
    assert list(restored.access.revoked) == list(node.registry.access.revoked)
    assert restored.state_digest() == node.registry.state_digest()


def test_a_secret_is_revoked_only_while_no_token_has_it():
    node = LoopbackCluster("n1")["n1"]
    commit(node, *(PutToken(Token(name, digest(1), "read")) for name in "ab"), DeleteToken("a"))
    assert not node.registry.access.revoked
    commit(node, DeleteToken("b"))
    assert list(node.registry.access.revoked) == [digest(1)]
    commit(node, PutToken(Token("c", digest(1), "read")))
    assert not node.registry.access.revoked


def test_an_earlier_format_remembers_none():
    node = LoopbackCluster("n1", log_format=formats.REVOKED_SECRETS - 1)["n1"]
    commit(node, PutToken(Token("a", digest(1), "read")), DeleteToken("a"))
    assert not node.registry.access.revoked


def test_a_restored_node_knows_who_shares_a_secret():
    cluster = LoopbackCluster("n1", "n2")
    node = cluster["n1"]
    commit(node, *(PutToken(Token(name, digest(1), "read")) for name in "ab"))
    node.install_snapshot(cluster["n2"])
    commit(node, DeleteToken("a"))
    assert not node.registry.access.revoked
    commit(node, PutToken(Token("b", digest(2), "read")))
    assert list(node.registry.access.revoked) == [digest(1)]


def test_a_changed_token_keeps_its_position_in_the_digest():
    first, second, changed = Token("a", digest(1), "read"), Token("b", digest(2), "read"), Token("a", b"", "admin")
    before = Tokens([first, second])
    assert before.replaced("a", changed).digest == Tokens([changed, second]).digest != before.digest
    assert before.replaced("a", None).digest == Tokens([second]).digest
    assert list(before) == [first, second]


def test_the_work_of_replacing_a_token_does_not_depend_on_the_number_of_tokens():
    def work_among(count):
        replica = Replica()
        replica.together(*(PutToken(Token(f"t{number}", digest(number), "read")) for number in range(count)))
        steps = PutToken(Token("new", digest(255), "read")), DeleteToken("t1")
        work = bytecodes(lambda: replica.propose(Transaction((), steps)))
        assert list(replica.registry.access.revoked) == [digest(1)]
        return work

    assert work_among(200) < 1.1 * work_among(5)
