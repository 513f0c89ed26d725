"""The quick way to write an instance gives the bytes of the general one."""

from __future__ import annotations

import orjson
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.protocols.dialects.java import JAVA, instance_fields
from artemis.model import Instance
from tests.support.replica import change, record

TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=5)
MAYBE = st.none() | TEXT
INSTANCES = st.builds(
    Instance,
    service_id=TEXT,
    instance_id=TEXT,
    region_id=MAYBE,
    zone_id=MAYBE,
    group_id=MAYBE,
    machine_name=MAYBE,
    ip=MAYBE,
    port=st.integers(-(2**31), 2**31 - 1),
    protocol=MAYBE,
    url=MAYBE,
    health_check_url=MAYBE,
    status=MAYBE,
    metadata=st.none() | st.dictionaries(TEXT, MAYBE, max_size=4),
)


@given(INSTANCES)
def test_an_instance_is_written_as_its_fields_are(instance: Instance) -> None:
    fields = orjson.dumps(instance_fields(instance), option=orjson.OPT_SORT_KEYS)
    assert b'"instances":[%b]' % fields in JAVA.service("s", [record(instance)])
    assert b'"instance":%b}' % fields in JAVA.encode_delta_entry(change(1, "new", instance, 0), 0)
