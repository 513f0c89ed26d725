"""Tabs that only separate things in YAML mean the same as spaces. All other tabs keep their meaning."""

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis.api.programs.yaml_loader import YamlLoader
from tests.support.examples import examples

DOCUMENT = """\
%YAML 1.1$
---$
$
plain: a\tb$
$
map: &anchor$
  $
  list:$
    -$
      name: 'a\t# b\t'$
    - !!str$
      1$
    - [a,$
       {b: "c\\\t
       d"}]$
literal: |$
  \t# content\t
  \t
  more\t# content
alias: *anchor$
...$
"""
"""Each ``$`` is a place for white space and a comment."""
ENDINGS = st.tuples(st.text(" \t", min_size=1, max_size=3), st.sampled_from(["", "#", "# a\tb\t"])).map("".join)
PIECES = [*"ab: \t\t\n\n-#|>'\"\\[]{},?", ": ", "- ", "\n  ", "\r\n", " # c", "|+", "&x", "*x", "---", "!!str"]


def events(text, loader):
    try:
        return [(repr(each), each.start_mark.line, each.start_mark.column) for each in yaml.parse(text, loader)]
    except yaml.YAMLError:
        return None


@given(st.lists(ENDINGS, min_size=DOCUMENT.count("$"), max_size=DOCUMENT.count("$")), st.sampled_from(["\n", "\r\n"]))
def test_tabs_before_comments_and_line_ends_change_nothing(endings, newline):
    text = "".join(part + ending for part, ending in zip(DOCUMENT.split("$"), [*endings, ""], strict=True))
    text = text.replace("\n", newline)
    expected = yaml.safe_load(DOCUMENT.replace("$", "").replace("a\tb", '"a\tb"'))
    assert yaml.load(text, YamlLoader) == yaml.load(text.encode("utf-16"), YamlLoader) == expected


@pytest.mark.slow
@settings(max_examples=examples(1000))
@given(st.lists(st.sampled_from(PIECES), max_size=12).map("".join))
@example("a: |\n  \t\n  b")  # libyaml refuses it
@example('"a\\\t\n b"')
def test_what_pyyaml_reads_keeps_its_meaning_and_positions(text):
    before = events(text, yaml.SafeLoader)
    if before is not None or "\t" not in text:
        assert events(text, YamlLoader) == before


@pytest.mark.parametrize(
    ("text", "line", "column"),
    [
        ("a:\n\tb: 1", 1, 0),
        ("a:\t# c\n  \t- b", 1, 2),
        ("-\ta: 1\n        b: 2", 0, 1),
        ("a: |\n  b\n\t# meant as content\n", 2, 0),
    ],
)
def test_a_tab_that_indents_is_refused_at_its_position(text, line, column):
    with pytest.raises(yaml.MarkedYAMLError) as raised:
        yaml.load(text, YamlLoader)
    assert (raised.value.problem_mark.line, raised.value.problem_mark.column) == (line, column)
