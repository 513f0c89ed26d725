"""The manual stays short enough to be read as a whole."""

from tests.support.paths import ROOT

WORDS_MAX = 58_000
GENERATED = {f"docs/reference/{name}.md" for name in ("commands", "metrics", "python-api", "routes", "settings")}


def test_the_written_pages_stay_within_their_words():
    pages = {path.relative_to(ROOT).as_posix(): path for path in (ROOT / "docs").rglob("*.md")}
    assert set(pages) >= GENERATED
    words = sum(len(path.read_text("utf-8").split()) for name, path in pages.items() if name not in GENERATED)
    assert words < WORDS_MAX, "make room: state each fact once, and link to it"
