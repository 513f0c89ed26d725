"""The state remembers the last revoked secrets."""

import asyncio

from artemis import formats, snapshot
from artemis.access import tokens
from artemis.access.tokens import DeleteToken, PutToken, Token
from tests.support.loopback import LoopbackCluster
from tests.support.replica import frozen_bytes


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
