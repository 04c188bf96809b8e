"""Builds the ownership timeline page: a single file with its styles, scripts and data.

The page loads nothing else, so it still works when copied or shared.
"""

import html
import json
import re
from collections.abc import Mapping
from importlib import resources
from typing import Any

from raftstore.page import lanes_script

SCRIPTS = ("ownership_model.js", "ownership_draw.js", "ownership_app.js")  # They follow the product's lanes.js.

_HOLE = re.compile(r"@([A-Z]+)@")


def part(name: str) -> str:
    """Return the contents of a file in this package."""
    return (resources.files(__package__) / name).read_text(encoding="utf-8")


def embedded(value: Any) -> str:
    """Return JSON that no HTML parser can mistake for markup, in ASCII."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=True, default=str)
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


def render(data: Mapping[str, Any]) -> str:
    """Return the page for the data of `timeline.build`."""
    name = html.escape(str(data["name"]))
    holes = {
        "TITLE": f"{name}: who owned what when",
        "NAME": name,
        "CSS": part("ownership.css"),
        "JS": "\n".join([lanes_script(), *map(part, SCRIPTS)]),
        "DATA": embedded(data),
    }
    return _HOLE.sub(lambda hole: holes[hole[1]], part("ownership.html"))


__all__ = ["embedded", "part", "render"]
