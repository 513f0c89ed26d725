"""Work that is under way keeps its token until that is refused, whatever is written into the file."""

import asyncio
import time
from contextlib import suppress

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.programs.bridge.http import Http, TokenFile
from artemis.client import ArtemisClient, Instance, Refused
from artemis.client.base import access_token_of
from tests.support.identity import sign

STATUSES = st.fixed_dictionaries(dict.fromkeys("abc", st.sampled_from([200, 401, 403])))


def answering(statuses, sent):
    def handle(request):
        sent.append(request.headers["authorization"].removeprefix("Bearer "))
        return httpx.Response(statuses[sent[-1]], stream=httpx.ByteStream(b"{}"))

    return httpx.MockTransport(handle)


@given(steps=st.lists(st.tuples(st.sampled_from("abc"), STATUSES), max_size=6), is_command=st.booleans())
def test_a_command_tries_the_file_only_after_a_refusal_and_an_application_at_once(tmp_path_factory, steps, is_command):
    path = tmp_path_factory.mktemp("token") / "token"
    path.write_text(kept := "a")
    statuses, sent = {}, []
    with ArtemisClient(["n1", "n2", "n3"], token_file=path, transport=answering(statuses, sent)) as client:
        access_token_of(client).is_kept_for_all_calls = is_command
        for in_file, current in steps:
            path.write_text(in_file)
            statuses.update(current)
            sent.clear()
            with suppress(Refused):
                client.request("/api/keys/put", body={"key": "k"})
            first = kept if is_command else in_file
            assert (sent[0], sent[-1]) == (first, first if statuses[first] == 200 else in_file)
            if (statuses[first], statuses[in_file]) == (401, 200):
                kept = in_file


@pytest.mark.parametrize(("status", "expected"), [(200, "aa"), (401, "abb"), (403, "abb")])
def test_the_bridge_keeps_the_token_of_the_old_registry_until_it_is_refused(tmp_path, status, expected):
    path = tmp_path / "token"
    path.write_text("a")
    sent = []
    http = Http(["http://old.test"], auth=TokenFile(path), transport=answering({"a": status, "b": 200}, sent))
    path.write_text("b")
    for _ in range(2):
        asyncio.run(http.request("GET", "/"))
    assert "".join(sent) == expected


@pytest.mark.parametrize("permanent", [False, True])
def test_a_refused_registration_leaves_the_heartbeats_their_token(tmp_path, permanent):
    path = tmp_path / "token"
    path.write_text("a")
    with ArtemisClient(["n1"], token_file=path, transport=answering({"b": 403}, [])) as client:
        path.write_text("b")
        with pytest.raises(Refused):
            client.register(Instance(service_id="orders", instance_id="1", url="http://a.test/"), permanent=permanent)
        assert access_token_of(client).headers(is_ongoing=True) == {"authorization": "Bearer a"}


@pytest.mark.parametrize(
    ("left_s", "subject", "refused", "expected"),
    [
        (600, "pod", None, ["old"]),
        (60, "pod", None, ["new"]),
        (60, "other", None, ["old"]),
        (60, "pod", "new", ["new", "old"]),
        (-1, "pod", "new", ["new"]),
    ],
)
def test_a_jwt_gives_way_to_its_successor_before_it_expires(tmp_path, left_s, subject, refused, expected):
    now = time.time()
    texts = {"old": sign({"sub": "pod", "exp": now + left_s}), "new": sign({"sub": subject, "exp": now + 900})}
    path, sent = tmp_path / "token", []
    path.write_text(texts["old"])
    transport = answering({text: 401 if name == refused else 200 for name, text in texts.items()}, sent)
    with ArtemisClient(["n1"], token_file=path, transport=transport) as client, suppress(Refused):
        access_token_of(client).is_kept_for_all_calls = True
        path.write_text(texts["new"])
        client.request("/api/keys/put", body={"key": "k"})
    assert sent == [texts[name] for name in expected]


@pytest.mark.parametrize(
    ("headers", "old_status", "expected"),
    [({"www-authenticate": "Bearer"}, 200, "no"), ({"www-authenticate": "Bearer"}, 401, "non"), ({}, 200, "nn")],
)
def test_the_previous_jwt_serves_while_the_key_of_its_successor_is_fetched(tmp_path, headers, old_status, expected):
    texts = {name: sign({"sub": "pod", "exp": time.time() + left_s}) for name, left_s in (("o", 600), ("n", 900))}
    path, sent = tmp_path / "token", []
    path.write_text(texts["o"])

    def handle(request):
        sent.append("o" if texts["o"] in request.headers["authorization"] else "n")
        status = old_status if sent[-1] == "o" else 503 if len(sent) == 1 else 200
        return httpx.Response(status, headers=headers, stream=httpx.ByteStream(b"{}"))

    with ArtemisClient(["n1"], token_file=path, transport=httpx.MockTransport(handle)) as client:
        path.write_text(texts["n"])
        client.request("/api/keys")
    assert "".join(sent) == expected


@pytest.mark.parametrize(
    ("statuses", "subject", "expected"),
    [
        ({"a": 503, "c": 200}, "pod", "ac"),
        ({"a": 503, "c": 503, "b": 200}, "pod", "acb"),
        ({"a": 503, "c": 401, "b": 200}, "pod", "acb"),
        ({"a": 503, "c": 503, "b": 503}, "pod", "acbb"),
        ({"a": 503}, "other", "aaaa"),
    ],
)
def test_a_kept_jwt_whose_key_was_withdrawn_gives_way_to_its_successors(tmp_path, statuses, subject, expected):
    """While the issuer is down, a node cannot tell a withdrawn key from a new one, and responds with 503."""
    claims = {"a": ("pod", 600), "b": (subject, 700), "c": (subject, 800)}
    texts = {name: sign({"sub": sub, "exp": time.time() + left_s}) for name, (sub, left_s) in claims.items()}
    path, sent = tmp_path / "token", []
    path.write_text(texts["a"])

    def handle(request):
        sent.extend(name for name, text in texts.items() if text in request.headers["authorization"])
        status = statuses[sent[-1]] if len(sent) < 4 else 200
        return httpx.Response(status, headers={"www-authenticate": "Bearer"}, stream=httpx.ByteStream(b"{}"))

    with ArtemisClient(["n1"], token_file=path, transport=httpx.MockTransport(handle)) as client:
        access_token_of(client).is_kept_for_all_calls = True
        for name in "bc":
            path.write_text(texts[name])
            access_token_of(client).file_headers()
        client.request("/api/keys")
    assert "".join(sent) == expected


def test_a_call_follows_its_file_through_several_expiries(tmp_path):
    path, sent = tmp_path / "token", []
    path.write_text("0")

    def handle(request):
        sent.append(request.headers["authorization"].removeprefix("Bearer "))
        path.write_text(str(len(sent)))
        return httpx.Response(401 if len(sent) < 4 else 200, stream=httpx.ByteStream(b"{}"))

    with ArtemisClient(["n1"], token_file=path, transport=httpx.MockTransport(handle)) as client:
        client.request("/api/keys")
    assert sent == ["0", "1", "2", "3"]
