"""The pull-out of a primary says whether a standby instance takes over."""

from __future__ import annotations

from tests.support.operating import Lab, member, warnings_of


def stand_by(lab, name):
    session = lab.api.post("/api/sessions/create", {"name": name, "ttl_ms": 60_000}).json()["session"]
    instance = {"service_id": "orders", "instance_id": name, "region_id": "lab"}
    claim = {"name": "primary/orders", "session": session["id"], "instance": instance, "standby": True}
    assert lab.api.post("/api/locks/acquire", claim).status_code == 200


def test_the_warning_names_the_first_candidate_that_the_pull_out_does_not_cover() -> None:
    lab = Lab(member("a"), member("b", status="starting"), member("c", status="starting", zone_id="b"))
    for name in "abc":
        stand_by(lab, name)
    left = "This leaves orders without an available instance"
    effect = lab.change("pull-out", zone={"service_id": "orders", "zone_id": "a"})
    assert warnings_of(effect)[0] == ("none-available", f"{left} until 'c' has started as its primary.")
    effect = lab.change("pull-out", zone={"service_id": "orders", "zone_id": "b"})
    assert warnings_of(effect)[0] == ("none-available", f"{left}.")
