"""Build ``site/``. Every warning of Sphinx, such as a broken link or anchor, fails the build."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.manual.pages import ROOT, ManualError, write_sources

SITE = ROOT / "site"


def sphinx_arguments(sources: Path, site: Path) -> list[str]:
    """Arguments for Python that run Sphinx. Its cache goes beside ``sources``."""
    folders = [f"--conf-dir={Path(__file__).parent}", f"--doctree-dir={sources.with_name('doctrees')}"]
    return ["-m", "sphinx", "--quiet", "--fail-on-warning", "--jobs=auto", *folders, str(sources), str(site)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mermaid", type=Path, help="the directory of the npm package @mermaid-js/tiny")
    mermaid = parser.parse_args().mermaid

    with tempfile.TemporaryDirectory() as work:
        sources = Path(work, "sources")
        try:
            write_sources(ROOT, sources)
        except ManualError as exc:
            print(exc, file=sys.stderr)
            return 1

        shutil.rmtree(SITE, ignore_errors=True)
        (SITE / "_static").mkdir(parents=True)
        shutil.copy(mermaid / "dist" / "mermaid.tiny.js", SITE / "_static")
        shutil.copy(mermaid / "LICENSE", SITE / "_static" / "mermaid.LICENSE.txt")
        status = subprocess.call([sys.executable, *sphinx_arguments(sources, SITE)])

    if status == 0:
        print(f"The manual is at {(SITE / 'index.html').as_uri()}")
    return status


if __name__ == "__main__":
    sys.exit(main())
