"""Generates ``configs/kubernetes`` from the Helm chart with its default values, and the chart's ``defaults.json``.

Needs ``helm``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import yaml

CONFIGS = Path(__file__).resolve().parents[1] / "configs"
CHART = CONFIGS / "helm" / "artemis"
FILES = ("members.yaml", "services.yaml")
CHOOSE_ACCESS = "The members do not start without ARTEMIS_ACCESS. Uncomment both lines; warn requires no tokens."
HEADER = "# Generated from configs/helm/artemis by `make manifests`.\n"


def render(name: str) -> str:
    """Return the content of ``configs/kubernetes/<name>``."""
    command = ["helm", "template", "artemis", str(CHART), "--namespace=artemis", f"--show-only=templates/{name}"]
    command.append("--set=tokens.access=enforce")
    environment = {**os.environ, "KUBECONFIG": os.devnull}
    text = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    text = text.replace('  namespace: "artemis"\n', "")  # kustomization.yaml sets it
    # Only Helm reads this annotation. If kubectl owned it, upgrades would conflict after a move to Helm.
    text = re.sub(r"  annotations:\n    artemis/pod-template: .*\n", "", text)
    # The user has to choose the access mode, so its lines become comments.
    text = re.sub(r"(?m)^( +)(- \{name: ARTEMIS_TOKEN_FILE)", rf"\1# {CHOOSE_ACCESS}\n\1# \2", text)
    text = re.sub(r"(?m)^( +)(- \{name: ARTEMIS_ACCESS)", r"\1# \2", text)
    documents = re.split(r"^---\n# Source: .*\n", text, flags=re.MULTILINE)
    return HEADER + "---\n".join(f"{document.strip()}\n" for document in documents if document.strip())


def defaults() -> str:
    """Return the content of ``defaults.json``: a copy of ``values.yaml``, which templates cannot read."""
    return json.dumps(yaml.safe_load((CHART / "values.yaml").read_text("utf-8")), indent=2) + "\n"


def main() -> None:
    (CHART / "defaults.json").write_text(defaults(), encoding="utf-8")
    for name in FILES:
        (CONFIGS / "kubernetes" / name).write_text(render(name), encoding="utf-8")


if __name__ == "__main__":
    main()
