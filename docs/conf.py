"""The Sphinx configuration of ``make docs``."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from docs.tools.navigation import site_source, write_section_pages
from shardraft import RELEASE

project = "shardraft"
release = RELEASE

extensions = ["myst_parser"]
myst_heading_anchors = 3  # Links between pages use the same anchors as on a code host.
highlight_language = "text"
smartquotes_action = "qe"  # The default would also turn the two hyphens of an option into a dash.

html_theme = "furo"
html_title = f"shardraft {release}"
html_show_copyright = False


def add_navigation(app, name, source):
    source[0] = site_source(name, source[0])


def setup(app):
    write_section_pages(Path(app.srcdir))
    app.connect("source-read", add_navigation)
