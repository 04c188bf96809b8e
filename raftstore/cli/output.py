"""Prints results: as a table that fits the terminal, as a full-width table for a pipe, or as JSON."""

import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest

import click
from rich.cells import cell_len
from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from raftstore.cli.exits import UNPRINTED
from raftstore.system.durations import format_duration
from raftstore.types import Session, SessionState

PIPED_WIDTH = 10_000  # wide enough that nothing wraps, because another program may read the pipe

GAP = 2  # between two columns

Cells = dict[str, list[str]]  # the cells of each column, by heading
Widths = dict[str, int]  # the width of each column, by heading


class CommandConsole(Console):
    """A console whose command ends like any other if its reader leaves."""

    def on_broken_pipe(self) -> None:
        """Leave the exit status to `exits.py`. rich would exit with 1."""
        raise BrokenPipeError


def console() -> Console:
    """A console on the current stdout. It uses color and limits the width only if stdout is a terminal."""
    if sys.stdout.isatty():
        return CommandConsole(highlight=False)
    return CommandConsole(highlight=False, width=PIPED_WIDTH, color_system=None)


def show(output: str, data: object, *parts: str | Table | Group) -> None:
    """Print `data` as JSON, or else the human-readable `parts`."""
    if output == "json":
        click.echo(json.dumps(data, indent=2))
        return
    for part in parts:
        if isinstance(part, str):
            click.echo(part)
        else:
            console().print(part)


def print_progress(message: str) -> None:
    """Print a progress message. It goes to stderr, because programs read stdout. Failing to print it stops nothing."""
    with suppress(OSError):
        click.echo(message, err=True)


def print_step(line: str) -> None:
    """Print a line in the middle of a change. If that fails, the change goes on, and the command fails at its end."""
    try:
        click.echo(line)
    except OSError as problem:
        click.get_current_context().meta.setdefault(UNPRINTED, problem)


def table_of(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    """A plain table. Text is never interpreted as markup, because users choose session ids."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading in headings:
        table.add_column(heading, overflow="fold")  # On a narrow terminal, long text wraps and none is hidden.
    for row in rows:
        table.add_row(*(cell if isinstance(cell, Text) else Text(shown(cell)) for cell in row))
    return table


def table_of_one(pairs: Iterable[tuple[str, object]]) -> Table:
    """A table with one row for each property of a single object."""
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(style="bold", no_wrap=True)
    table.add_column(overflow="fold")
    for name, value in pairs:
        table.add_row(Text(name), Text(shown(value)))
    return table


def shown(value: object) -> str:
    """Format a value for a cell: "-" for an empty value, and "yes" or "no" for a boolean."""
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


SESSION_HEADINGS = ("SESSION", "STATE", "OWNER", "EPOCH", "VERSION", "BINDING", "TARGET", "REASON")


def session_row(session: Session) -> tuple[object, ...]:
    binding = session.binding
    return (
        session.session_id,
        session.state.name,
        session.owner,
        session.epoch,
        session.state_version,
        None if binding is None else f"{binding.transport_id} {binding.proto} {binding.remote}",
        session.target,
        session.reason,
    )


def session_pairs(session: Session, now_ms: int) -> list[tuple[str, object]]:
    """The properties of a session for `table_of_one`. Its times are shown relative to the cluster time `now_ms`."""

    def when(moment_ms: int | None) -> str | None:
        if moment_ms is None:
            return None
        rest_ms = moment_ms - now_ms
        return f"in {format_duration(rest_ms)}" if rest_ms > 0 else f"{format_duration(-rest_ms)} ago"

    pairs = [
        *zip(map(str.lower, SESSION_HEADINGS), session_row(session), strict=True),
        ("policy", session.policy),
        ("created", when(session.created_at_ms)),
        ("forgotten" if session.state is SessionState.TERMINATED else "expires", when(session.expires_at_ms)),
        ("reattach by", when(session.reattach_by_ms)),
        ("freeze ends", when(session.freeze_by_ms)),
    ]
    return [(name, value) for name, value in pairs if value is not None or name == "binding"]


def long_table(cells: Cells, widths: Widths) -> list[Table | str]:
    """Return a table with thousands of rows as parts for `show`. Cells that are wider than their column wrap.

    It looks like the result of `table_of`, but avoids the millisecond per row that rich needs.
    """
    headings = table_of(list(cells), ())
    for column, heading in zip(headings.columns, cells, strict=True):
        column.width = widths[heading]
    screen = console()
    columns = [_fitted(texts, widths[heading], screen) for heading, texts in cells.items()]
    blanks = [" " * widths[heading] for heading in cells]
    lines = [line for row in zip(*columns, strict=True) for line in _side_by_side(row, blanks)]
    # Escape characters that the locale lacks, as other tables do. click would write UTF-8 to an ASCII terminal.
    body = "\n".join(lines).encode(screen.encoding, "backslashreplace").decode(screen.encoding)
    return [headings, body] if lines else [headings]


def fitted_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> list[Table | str]:
    """Return a `long_table` with all these columns, wrapped to the width of the terminal."""
    cells = {heading: [shown(row[place]) for row in rows] for place, heading in enumerate(headings)}
    return long_table(cells, narrowed(full_widths(cells), console().width))


def full_widths(cells: Cells) -> Widths:
    """Return the widths at which no cell wraps."""
    return {
        heading: max(cell_len(line) for text in {heading, *texts} for line in text.split("\n"))
        for heading, texts in cells.items()
    }


def narrowed(widths: Widths, width: int) -> Widths:
    """Return widths that fit a line of `width` characters. The widest columns shrink first."""
    found = dict(widths)
    for _ in range(sum(widths.values()) + GAP * (len(widths) - 1) - width):
        widest = max(found, key=found.__getitem__)
        found[widest] = max(1, found[widest] - 1)
    return found


def _fitted(texts: Sequence[str], width: int, screen: Console) -> list[list[str]]:
    """Return the lines of each cell of a column. Most columns have few different texts, and each is fitted once."""
    lines = {text: list(_lines(text, width, screen)) for text in set(texts)}
    return [lines[text] for text in texts]


def _lines(text: str, width: int, screen: Console) -> Iterator[str]:
    """Yield the text in lines of exactly this width. rich handles wrapping and control characters."""
    for line in text.split("\n"):
        room = width - cell_len(line)
        if room >= 0 and line.isprintable():
            yield line + " " * room
        else:
            yield from (part.plain for part in Text(line).wrap(screen, width, justify="left", overflow="fold"))


def _side_by_side(row: Sequence[list[str]], blanks: Sequence[str]) -> Iterator[str]:
    """Yield the lines of a row. Where a cell has fewer lines than others, its column is blank."""
    for parts in zip_longest(*row):
        yield (" " * GAP).join([part or blank for part, blank in zip(parts, blanks, strict=True)])
