"""Entry point of ``artemis-kubernetes``, which is installed even if its extra is not."""

from importlib.util import find_spec

_REQUIRED = ("lightkube", "click", "httpx2", "orjson", "prometheus_client", "yaml")


def main() -> None:
    """Run the command, or explain how to install what it needs."""
    if not all(map(find_spec, _REQUIRED)):
        raise SystemExit("artemis-kubernetes needs its extra: pip install 'artemis-registry[kubernetes]'")
    from artemis.api.programs.kubernetes.cli import command

    command(prog_name="artemis-kubernetes")
