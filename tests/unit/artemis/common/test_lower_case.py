"""Lower case does not depend on the interpreter: nodes with different versions of Python agree on every identifier."""

from __future__ import annotations

import unicodedata
from hashlib import sha256
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.common.lower_case import _TABLE, lower_case
from artemis.model import canonical

CODES = (range(0xD800), range(0xE000, 0x110000))


@pytest.mark.slow
def test_every_letter_has_the_lower_case_that_it_always_had() -> None:
    """Never change this digest: identifiers in existing registries would change with it."""
    table = "".join(map(lower_case, map(chr, chain(*CODES)))).encode()
    assert sha256(table).hexdigest() == "958a7ea6410864d6bdee95e35373a838cd50f39ae4208f30d5fe14da0a0faff2"


@pytest.mark.slow
def test_it_is_that_of_unicode_14() -> None:
    differing = [letter for letter in map(chr, chain(*CODES)) if lower_case(letter) != letter.lower()]
    # The interpreter may know letters that came later.
    assert all(unicodedata.unidata_version != "14.0.0" and ord(letter) > 0x1C80 for letter in differing)


def test_letters_that_only_a_later_python_lowers_stay_as_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    later = frozenset("ÄΣ")  # as if the table lacked them
    monkeypatch.setattr("artemis.common.lower_case._later", lambda: later)
    monkeypatch.setattr(
        "artemis.common.lower_case._TABLE", {code: to for code, to in _TABLE.items() if chr(code) not in later}
    )
    assert lower_case("AÄÖΣ") == "aÄöΣ"


@given(st.text(st.characters(categories=("L", "M", "N", "Cn")) | st.sampled_from("ΣİẞǅͅA\u1c89 ")))
def test_letters_do_not_depend_on_their_neighbours(text: str) -> None:
    assert lower_case(text) == "".join(map(lower_case, text)) == text.translate(_TABLE)


@pytest.mark.parametrize(
    ("written", "compared"),
    [
        ("Orders", "orders"),
        ("BÜCHER", "bücher"),
        ("\u0130", "i\u0307"),
        ("ΟΔΟΣ", "οδοσ"),
        ("\u1c89", "\u1c89"),  # has a lower case since Unicode 16
        ("ẞ", "ß"),
        ("服务", "服务"),
    ],
)
def test_identifiers_are_compared_in_lower_case(written: str, compared: str) -> None:
    assert canonical(written) == compared
    assert canonical(compared) == compared
