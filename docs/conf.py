"""Configures Sphinx for ``make docs``. The pages stay plain Markdown, which GitHub shows too."""

from sphinx.application import Sphinx

project = html_title = "kvtop"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "corpus/README.md"]
myst_heading_anchors = 3
smartquotes = False  # It would turn the "--" of an option into a dash.
html_theme = "furo"
html_theme_options = {"light_css_variables": {"code-font-size": "72%"}}  # Reports have 100 columns.
html_show_copyright = html_copy_source = False

_NAVIGATION = {
    "Start": [
        "docs/install",
        "docs/tutorial",
        "docs/perf-guide",
        "简体中文 <README.zh-CN>",
        "docs/perf-guide.zh-CN",
    ],
    "Find the cause": [
        "docs/profiling",
        "docs/requests",
        "docs/clusters",
        "docs/languages",
        "docs/diagnosis",
    ],
    "Go further": ["docs/recordings", "docs/fleet", "docs/store"],
    "Look up": ["docs/reference", "docs/descriptions", "BENCHMARKS", "SECURITY", "CHANGELOG"],
    "Develop": ["CONTRIBUTING", "docs/architecture", "docs/glossary", "corpus/README"],
}


def _add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    if name == root_doc:
        for caption, pages in _NAVIGATION.items():
            lines = "```{toctree}", ":hidden:", f":caption: {caption}", *pages, "```"
            source[0] += "\n" + "\n".join(lines) + "\n"


def setup(app: Sphinx) -> None:
    """Give the README the site's navigation, which would be clutter in its source."""
    app.connect("source-read", _add_navigation)
