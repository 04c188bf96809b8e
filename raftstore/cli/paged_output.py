"""Prints a list page by page, as a table or as JSON, without keeping the earlier pages."""

from collections.abc import Mapping, Sequence

import click
import orjson

from raftstore.cli.output import Widths, console, full_widths, long_table, narrowed, show, shown


class PagedTable:
    """A table with one line of headings. A column widens from the first page on that needs more room."""

    def __init__(self, headings: Sequence[str]) -> None:
        self._headings = headings
        self._widths: Widths = {}

    def print(self, rows: Sequence[Sequence[object]]) -> None:
        """Print the next rows."""
        is_first = not self._widths
        cells = {heading: [shown(row[place]) for row in rows] for place, heading in enumerate(self._headings)}
        self._widths = {name: max(width, self._widths.get(name, 0)) for name, width in full_widths(cells).items()}
        headings, *body = long_table(cells, narrowed(self._widths, console().width))
        show("table", None, *([headings, *body] if is_first else body))


class PagedJson:
    """An object that begins with a long list, laid out as by `show`. It must hold only ASCII and integers."""

    def __init__(self, name: str) -> None:
        self._opening = f'{{\n  "{name}": ['
        self._name = name
        self._has_items = False

    def print(self, items: Sequence[object]) -> None:
        """Print the next items of the list."""
        if items:
            lines = _indented({self._name: items}).removeprefix(self._opening).removesuffix("\n  ]\n}")
            click.echo(("," if self._has_items else self._opening) + lines, nl=False)
            self._has_items = True

    def close(self, fields: Mapping[str, object]) -> None:
        """End the list, and print the object's other fields. There must be at least one."""
        end = "\n  ]," if self._has_items else f"{self._opening}],"
        click.echo(end + _indented(fields).removeprefix("{"))


def _indented(data: object) -> str:
    """With indentation, `json` is much slower."""
    return orjson.dumps(data, option=orjson.OPT_INDENT_2).decode()
