"""Configuration of Sphinx. Its types are ``Any`` here, because only the environment of ``make docs`` has Sphinx."""

from __future__ import annotations

import gc
import tomllib
from pathlib import Path
from typing import Any

gc.set_threshold(200_000)  # document trees are many long-lived objects, which the collector would keep scanning

project = "Artemis"
release = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]["version"]
extensions = ["myst_parser"]

myst_heading_anchors = 6
myst_enable_extensions = ["deflist", "attrs_inline"]
highlight_language = "none"
smartquotes = False  # they would turn the two hyphens of a flag into a dash
# Pygments knows neither HAProxy nor Mermaid, nor JSON with an ellipsis. It shows those blocks without colours.
suppress_warnings = ["misc.highlighting_failure"]

add_module_names = False
maximum_signature_line_length = 88
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"Artemis {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_copyright = False
html_domain_indices = False
html_show_search_summary = False  # excerpts need fetch(), which browsers refuse for file://


def _add_scripts(app: Any, page: str, template: str, context: dict[str, Any], doctree: Any) -> None:
    """Load our scripts on the pages that need them."""
    if page == "search":
        app.add_js_file("search.js", loading_method="defer")
    # sphinxcontrib-mermaid would import Mermaid as a module, which file:// forbids.
    if "highlight-mermaid" in context.get("body", ""):
        app.add_js_file("mermaid.tiny.js")
        app.add_js_file("diagrams.js")


def setup(app: Any) -> None:
    app.connect("html-page-context", _add_scripts)
