"""Runs Helm with the chart."""

import json
import os
import subprocess

import yaml

from tools.manifests import CHART
from tools.releases import git

SYNC = {"enabled": True, "cluster": "prod", "import": {"namespaces": ["shop"]}}
EVERYTHING = {
    "image": {"repository": "registry.example:5000/artemis", "tag": "1.10", "pullSecrets": ["pull"]},
    "replicas": 5,
    "admissionPolicy": {"enabled": True},
    "storage": {"size": "10Gi", "className": "fast"},
    "backup": {"enabled": True, "className": "slow"},
    "runAs": {"user": 1_000_680_000, "group": 0},
    "secretKeys": ["old", "new"],
    "antiAffinity": "preferred",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "registry", "operator": "Exists"}],
    "podAnnotations": {"note": "a: b # c"},
    "podLabels": {"example.com/team": "true"},
    "priorityClassName": "system-cluster-critical",
    "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}],
    "service": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "annotations": {"internal": "true"}},
    "advertise": "https://$(ARTEMIS_NODE_ID).artemis.example.com:8080",
    "tls": {"existingSecret": "tls", "clientCertificates": "required"},
    "tokens": {"access": "enforce", "anonymousRead": ["10.0.0.0/8", "fd00::/8"]},
    "dns": {"enabled": True, "allowed": ["10.0.0.0/8"], "service": {"clusterIP": "198.51.100.253"}},
    "xds": {"enabled": True, "withoutClientCertificates": True, "withoutTls": True},
    "settings": {
        "quota_instances": 2_000_000,
        "console": False,
        "zone": 'a "$(NAMESPACE)" ü',
        "shutdown_timeout_s": 60,
    },
    "sync": {**SYNC, "tokenSecret": "token", "certSecret": "client", "export": {"services": ["a*", "B.c=b:80"]}},
}


def with_access(values):
    """The chart has no default for ``tokens.access``. Most tests need no tokens."""
    values = values or {}
    return values | {"tokens": {"access": "warn", **(values.get("tokens") or {})}}


def helm(namespace, verb, values=None, *flags, chart=CHART):
    """Run ``helm install``, ``upgrade`` or ``template`` for the release ``artemis``."""
    path = namespace.plane.directory / "values.json"
    path.write_text(json.dumps((values or {}) if "--reuse-values" in flags else with_access(values)))
    return namespace.plane.run("helm", verb, "artemis", chart, f"--namespace={namespace}", f"--values={path}", *flags)


def template(values=None, *flags, chart=CHART):
    """Run ``helm template`` for the namespace ``registry``, without a cluster."""
    command = ["helm", "template", "artemis", chart, "--namespace=registry", "--values=-", *flags]
    environment = {"PATH": os.environ["PATH"], "KUBECONFIG": os.devnull, "HOME": "/nonexistent"}
    text = yaml.safe_dump(with_access(values))
    return subprocess.run(command, input=text, env=environment, capture_output=True, text=True, check=False)


def rendered(values=None, *flags, chart=CHART):
    """Return the objects of the chart by kind and name."""
    objects = filter(None, yaml.safe_load_all(succeeds(template(values, *flags, chart=chart))))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def released_configs(release, directory):
    """Extract ``configs`` of a release into a new directory."""
    directory.mkdir()
    subprocess.run(["tar", "--extract"], cwd=directory, input=git("archive", f"{release.commit}:configs"), check=True)
    return directory


def succeeds(done):
    """Return the output. A warning would mean, for example, that a pod violates the pod security level."""
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr.lower(), done.stderr
    return done.stdout


def refusal(done):
    assert done.returncode != 0, done.stdout
    return done.stderr
