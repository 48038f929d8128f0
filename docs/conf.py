"""The documentation as a site: `make site`."""

import os
import re

from sphinx.application import Sphinx

from paceline import __version__

project, author, version = "Paceline", "the Paceline authors", __version__
copyright = "the Paceline authors, Apache-2.0"
extensions = ["myst_parser", "sphinxcontrib.mermaid"]
myst_fence_as_directive = ["mermaid"]
myst_heading_anchors = 3  # pages link to headings as they do in the repository
suppress_warnings = ["misc.highlighting_failure"]  # the lexer of PromQL does not know recorded series
html_theme, html_title = "furo", f"Paceline {version}"
# Where the repository's files can be browsed, for example https://git.example.com/team/paceline/blob/main.
REPOSITORY_URL = os.environ.get("PACELINE_REPOSITORY_URL", "").rstrip("/")


def setup(app: Sphinx) -> None:
    """Point links that leave docs/ at REPOSITORY_URL, or show their paths if it is not set."""
    replacement = rf"[\1]({REPOSITORY_URL}/\2)" if REPOSITORY_URL else r"\1 (`\2`)"

    def rewrite_links(_: Sphinx, name: str, text: list[str]) -> None:
        up = re.escape("../" * (name.count("/") + 1))
        text[0] = re.sub(rf"\[([^\]]*)\]\({up}(?!\.)([^)]*)\)", replacement, text[0])

    app.connect("source-read", rewrite_links)
