"""What refers to a group or a rule still works after the state has forgotten it."""

import asyncio

import pytest

from artemis.traffic import forgotten, retention
from tests.support.linked_node import LinkedNode, at
from tests.support.recorded import RecordingMember

JAVA_QUERIES = [
    *(f"group/get-all-{name}" for name in ("groups", "route-rules", "route-rule-groups", "group-tags")),
    *(f"log/{name}-logs" for name in ("group", "group-operation", "route-rule", "route-rule-group")),
]


@pytest.fixture
def linked(monkeypatch):
    monkeypatch.setattr(retention, "EXPENDABLE_BYTES_MAX", 0)
    linked = LinkedNode()
    linked.add(at("lab", "orders", 1, group_id="stable"), at("lab", "orders", 2, group_id="next"))
    return linked


def operate(linked, path, request_id=None, **fields):
    headers = {} if request_id is None else {"x_artemis_request_id": request_id}
    response = linked.api.post(f"/api/{path}", {"by": "ann", "reason": "test", **fields}, **headers)
    assert response.json()["response_status"]["error_code"] == "success", response.text
    return response.json()


def set_canary(linked, percent):
    operate(linked, "rules/set", service_id="orders", rule="canary", canary={"group_id": "next", "percent": percent})


def delete_rule(linked, request_id=None):
    result = operate(linked, "rules/delete", request_id, service_id="orders", rule="canary")
    assert not linked.node.registry.traffic.routing.services()
    return result


def history(linked):
    events = linked.api.get("/api/history?service=orders&collapse=true").json()["events"]
    return [each for each in events if each["event"] != "registered"]


def test_the_history_keeps_the_names_of_forgotten_rows(linked):
    set_canary(linked, 10)
    before = history(linked)
    assert "next" in str(before[0])
    delete_rule(linked)
    assert [each in before for each in history(linked)].count(True) == len(before) == len(history(linked)) - 1


def test_a_member_that_records_later_still_has_the_names(linked, tmp_path):
    set_canary(linked, 10)
    delete_rule(linked)

    async def recorded():
        member = RecordingMember(linked.cluster, tmp_path / "n1")
        try:
            await member.sync()
            return await member.rows("orders", collapse=True)
        finally:
            member.close()

    assert sum("next" in str(row) and "stable" in str(row) for row in asyncio.run(recorded())) == 1


def test_the_history_is_served_even_without_the_names(linked, monkeypatch):
    monkeypatch.setattr(forgotten, "BYTES_MAX", 0)
    set_canary(linked, 10)
    delete_rule(linked)
    assert "canary" in str(history(linked)[0])


def test_the_lists_and_logs_of_java_and_the_export_work(linked):
    def query(path):
        response = linked.api.post(f"/artemis/api/management/{path}.json", {"regionId": "lab"}).json()
        assert response.pop("responseStatus")["errorCode"] == "success", path
        (rows,) = response.values()
        return rows

    def exported():
        return linked.api.get("/api/apply/definitions?section=rules").json()["definitions"]

    set_canary(linked, 10)
    assert len(exported()) == 1
    links = query("log/route-rule-group-logs")
    delete_rule(linked)
    assert [bool(query(path)) for path in JAVA_QUERIES] == [False] * 4 + [True, False, True, True]
    assert query("log/route-rule-group-logs") == links
    assert exported() == []


def test_eurekas_delta_brings_back_the_instances_that_a_forgotten_rule_had_hidden(linked):
    def up(path):
        found = linked.api.get(f"/eureka/{path}", accept="application/json").json()["applications"]
        instances = [each for app in found["application"] for each in app["instance"]]
        return {each["ipAddr"]: each["status"] for each in instances if each.get("actionType") != "DELETED"}

    set_canary(linked, 0)
    linked.wait(600_000)
    assert up("apps").get("10.1.0.2") != "UP"
    delete_rule(linked)
    assert up("apps/delta")["10.1.0.2"] == "UP"


def test_a_retried_deletion_succeeds_although_its_rule_is_forgotten(linked):
    set_canary(linked, 10)
    assert delete_rule(linked, "once")["summary"] == delete_rule(linked, "once")["summary"]
