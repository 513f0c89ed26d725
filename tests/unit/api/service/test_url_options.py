"""The options of a connection string reach no event, and are removed from the events that version 0.8.0 stored."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis.api.service.history import conversion
from artemis.api.service.history.conversion import ChangeContext, instance_row, public_url, without_secrets
from artemis.api.service.history.model import FieldChange, InstanceEvent, KeyEvent
from tests.support.replica import change, instance, record

ADDRESSES = st.from_regex(r"(redis://|jdbc:db://)?[a-c]{1,2}(:6379)?(/x)?", fullmatch=True)
OPTIONS = st.lists(st.sampled_from([",", "=", " ", "\n", "password", "SECRET", ", is ", "; ", "?", "x" * 150]))
WITH_OPTIONS = st.builds(
    lambda *parts: "".join(parts), ADDRESSES, st.sampled_from(",= \t"), OPTIONS.map("".join), st.just("SECRET")
)
URLS = st.one_of(ADDRESSES, WITH_OPTIONS, st.none())


def event_of_move(before, after):
    """The event of an instance without an IP address that registers again with another URL, and so fails its checks."""
    former, stored = (instance(url=url, health_check_url=url) for url in (before, after))
    moved = change(2, "delete", former, 0, "check-failed")
    return instance_row(moved, 0, ChangeContext(record(former), record(stored))).event


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://h,password=SECRET", "redis://h"),
        ("host=db password=SECRET", "host"),
        ("redis://ann:SEC,RET@h:6379,ssl=true", "redis://h:6379"),
        ("db SECRET", "db"),
        ("=SECRET", "…"),
    ],
)
def test_a_url_ends_before_its_first_option(url, shown):
    assert public_url(url) == shown


@given(ADDRESSES, st.sampled_from(",= "), OPTIONS.map("".join))
def test_the_address_stays_and_whatever_follows_it_goes(address, separator, options):
    assert public_url(address) == address
    assert public_url(address + separator + options) == address


@given(URLS, URLS)
def test_a_stored_event_reads_like_a_new_one(before, after):
    new = event_of_move(before, after)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conversion, "_START_OF_OPTIONS", re.compile("(?!)"))  # as in version 0.8.0
        stored = replace(event_of_move(before, after), left=())
    read = without_secrets(stored)
    assert "SECRET" not in repr((new, read))
    assert without_secrets(new) is new
    assert (read.url, read.changes) == (new.url, new.changes)
    if ", is " not in f"{before}{after}":
        assert read == replace(new, left=())


def test_a_change_of_only_the_options_has_no_values_and_other_text_stays():
    changes = FieldChange("url", "h,password=1", "h,password=2"), FieldChange("metadata.version", "a=1", "a, b")
    event = InstanceEvent("check-failed", None, None, "s", "i", None, None, False, changes=changes, detail="a, b=c")
    assert without_secrets(event).changes == (FieldChange("url"), changes[1])
    assert without_secrets(event).detail == event.detail
    keys = KeyEvent("keys-written", "a=b c", 1, 2, None)
    assert without_secrets(keys) is keys
