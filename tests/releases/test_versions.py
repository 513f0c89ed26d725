"""The list of releases, the changelog, the package and the recordings agree on the versions."""

import re
import tomllib

from packaging.version import Version

from tests.releases.recipes import RECORDINGS
from tools.releases import ROOT, releases


def test_the_changelog_has_the_current_version_and_every_release():
    current = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    versions = [*(release.version for release in releases()), current]
    assert versions == sorted(set(versions), key=Version), "raise the version after a release"
    assert re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE) == versions[::-1]


def test_every_release_has_a_recording():
    missing = [each.name for each in RECORDINGS if not each.path.exists()]
    assert not missing, "run `make record`, and commit the new files in tests/releases/recorded/"
