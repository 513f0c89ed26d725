"""Hypothesis strategies for JSON values."""

from __future__ import annotations

from hypothesis import strategies as st

TEXT = st.text(st.sampled_from('",[{}]:\\a\n\u00e9'), max_size=12)
VALUES = st.recursive(
    st.one_of(st.none(), st.integers(0, 9), TEXT),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(TEXT, inner, max_size=4)),
    max_leaves=30,
)
