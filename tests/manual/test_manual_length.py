"""The manual stays short enough to read: a new page is paid for by cutting.

Words are counted as by ``wc -w``, in the Markdown of ``docs/`` without the contracts of the Java and Rust servers.
"""

from __future__ import annotations

import io
import tarfile

import pytest

from tests.support.paths import ROOT
from tools.releases import ReleaseUnavailable, git, releases

WORDS_MAX = 64_866
"""The length in 0.5.0."""


def words(pages: dict[str, bytes]) -> int:
    return sum(len(text.split()) for path, text in pages.items() if "docs/reference/contracts/" not in path)


def test_the_manual_is_within_its_limit() -> None:
    length = words({path.as_posix(): path.read_bytes() for path in ROOT.glob("docs/**/*.md")})
    assert length <= WORDS_MAX


@pytest.mark.slow
def test_the_limit_is_the_length_of_0_5_0() -> None:
    (release,) = [each for each in releases() if each.version == "0.5.0"]
    try:
        archive = git("archive", release.commit, "docs")
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        pages = {name: files.extractfile(name).read() for name in files.getnames() if name.endswith(".md")}
    assert words(pages) == WORDS_MAX <= 65_000
