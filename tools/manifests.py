"""Generates ``configs/kubernetes`` from the Helm chart with its default values. Needs ``helm``."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

CONFIGS = Path(__file__).resolve().parents[1] / "configs"
CHART = CONFIGS / "helm" / "artemis"
FILES = ("members.yaml", "services.yaml")
HEADER = "# Generated from configs/helm/artemis by `make manifests`.\n"


def render(name: str) -> str:
    """Return the content of ``configs/kubernetes/<name>``."""
    command = ["helm", "template", "artemis", str(CHART), "--show-only", f"templates/{name}"]
    environment = {**os.environ, "KUBECONFIG": os.devnull}
    text = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    documents = re.split(r"^---\n# Source: .*\n", text, flags=re.MULTILINE)
    return HEADER + "---\n".join(f"{document.strip()}\n" for document in documents if document.strip())


def main() -> None:
    for name in FILES:
        (CONFIGS / "kubernetes" / name).write_text(render(name), encoding="utf-8")


if __name__ == "__main__":
    main()
