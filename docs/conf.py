"""How Sphinx builds this site. CONTRIBUTING.md has the command."""

import sys
from pathlib import Path
from typing import Any

from pygments.lexers.special import TextLexer

import raftstore

sys.path.insert(0, str(Path(__file__).parent / "extensions"))

project = "raftstore"
author = "raftstore developers"
copyright = "raftstore developers"
release = raftstore.__version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "generated", "signatures"]
html_theme = "furo"
html_title = "raftstore"
html_show_sourcelink = False
html_static_path = ["site.css"]
html_css_files = ["site.css"]

myst_heading_anchors = 4  # so that a page can link to a section of another one
default_role = "literal"  # docstrings put names between single backticks
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
python_maximum_signature_line_length = 90  # A longer signature gets one line for each argument.

# Python's own types have no page here. Every type of raftstore that a signature names must have one.
nitpick_ignore_regex = [("py:.*", r"(asyncio|collections|os|pathlib|ssl|typing)\..*")]
nitpick_ignore = [
    ("py:class", "raftstore.gate.gate.Passage"),  # Only private arguments have this type.
    ("py:class", "raftstore.system.clock.Clock"),  # Only tests and the simulator pass this and the next.
    ("py:class", "raftstore.node.environment.Environment"),
    ("py:class", "raftstore.config.nodes.NodeConfig"),  # `ClusterConfig.node` describes its public field.
]


def setup(app: Any) -> None:
    """Show HAProxy's configuration as plain text, because Pygments does not know it."""
    app.add_lexer("haproxy", TextLexer)
