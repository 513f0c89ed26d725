"""Remembering the extensions of an Envoy changes no result."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from starlette.exceptions import HTTPException

from artemis.api.protocols.views import envoy_requests
from artemis.api.protocols.views.envoy_requests import DiscoveryRequests


def extensions(build):
    return [{"name": f"envoy.filters.{build}.{number}", "type_urls": ["a", 'b"]']} for number in range(100)]


def result(requests, body):
    try:
        return requests.resource_names(body)
    except HTTPException as exc:
        return exc.status_code, exc.detail


NAMES = st.lists(st.sampled_from(["orders", '"extensions":', json.dumps({"extensions": extensions(1)})]), max_size=2)
EXTENSIONS = st.sampled_from([extensions(1), extensions(2), [*extensions(1), {}], {"a": extensions(1)}, None])
NODES = st.one_of(
    st.fixed_dictionaries({"id": st.text(max_size=3), "extensions": EXTENSIONS}),
    st.fixed_dictionaries({"metadata": st.fixed_dictionaries({'a"extensions': EXTENSIONS}), "extensions": EXTENSIONS}),
    EXTENSIONS,
)
ORDINARY = {"node": {"extensions": extensions(1)}, "resource_names": ["orders"]}
DOCUMENTS = st.fixed_dictionaries({"node": NODES, "resource_names": NAMES | EXTENSIONS})
DAMAGES = st.none() | st.tuples(st.integers(-60, 60), st.sampled_from([b"", b'"', b"]", b"\\", b"\xff"]))


@given(st.lists(st.tuples(DOCUMENTS, st.sampled_from([":", ": "]), DAMAGES), max_size=6))
@example([(ORDINARY, ":", None), (ORDINARY, ":", (-3, b"]"))])
def test_each_request_is_read_as_if_it_were_the_first(sent):
    requests = DiscoveryRequests()
    for document, colon, damage in [(ORDINARY, ":", None), *sent]:
        body = bytearray(json.dumps(document, separators=(",", colon)).encode())
        if damage is not None:
            position, replacement = damage
            body[position : position + 1] = replacement
        assert result(requests, bytes(body)) == result(DiscoveryRequests(), bytes(body))


@pytest.mark.parametrize("indent", [None, 1])
def test_the_extensions_of_a_known_build_are_not_decoded_again(indent, monkeypatch):
    sizes, bounded, requests = [], envoy_requests.bounded, DiscoveryRequests()
    monkeypatch.setattr(envoy_requests, "bounded", lambda body, most: sizes.append(len(body)) or bounded(body, most))
    for name in ("orders", "stock"):
        document = {"node": {"id": f"edge-{name}", "extensions": extensions(1)}, "resource_names": [name]}
        assert requests.resource_names(json.dumps(document, indent=indent).encode()) == (name,)
    assert sizes[1] < 200 < sizes[0]
