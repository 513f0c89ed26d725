"""A YAML loader that accepts tabs as white space wherever they are not indentation, and that enforces limits.

PyYAML's Python scanner refuses every tab outside comments, quotes and block scalars. Its C loader is no replacement:
it still refuses a line with only a tab, or a tab and a comment. It also refuses block scalars that the Python scanner
reads, overflows the stack on deep nesting, and is missing from some installations.
"""

from __future__ import annotations

import re
from typing import Any

import yaml

from artemis.api.config.parse_limits import LimitExceeded, ParseBudget, check_depth

_LINE = re.compile(r"[^\r\n\x85\u2028\u2029\0]+")
_INDENTATION = re.compile(r"\ufeff?(?:[ \t]|[-?:](?=[ \t]))*+")
"""Matches a line's indentation, including the indicators ``-``, ``?`` and ``:``, because in ``- a: b`` the width of the
white space decides what the next lines belong to."""


def _without_separating_tabs(line: re.Match[str]) -> str:
    """Replace the tabs of a line by spaces, except those that indent something other than a comment."""
    text = line[0]
    indentation = _INDENTATION.match(text)
    assert indentation is not None
    rest = text[indentation.end() :]
    if not rest or rest.startswith("#"):
        return text.replace("\t", " ")
    return indentation[0] + rest.replace("\t", " ")


class YamlLoader(yaml.SafeLoader):
    """Shows the scanner a space for each tab that is not indentation. Values keep their tabs, because they are sliced
    from the unchanged ``buffer``. Raises ``LimitExceeded`` before any alias is expanded."""

    def __init__(self, text: str | bytes, budget: ParseBudget | None = None) -> None:
        super().__init__(text)  # decodes all of the text into buffer
        self._spaced = _LINE.sub(_without_separating_tabs, self.buffer) if "\t" in self.buffer else self.buffer
        self._visible = self._spaced
        self._budget = budget or ParseBudget()
        self._depth = 0
        self._anchor_sizes: dict[yaml.Node, tuple[int, int]] = {}
        """The values and characters that an alias of each complete anchor stands for."""

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        budget = self._budget
        values_before, characters_before = budget.values, budget.characters
        check_depth(self._depth)
        self._depth += 1
        node = super().compose_node(parent, index)
        assert node is not None
        self._depth -= 1

        if isinstance(event, yaml.AliasEvent):
            if node not in self._anchor_sizes:
                raise LimitExceeded("is nested too deeply: an alias is part of its own anchor")
            budget.spend(*self._anchor_sizes[node])
            return node
        budget.spend(1, len(node.value) if isinstance(node, yaml.ScalarNode) else 0)
        if event.anchor is not None:
            self._anchor_sizes[node] = budget.values - values_before, budget.characters - characters_before
        return node

    def peek(self, index: int = 0) -> str:
        return self._visible[self.pointer + index]

    def scan_flow_scalar(self, style: str) -> yaml.ScalarToken:
        self._visible = self.buffer  # in quotes, a backslash may escape a tab
        token: yaml.ScalarToken = super().scan_flow_scalar(style)
        self._visible = self._spaced
        return token

    def scan_block_scalar_ignored_line(self, start_mark: yaml.Mark) -> None:
        super().scan_block_scalar_ignored_line(start_mark)
        self._visible = self.buffer  # after the header of a block scalar, every tab is content

    def scan_block_scalar(self, style: str) -> yaml.ScalarToken:
        token: yaml.ScalarToken = super().scan_block_scalar(style)
        # If a tab-indented line ends the block, keep the tab visible, so that the scanner raises an error. The line may
        # be meant as content, and could otherwise be dropped silently as a comment.
        if self.peek() != "\t":
            self._visible = self._spaced
        return token
