"""Writes the stubs that lead Pyright from ``artemis.api`` to ``api/``, and likewise for the other linked packages.

Pyright does not resolve symbolic links, and has no setting that maps a package to a folder. For it, ``api/node/app.py``
and ``artemis/api/node/app.py`` are two modules, and nothing refers to the first. It prefers ``stubPath`` to the links,
so a stub that re-exports the real file makes that file the only definition. ``make`` keeps the stubs current.
"""

import re
from pathlib import Path

from tools.links import PACKAGES

ROOT = Path(__file__).resolve().parents[1]
STUBS = ROOT / ".venv/cache/pyright/artemis"
DEFINITION = re.compile(r"^(?:async def|def|class) (\w+)|^(\w+)(?::.*)? = ", re.MULTILINE)


def stub_of(source: Path) -> str:
    module = ".".join(source.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    # The star leaves out private names, and those that are not in __all__.
    names = [defined or assigned for defined, assigned in DEFINITION.findall(source.read_text("utf-8"))]
    imports = ["*", *(f"{name} as {name}" for name in names if name != "__all__")]
    return "".join(f"from {module} import {each}\n" for each in imports)


def main() -> None:
    obsolete = set(STUBS.rglob("*.pyi"))
    for package in PACKAGES:
        for source in (ROOT / package).rglob("[!.]*.py"):
            path = STUBS / source.relative_to(ROOT).with_suffix(".pyi")
            obsolete.discard(path)
            text = stub_of(source)
            if not path.exists() or path.read_text("utf-8") != text:  # each write makes an editor analyze again
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, "utf-8")
    for path in obsolete:
        path.unlink()


if __name__ == "__main__":
    main()
