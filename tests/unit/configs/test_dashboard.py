"""The queries of ``configs/grafana.json``, evaluated by ``promtool``."""

from __future__ import annotations

import orjson
import pytest

from tests.support.prometheus import CONFIGS, evaluate, promtool, series

pytestmark = pytest.mark.needs("promtool")

DASHBOARD = orjson.loads((CONFIGS / "grafana.json").read_bytes())


def queries(cluster=""):
    """The expressions of each panel, with Grafana's variables filled in."""
    variables = {"$__rate_interval": "1m", "$job": "artemis", "$services_job": "artemis-services", "$cluster": cluster}
    assert {f"${each['name']}" for each in DASHBOARD["templating"]["list"]} == {*list(variables)[1:], "$datasource"}
    found = {}
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for name, value in variables.items():
                expression = expression.replace(name, value)
            found.setdefault(panel["title"], []).append(expression)
    return found


def test_every_query_is_valid_and_selects_one_cluster(tmp_path):
    expressions = [expression for each in queries("eu").values() for expression in each]
    assert all(each.count("{") == each.count('cluster="eu"') > 0 for each in expressions)
    rules = [{"record": f"query_{number}", "expr": expression} for number, expression in enumerate(expressions)]
    file = tmp_path / "rules.yml"
    file.write_bytes(orjson.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", str(file))


def test_no_panels_overlap():
    cells = [
        (at["x"] + x, at["y"] + y)
        for at in (panel["gridPos"] for panel in DASHBOARD["panels"])
        for x in range(at["w"])
        for y in range(at["h"])
    ]
    assert len(set(cells)) == len(cells)


@pytest.mark.sample(1)
@pytest.mark.parametrize("labels", ['service="artemis-members",exported_service=', "service="])
def test_the_largest_services_are_apart_also_if_the_target_has_a_label_service(tmp_path, labels):
    sizes = {"orders": 3, "stock": 2}
    name = "artemis_registry_service_instances"
    samples = {series(f'{name}{{{labels}"{each}"}}', job="artemis"): str(size) for each, size in sizes.items()}
    (expression,) = queries()["Largest services"]
    evaluate(tmp_path, [], samples, [(expression, 0, {series("", service=each): n for each, n in sizes.items()})])


@pytest.mark.slow
def test_the_panels_of_the_services_show_what_current_members_report(tmp_path):
    def instances(service_id, state):
        return f'artemis_service_instances{{service_id="{service_id}",state="{state}"}}'

    current = {
        "artemis_services_state_age_seconds": 0.1,
        instances("fine", "up"): 3,
        **{instances(name, "up"): 0 for name in ("broken", "lost", "crashed", "abroad", "only-routes")},
        instances("broken", "failing"): 2,
        'artemis_service_lost{service_id="lost"}': 1,
        'artemis_service_interrupted{service_id="crashed"}': 1,
        instances("abroad", "down"): 1,
        'artemis_service_failover_instances{service_id="abroad",always="false"}': 1,
    }
    stale = {"artemis_services_state_age_seconds": 60, instances("broken", "up"): 2, instances("fine", "down"): 3}
    samples = {
        series(name, job="artemis-services", instance=member): str(value)
        for member, values in {"n1": current, "n2": current, "n3": stale}.items()
        for name, value in values.items()
    }
    expected = {
        "Not served": {"{}": 3},
        "Lost": {"{}": 1},
        "With failing instances": {"{}": 2},
        "In failover": {"{}": 1},
        "Services that nothing serves": {f'{{service_id="{name}"}}': 1 for name in ("broken", "lost", "crashed")},
        "Instances that are not up": {
            '{service_id="broken",state="failing"}': 2,
            '{service_id="abroad",state="down"}': 1,
        },
        "Instances by state": {'{state="up"}': 3, '{state="failing"}': 2, '{state="down"}': 1},
    }
    evaluate(tmp_path, [], samples, [(queries()[title][0], 0, values) for title, values in expected.items()])
