"""Runs Helm with the chart."""

import json

from tools.manifests import CHART


def helm(namespace, verb, values=None, *flags):
    """Run ``helm install``, ``upgrade`` or ``template`` for the release ``artemis``."""
    path = namespace.plane.directory / "values.json"
    path.write_text(json.dumps(values or {}))
    return namespace.plane.run("helm", verb, "artemis", CHART, f"--namespace={namespace}", f"--values={path}", *flags)


def succeeds(done):
    """Return the output. A warning would mean, for example, that a pod violates the pod security level."""
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr.lower(), done.stderr
    return done.stdout


def refusal(done):
    assert done.returncode != 0, done.stdout
    return done.stderr
