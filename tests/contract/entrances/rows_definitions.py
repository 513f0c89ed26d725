"""Situations of the writes that bring the registry in line with something else: files, or another registry."""

import json

from tests.support.entrances import AUTHOR, AUTHOR_FLAGS, Post, Row

OBJECTS = {"keys": [{"key": "limit", "value": "50"}]}
COPY = {"service_id": "copied", "instance_id": "a", "lease_ttl_ms": 60_000, "expected_epoch": 0}


def in_another_set(site):
    site.post("apply", set="other", objects={"keys": [{"key": "limit", "value": "1"}]}, **AUTHOR)


def limit(site):
    return site.registry.keys.by_name["limit"].value


def application(name, *, adopt=False, **others):
    return Row(
        name=name,
        http=Post("apply", {"set": "shop", "objects": OBJECTS, "adopt": adopt, "variables": {}, **AUTHOR}),
        command=f"apply -f {{directory}}/shop.json --set shop {AUTHOR_FLAGS}" + " --adopt" * adopt,
        files={"shop.json": json.dumps(OBJECTS)},
        then=limit,
        **others,
    )


ROWS = [
    application("apply of a new key", expected=b"50"),
    application("apply of another set's key", given=in_another_set, refusal="belongs to the set", expected=b"1"),
    application("apply that adopts a key", given=in_another_set, adopt=True, expected=b"50"),
    Row(
        name="write of a mirror",
        http=Post("mirror/write", {"changes": [COPY]}),
        then=lambda site: [row["instance_id"] for row in site.get("instances", service="copied")["instances"]],
        expected=["a"],
    ),
]
