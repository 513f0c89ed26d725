"""Text has the same meaning in every Unicode encoding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.common.text_files import decode_text

ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff") | st.sampled_from("\r\n"))


@given(TEXT, st.sampled_from(ENCODINGS))
def test_a_byte_order_mark_gives_the_same_text_as_utf8(text, encoding):
    assert decode_text(f"\ufeff{text}".encode(encoding)) == decode_text(text.encode())


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_short_files_are_read_with_and_without_a_mark(encoding):
    for text in ("", "a", "ab", "abc", "aé€"):
        assert decode_text(text.encode(encoding)) == decode_text(f"\ufeff{text}".encode(encoding)) == text


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_a_file_that_ends_inside_a_character_is_refused_with_the_line(mark, encoding):
    with pytest.raises(ValueError, match=f"^line 3 is not valid {encoding.upper()}; save the file as UTF-8$"):
        decode_text(f"{mark}a\r\nb\né".encode(encoding)[:-1])
