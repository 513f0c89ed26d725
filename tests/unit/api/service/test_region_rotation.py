"""Rotating the secret of a link changes nothing else, and never interrupts the link."""

import pytest
from msgspec.structs import replace

from tests.support.http import snake_instance
from tests.support.linked_regions import World

PINNED = {"urls": ["https://n2.eu.test:8080"], "pinned": True, "instances_max": 77}


@pytest.fixture
def world():
    with World(round_trip_s=0.1) as made:
        yield made


def rotate(exporter):
    made = exporter.post("/api/regions/export", {"name": "us", "rotate": True})
    return {name: made[name] for name in ("region", "urls", "token")}


def works(exporter, secret):
    headers = {"authorization": f"Bearer {secret}"}
    return {200: True, 401: False}[exporter.get("/api/export?cursor=now&wait=0", headers=headers).status_code]


def is_rotating(exporter):
    return exporter.get("/api/regions").json()["exports"][0]["rotating"]


@pytest.mark.parametrize("pause_s", [0, 0.05, 30])
def test_a_rotation_changes_only_the_secret_and_leaves_no_gap(world, pause_s):
    eu, us = world.region("eu", "n1", "n2"), world.region("us", "n1", "n2")
    eu.register(snake_instance("stock", "private"))
    old = world.link(eu, us, "orders", **PINNED)
    link = us.node.registry.imports.by_name["eu"].link

    def assert_follows(instance_id):
        eu.register(snake_instance("orders", instance_id))
        world.until(lambda: f"{instance_id}@eu" in us.ids("orders@eu"), seconds=3)

    invitation = rotate(eu)
    world.run(pause_s)
    assert_follows("before-the-import")
    assert (works(eu, old), works(eu, invitation["token"]), is_rotating(eu)) == (True, True, True)
    us.post("/api/regions/import", invitation)
    assert_follows("after-the-import")
    world.until(lambda: not is_rotating(eu), seconds=3)
    assert_follows("after-the-rotation")
    assert (works(eu, old), works(eu, invitation["token"])) == (False, True)
    assert us.node.registry.imports.by_name["eu"].link == replace(link, secret=invitation["token"])
    assert us.ids("stock@eu") == []
    followers = [job.followers["eu"] for job in us.jobs.values()]
    assert [(dict(each.errors), dict(each.resyncs)) for each in followers] == [({}, {"first": 1}), ({}, {})]


def test_rotating_again_replaces_only_the_secret_that_was_not_used(world):
    eu, us = world.region("eu"), world.region("us")
    old = world.link(eu, us)
    lost, new = rotate(eu), rotate(eu)
    assert [works(eu, secret) for secret in (old, lost["token"], new["token"])] == [True, False, True]
    assert "the token is refused" in us.send("POST", "/api/regions/import", lost).text
    assert us.node.registry.imports.by_name["eu"].link.secret == old


@pytest.mark.parametrize(
    ("path", "body", "still_work"),
    [
        ("regions/export", {"name": "us", "services": ["a"], "update": True}, True),
        ("regions/export", {"name": "us", "services": ["a"], "force": True}, False),
        ("regions/unexport", {"name": "us"}, False),
        ("tokens/delete", {"id": "export-us"}, False),
    ],
)
def test_both_secrets_share_the_fate_of_their_export(world, path, body, still_work):
    eu = world.region("eu")
    secrets = world.invitation(eu, world.region("us"))["token"], rotate(eu)["token"]
    eu.post(f"/api/{path}", body)
    assert [works(eu, secret) for secret in secrets] == [still_work] * 2


@pytest.mark.slow
def test_the_end_of_a_rotation_does_not_undo_a_concurrent_narrowing(world):
    eu = world.region("eu", "n1", "n2")
    world.invitation(eu, world.region("us"))
    new = rotate(eu)["token"]
    lagging = eu.cluster["n2"]
    lagging.follows = False
    eu.post("/api/regions/export", {"name": "us", "services": ["orders"], "update": True})
    eu.get("/api/export?cursor=x", headers={"authorization": f"Bearer {new}"}, node_id="n2")
    assert eu.node.registry.tokens.get("export-us").services == ("orders",)
