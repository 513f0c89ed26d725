"""Planted bugs in the authentication of peer connections.

Simulated connections have no handshake and no frame MACs, so unit tests must detect these bugs.
"""

from __future__ import annotations

import hmac
from types import SimpleNamespace

import pytest

from artemis.consensus.transport import frames, handshake, handshake_dialer, handshake_listener
from artemis.consensus.transport.frames import FrameTagger
from artemis.consensus.transport.local_identity import LocalIdentity
from tests.simulation.mutants.mutant import Named, mutant

HANDSHAKE = "unit/consensus/transport/test_handshake.py::test_"
FRAMES = "unit/consensus/transport/test_frames.py::test_"
REFUSED = "AssertionError|assert |DID NOT RAISE|ExceptionGroup"


def _replace_mac(patch, mac):
    for module in (handshake, handshake_dialer, handshake_listener):
        patch.setattr(module, "mac", mac)


@mutant("J3", "handshake.verify_mac", Named(HANDSHAKE + "a_recorded_dialer_proves_nothing_to_a_listener"))
def believe_any_proof(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(handshake, "hmac", SimpleNamespace(digest=hmac.digest, compare_digest=lambda a, b: True))


@mutant("J3", "handshake.mac", Named(HANDSHAKE + "a_recorded_dialer_proves_nothing_to_a_listener"))
def prove_nothing_of_this_connection(patch: pytest.MonkeyPatch) -> None:
    real = handshake.mac
    _replace_mac(patch, lambda secret, label, transcript: real(secret, label, b""))


@mutant("J3", "handshake.mac", Named(HANDSHAKE + "a_reflected_proof_is_no_acceptance"))
def prove_the_same_at_both_ends(patch: pytest.MonkeyPatch) -> None:
    real = handshake.mac
    _replace_mac(patch, lambda secret, label, transcript: real(secret, b"", transcript))


@mutant("I", "local_identity.LocalIdentity.accepts", Named(HANDSHAKE + "both_ends_name_what_does_not_fit"))
def compare_no_member_sets(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LocalIdentity, "accepts", lambda self, digest: True)


@mutant("K", "frames.FrameReader.next", Named(FRAMES + "frames_without_the_key_are_refused", REFUSED))
def believe_any_tag(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(frames, "hmac", SimpleNamespace(compare_digest=lambda a, b: True))


@mutant("K", "frames.FrameTagger.next_tag", Named(FRAMES + "repeated_missing_and_swapped_frames_are_refused", REFUSED))
def tag_a_frame_without_its_place(patch: pytest.MonkeyPatch) -> None:
    real = FrameTagger.next_tag

    def placeless(self: FrameTagger, payload: bytes) -> bytes:
        sequence, self.sequence = self.sequence, 0
        tag = real(self, payload)
        self.sequence = sequence + 1
        return tag

    patch.setattr(FrameTagger, "next_tag", placeless)


@mutant("K", "frames.FrameReader.next", Named(FRAMES + "a_length_out_of_bounds_is_refused_before_anything_is_buffered"))
def wait_for_a_frame_of_any_length(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(frames, "FRAME_BYTES_MAX", 2**62)
