"""Which values ``artemis apply`` and ``artemis export`` write as text, and which characters they escape."""

from __future__ import annotations

import unicodedata

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.common.apply.messages import Change
from artemis.api.programs.cli.apply import formats
from artemis.api.programs.cli.apply.files import FileSet
from artemis.api.programs.cli.apply.report import change_lines
from artemis.api.service.apply.describing import as_written, describe_key, difference
from tests.support.examples import examples

FORMATS = ("toml", "yaml", "json")
ORDINARY = [
    "10\u00a0km",
    "oui\u202f!",
    "日本\u3000語",
    "می\u200cخواهم",
    "അവന്\u200d ok",
    "👩\u200d👩\u200d👧",
    "❤\ufe0f\u200d🔥",
    "1\ufe0f\u20e3",
    "plain",
]
# Reordering, zero width, line separators, a tag, private use, and letters without a glyph.
HIDDEN = "\u202a\u202e\u2066\u2069\u200e\u200f\u061c\u200b\u2060\ufeff\u00ad\u2028\u2029\U000e0041\ue000\u3164\u034f"
ORDINARY_TEXT = st.lists(st.sampled_from(ORDINARY), min_size=1, max_size=4).map(" ".join)
ANY_TEXT = st.lists(
    st.sampled_from([*ORDINARY, *HIDDEN, *"\u200c\u200d\ufe0f\u00a0\\\"' \n\t\r#"]) | st.characters(codec="utf-8"),
    max_size=8,
).map("".join)


def exported(text, format_name):
    return formats.dump({"keys": [as_written(describe_key("k", text.encode(), 0))]}, format_name)


def diff(old, new):
    fields = difference(old and describe_key("k", old.encode(), 0), describe_key("k", new.encode(), 0))
    return "\n".join(change_lines([Change("update", "key k", fields)]))


def views(text):
    return [diff(None, text), *(exported(text, name) for name in FORMATS)]


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(ORDINARY_TEXT, min_size=1, max_size=3))
def test_ordinary_text_is_written_as_it_is(lines):
    for view in views("\n".join(lines)):
        assert all(line in view for line in lines)


@pytest.mark.slow
@settings(max_examples=60)
@given(ORDINARY_TEXT, st.sampled_from(HIDDEN), st.integers(0, 40))
def test_a_hidden_character_is_escaped_wherever_it_is(text, hidden, at):
    for view in views(text[:at] + hidden + text[at:]):
        assert hidden not in view
        assert "\\" in view
        assert "base64" not in view


@pytest.mark.parametrize(
    "text", ["ad\u200dmin", "\u200cé", "a\ufe0f", "é\u200d\u200d", "❤\ufe0f\ufe01", "é\u200d\ufe0f"]
)
def test_a_joiner_or_selector_that_affects_nothing_is_escaped(text):
    for view in views(text):
        assert text not in view
        assert "\\u" in view


@pytest.mark.slow
@settings(max_examples=examples(150))
@given(ANY_TEXT)
def test_only_control_characters_need_base64_and_every_export_reads_back(text):
    key = describe_key("k", text.encode(), 0)
    has_control = any(unicodedata.category(each) == "Cc" and each not in "\n\t" for each in text)
    assert (key.value is None) == has_control
    content = {"keys": [as_written(key)], "metadata": {f"a{text}": text}}
    for name in FORMATS:
        (document,), errors = formats.parse(formats.dump(content, name), name)
        assert (document.value, errors) == (content, [])


def test_a_change_of_only_a_space_or_a_joiner_is_visible():
    assert "value: 10 km -> 10\\xa0km" in diff("10 km", "10\u00a0km")
    assert "value: éé -> é\\u200cé" in diff("éé", "é\u200cé")


def test_top_level_extension_fields_are_ignored(tmp_path):
    file = tmp_path / "a.yaml"
    file.write_text("x-common: &common {value: v, flags: 1}\nx-empty:\nkeys: [{<<: *common, key: a}]\n")
    (tmp_path / "b.toml").write_text('set = "s"\nx-note = 1\n')
    files = FileSet([tmp_path], {})
    assert (files.errors, files.without_definitions) == ([], [])
    assert [(key.key, key.value, key.flags) for key in files.definitions["keys"]] == [("a", "v", 1)]

    file.write_text("xcommon: 1\nkeys: [{key: a, value: v, x-note: 1}]\n")
    assert [error.field for error in FileSet([file], {}).errors] == ["xcommon", "keys[0].x-note"]
