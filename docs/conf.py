"""The Sphinx configuration of ``make docs``."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from docs.generate import expand, toctrees
from shardraft import RELEASE

project = "shardraft"
release = RELEASE

extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_enable_extensions = ["deflist"]
myst_heading_anchors = 3  # Links between pages use the same anchors as on a code host.
highlight_language = "text"
autodoc_member_order = "bysource"
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"shardraft {release}"
html_show_copyright = False


def add_generated_parts(app, name, source):
    source[0] = expand(source[0])
    if name == "index":
        source[0] += "\n" + toctrees(source[0])


def setup(app):
    app.connect("source-read", add_generated_parts)
