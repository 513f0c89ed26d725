"""Instances that the registry accepts and that other programs may stumble over."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

_TEXT = st.one_of(st.none(), st.text(max_size=8), st.sampled_from(["@", "a b", "1.2.3", "a\n", "http://", "::", "{}"]))
HOSTILE = st.fixed_dictionaries(
    {
        "service_id": st.text(min_size=1, max_size=8).filter(lambda text: not text.isspace()),
        "instance_id": st.text(min_size=1, max_size=8).filter(lambda text: not text.isspace()),
        "ip": _TEXT,
        "port": st.integers(0, 65_535),
        "protocol": _TEXT,
        "url": st.one_of(_TEXT, _TEXT.map("http://{}".format), _TEXT.map("x://[{}]:99999".format)),
        "status": st.sampled_from([None, "", "Up"]),
        "metadata": st.dictionaries(st.one_of(st.text(max_size=8), st.just("prometheus.path")), _TEXT, max_size=3),
    }
)


def hostile_instances(count: int) -> list[dict[str, Any]]:
    """Return up to ``count`` deterministic examples of ``HOSTILE``."""
    found: list[dict[str, Any]] = []

    @settings(max_examples=count, database=None)
    @given(HOSTILE)
    def keep(instance: dict[str, Any]) -> None:
        found.append({"region_id": "lab", **instance})

    keep()
    return found
