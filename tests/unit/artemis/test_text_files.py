"""Text has the same meaning in every encoding that a byte order mark announces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.text_files import decode_text

WIDE = st.sampled_from(["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff") | st.sampled_from("\r\n"))


@given(TEXT, WIDE, st.sampled_from([None, "latin-1"]))
def test_a_byte_order_mark_gives_the_same_text_as_utf8(text, encoding, fallback):
    assert decode_text(f"\ufeff{text}".encode(encoding), fallback) == decode_text(text.encode())


@given(TEXT, WIDE, st.sampled_from([None, "latin-1"]))
def test_a_file_that_ends_inside_a_character_is_refused(text, encoding, fallback):
    with pytest.raises(ValueError, match=f"^is {encoding[:6].upper()}, but is truncated"):
        decode_text(f"\ufeff{text}\n".encode(encoding)[:-1], fallback)


@given(TEXT, WIDE)
def test_the_encoding_is_not_guessed_without_a_mark(text, encoding):
    with pytest.raises(ValueError, match="without a byte order mark; save it as UTF-8"):
        decode_text(f"set={text}".encode(encoding), "latin-1")
