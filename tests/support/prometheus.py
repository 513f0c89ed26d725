"""Reads ``/metrics/services``, and evaluates the rules of ``configs/`` with the real ``promtool``."""

from __future__ import annotations

import subprocess

import orjson
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.support.paths import ROOT

CONFIGS = ROOT / "configs"
STEP_S = 5


def service_series(response):
    """The values of the series about single services, by the end of the name and the values of the labels."""
    assert response.status_code == 200, response.text
    samples = [
        ((family.name.removeprefix("artemis_service_"), *sample.labels.values()), sample.value)
        for family in text_string_to_metric_families(response.text)
        for sample in family.samples
        if sample.labels
    ]
    assert len(dict(samples)) == len(samples), "Prometheus rejects duplicates"
    return dict(samples)


def promtool(*arguments, given=None):
    done = subprocess.run(["promtool", *arguments], input=given, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def alerts_in(rule_file):
    (group,) = yaml.safe_load((CONFIGS / rule_file).read_text("utf-8"))["groups"]
    return {rule["alert"]: rule for rule in group["rules"] if "alert" in rule}


def series(name, **labels):
    """Add labels to a series such as ``up`` or ``artemis_checks{verdict="held"}``."""
    metric, _, given = name.rstrip("}").partition("{")
    pairs = [f'{label}="{value}"' for label, value in labels.items()]
    return f"{metric}{{{','.join(filter(None, [*pairs, given]))}}}"


def evaluate(directory, rule_files, samples, queries, step_s=STEP_S):
    """Assert the results of queries: triples of an expression, seconds since the first sample, and values by labels."""
    cases = [
        {
            "expr": expression,
            "eval_time": f"{second}s",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in expected.items()],
        }
        for expression, second, expected in queries
    ]
    scene = {
        "interval": f"{step_s}s",
        "input_series": [{"series": name, "values": values} for name, values in samples.items()],
        "promql_expr_test": cases,
    }
    rules = [str(CONFIGS / name) for name in rule_files]
    file = directory / "scene.yml"  # JSON is YAML
    file.write_bytes(orjson.dumps({"rule_files": rules, "evaluation_interval": f"{step_s}s", "tests": [scene]}))
    promtool("test", "rules", str(file))


def check_alerts(directory, rule_file, samples, firing, by=(), step_s=STEP_S):
    """Assert which alerts fire, each exactly once, by seconds since the first sample.

    An alert is its name, or with ``by`` a tuple of its name and the values of those labels.
    """

    def labels_of(alert):
        values = (alert,) if isinstance(alert, str) else alert
        return series("", **{name: value for name, value in zip(names, values, strict=False) if value})

    names = ("alertname", *by)
    expression = f'count by ({", ".join(names)}) (ALERTS{{alertstate="firing"}})'
    queries = [(expression, second, dict.fromkeys(map(labels_of, alerts), 1)) for second, alerts in firing.items()]
    evaluate(directory, [rule_file], samples, queries, step_s)
