"""The Sphinx configuration of ``make docs``."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from docs.generate import toctrees
from shardraft import RELEASE

project = "shardraft"
release = RELEASE

extensions = ["myst_parser"]
myst_heading_anchors = 3  # Links between pages use the same anchors as on a code host.
highlight_language = "text"

html_theme = "furo"
html_title = f"shardraft {release}"
html_show_copyright = False


def add_navigation(app, name, source):
    if name == "index":
        source[0] += "\n" + toctrees(source[0])


def setup(app):
    app.connect("source-read", add_navigation)
