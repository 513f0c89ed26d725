"""What a JSON text may cost is decided before it is decoded."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import httpx
import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st
from starlette.exceptions import HTTPException

from artemis.api.common import json_depth
from artemis.api.config.settings import HttpSettings
from artemis.api.http import json_bounds as bounds
from artemis.api.http.json_bounds import VALUES_BESIDE_ITEMS, VALUES_PER_ITEM, bounded
from artemis.api.server.socket_protocol import MESSAGE_BYTES_MAX
from tests.support.http import ADMIN, Api
from tests.support.json_values import VALUES
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import HEARTBEAT, play, serving

MANY = 600_000
COSTLY = {
    "objects": b'{"Instances":[{}%b]}' % (b",{}" * MANY),
    "nulls": b'{"instances":[null%b]}' % (b",null" * (MANY // 2)),
    "names": b"{%b}" % b",".join(b'"%x":0' % number for number in range(212_000)),
    "nested": b'{"discoveryConfigs":[[[]]%b]}' % (b",[[]]" * (MANY // 2)),
    "texts": b'{"serviceIds":["a"%b]}' % (b',"a"' * (MANY // 2)),
}


def separators(value: Any) -> int:
    """Commas, brackets and braces that the value needs when it is written."""
    if not isinstance(value, dict | list):
        return 0
    inner = value.values() if isinstance(value, dict) else value
    return max(len(value), 1) + sum(map(separators, inner))


@given(VALUES, st.integers(0, 20), st.sampled_from((1, 2, 7, 1_000)))
def test_only_separators_outside_texts_count(value: Any, most: int, part_bytes: int) -> None:
    with patch.object(json_depth, "PART_BYTES", part_bytes):
        assert bounds._has_more_values(orjson.dumps(value), most) == (separators(value) > most)


def test_a_text_may_have_any_number_of_commas() -> None:
    content = orjson.dumps({"metadata": {"list": "1,[{" * 100_000, "json": '{"a":1,"b":2}' * 10_000}})
    assert bounded(content).content is content


def test_the_bound_grows_with_the_items_that_are_allowed() -> None:
    most = VALUES_BESIDE_ITEMS + 3 * VALUES_PER_ITEM
    bounded(b"[0%b]" % (b",0" * (most - 1)), 3)
    with pytest.raises(HTTPException, match=f"at most {most} JSON values"):
        bounded(b"[0%b]" % (b",0" * most), 3)


FOREIGN = [("POST", "/eureka/apps/a"), ("POST", "/v3/discovery:endpoints"), ("PUT", "/v1/agent/service/register")]
"""Paths of other programs that read a body."""


def answers(content: bytes) -> Iterator[tuple[str, httpx.Response]]:
    """What each endpoint says to a body."""
    api = Api(LoopbackCluster()["n1"], HttpSettings(consul=True))
    paths = [
        ("POST", path)
        for path, route in api.app.api_routes.items()
        if "POST" in route.methods and path.startswith(("/api", "/artemis"))
    ]
    assert len(paths) > 10
    for method, path in paths + FOREIGN:
        if not path.endswith("/reload"):  # it reads no body
            yield path, api.send(method, path, content=content, headers={"x-artemis-replication": "1", **ADMIN})


@pytest.mark.slow
@pytest.mark.parametrize("kind", COSTLY)
def test_every_endpoint_refuses_a_costly_body_before_it_is_decoded(kind: str) -> None:
    for path, answer in answers(COSTLY[kind]):
        assert answer.status_code == 413, path
        assert "JSON values" in answer.text, path


@pytest.mark.slow
def test_every_endpoint_takes_a_deeply_nested_body_for_a_wrong_one() -> None:
    for path, answer in answers(b'{"a":' * 990 + b"0" + b"}" * 990):
        assert answer.status_code < 500, path


def test_every_socket_refuses_a_costly_message_before_it_is_decoded() -> None:
    content = COSTLY["objects"][: MESSAGE_BYTES_MAX // 2].decode()

    async def story() -> None:
        async with serving(LoopbackCluster("n1")["n1"]) as site:
            for path in (HEARTBEAT, "/ws", "/api/watch"):
                async with site.open(path, bytes_max=None) as talk:
                    await talk.connection.send(content)
                    assert "JSON values" in str(await talk.hear()), path

    play(story)
