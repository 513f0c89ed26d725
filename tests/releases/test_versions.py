"""The list of releases, the changelog and the package agree on the versions."""

import re
import tomllib

from packaging.version import Version

from tools.releases import ROOT, releases


def test_the_changelog_has_the_current_version_and_every_release():
    current = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    versions = [*(release.version for release in releases()), current]
    assert versions == sorted(set(versions), key=Version), "raise the version after a release"
    assert re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE) == versions[::-1]
