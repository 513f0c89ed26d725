"""How deeply input may be nested does not depend on the interpreter."""

import sys
from unittest.mock import patch

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st
from starlette.exceptions import HTTPException

from artemis.api.common import json_depth
from artemis.api.protocols.eureka import xml
from tests.support.http import Api
from tests.support.json_values import VALUES
from tests.support.loopback import LoopbackCluster

INSTANCE = b'{"serviceId":"s","instanceId":"i","url":"u"}'


def arrays(levels):
    return b"[" * levels + b"]" * levels


def depth(value):
    if not isinstance(value, dict | list):
        return 0
    return 1 + max(map(depth, value.values() if isinstance(value, dict) else value), default=0)


@given(VALUES, st.integers(0, 5), st.sampled_from((1, 2, 7, 1_000)))
def test_only_brackets_outside_strings_count(value, most, part_bytes):
    with patch.multiple(json_depth, PART_BYTES=part_bytes, DEPTH_MAX=most):
        assert json_depth._is_too_deep(orjson.dumps(value)) == (depth(value) > most)


@pytest.mark.parametrize(
    ("path", "template"),
    [
        ("/api/registry/register", b'{"instances":[%b],"x":%%b}' % INSTANCE),
        ("/api/discovery/lookup", b'{"discoveryConfigs":[{"serviceId":"s"}],"x":%b}'),
        ("/v3/discovery:endpoints", b'{"resource_names":["s"],"node":%b}'),
    ],
    ids=["register", "lookup", "envoy"],
)
def test_a_body_may_have_1000_levels(path, template):
    limit = sys.getrecursionlimit()
    api = Api(LoopbackCluster()["n1"])
    assert api.send("POST", path, content=template % arrays(999)).status_code == 200
    refused = api.send("POST", path, content=template % arrays(1_000))
    assert (refused.status_code, "nested too deeply" in refused.text) == (400, True)
    assert sys.getrecursionlimit() == limit


def test_xml_may_have_1000_levels():
    assert "a" in xml.read(b"<a>" * 1_000 + b"</a>" * 1_000)
    with pytest.raises(HTTPException, match="nested too deeply"):
        xml.read(b"<a>" * 1_001 + b"</a>" * 1_001)
