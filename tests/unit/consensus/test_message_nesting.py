"""How deeply a message between members may be nested does not depend on the interpreter."""

import msgspec
import pytest

from artemis.consensus import messages
from artemis.errors import DataDamaged


@pytest.mark.parametrize("level", [b"\x91", b"\x81\x01", b"\xdc\x00\x01"], ids=["array", "map", "long array"])
def test_a_message_between_members_may_have_64_levels(level):
    assert messages.decode(b"\x93\x07\x01" + level * 63 + b"\x01") == messages.TermHint(1)
    with pytest.raises(DataDamaged, match="more than 64 levels"):
        messages.decode(b"\x93\x07\x01" + level * 64 + b"\x01")


def test_only_the_outermost_array_of_a_message_can_have_unknown_fields():
    """``messages.decode`` relies on it to skip the check, and on a length that fits into the first byte."""
    for kind in msgspec.inspect.type_info(messages.Message).types:
        assert kind.array_like
        assert len(kind.fields) < 15
        pending = [field.type for field in kind.fields]
        while pending:
            each = pending.pop()
            assert not isinstance(each, msgspec.inspect.AnyType | msgspec.inspect.RawType), kind
            assert getattr(each, "forbid_unknown_fields", True), kind
            pending += [field.type for field in getattr(each, "fields", ())]
            pending += [*getattr(each, "types", ()), *getattr(each, "item_types", ())]
            pending += [getattr(each, name) for name in ("item_type", "value_type") if hasattr(each, name)]
