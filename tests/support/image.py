"""What the Dockerfile says about the container image."""

import json
import re
import shlex
from pathlib import Path

DOCKERFILE = Path(__file__).resolve().parents[2] / "Dockerfile"


def instructions(dockerfile: Path = DOCKERFILE) -> list[tuple[str, str]]:
    """Return the instructions of the Dockerfile, each with its arguments."""
    text = re.sub(r"^#.*\n", "", dockerfile.read_text("utf-8"), flags=re.MULTILINE).replace("\\\n", "")
    return [(name, rest) for name, _, rest in (line.partition(" ") for line in text.splitlines()) if name]


def image_environment(dockerfile: Path = DOCKERFILE) -> dict[str, str]:
    (pairs,) = (rest for name, rest in instructions(dockerfile) if name == "ENV")
    return dict(pair.split("=", 1) for pair in shlex.split(pairs))


def health_check() -> list[str]:
    (command,) = (rest.partition(" CMD ")[2] for name, rest in instructions() if name == "HEALTHCHECK")
    return list(json.loads(command))
