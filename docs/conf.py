"""Sphinx configuration. The source directory is the repository, so relative links work in both."""

import re
from typing import Any

import pyiscsi_target

project = "pyiscsi-target"
release = pyiscsi_target.__version__
html_title = f"{project} {release}"
html_theme = "furo"
html_show_copyright = False
html_extra_path = ["site"]  # index.html, which redirects to the README

default_role = "code"  # docstrings and help texts use `code`
smartquotes = False  # they would mangle --options

root_doc = "docs/index"
include_patterns = ["*.md", "docs/**", "bench/*.md", "examples/*/*.md", "tests/README.md"]
# Released programs print these paths. The files only point to pages that have moved.
pointers = ["docs/metrics.md", "docs/two-gateways.md"]
exclude_patterns = [".*", "docs/_build", *pointers]

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_copybutton"]
myst_heading_anchors = 4  # pages link to headings


def add_sidebar(_app: object, name: str, source: list[str]) -> None:
    """Derive the toctrees from the links in index.md, because GitHub would show them as code."""
    if name != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        pages = "\n".join(re.findall(r"\]\(([^)]+)\.md\)", section))
        source[0] += f"\n```{{toctree}}\n:caption: {caption}\n:hidden:\n\n{pages}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", add_sidebar)
