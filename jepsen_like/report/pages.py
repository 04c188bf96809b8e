"""Writes the report of a run into its directory: plots, ownership.html and index.html."""

import os
from collections.abc import Callable
from pathlib import Path

from jepsen_like.report import index_page, ownership_page, plots, timeline
from jepsen_like.report.material import Material, read

LANES_PAGE = "ownership.html"
INDEX_PAGE = "index.html"


def write_report(directory: Path, *, with_plots: bool = True) -> None:
    """Write the pages of a run into its directory, replacing older ones.

    The pages name what is missing or damaged. Raises OSError if the directory cannot be written.
    """
    material = read(directory)
    drawn = plots.write(material, directory) if with_plots else {}
    with_lanes = _wrote_lanes(material)
    _put(directory / INDEX_PAGE, lambda: index_page.render(material, drawn, with_lanes=with_lanes))


def _wrote_lanes(material: Material) -> bool:
    """Write the timeline page, and return whether that succeeded.

    A history can be too malformed to draw. The verdict page must still be written.
    """
    path = material.directory / LANES_PAGE
    try:
        text = ownership_page.render(timeline.build(material))
    except Exception as problem:
        material.missing.append(f"{LANES_PAGE} could not be generated: {type(problem).__name__}: {problem}")
        path.unlink(missing_ok=True)
        return False
    _put(path, lambda: text)
    return True


def _put(path: Path, text: Callable[[], str]) -> None:
    """Write a page atomically, because someone may be viewing the old one."""
    fresh = path.with_name(f".{path.name}.{os.getpid()}")
    fresh.write_text(text(), encoding="utf-8")
    fresh.replace(path)


__all__ = ["INDEX_PAGE", "LANES_PAGE", "write_report"]
