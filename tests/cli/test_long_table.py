"""A long table must look exactly as rich would have printed it."""

import pytest

from raftstore.cli.output import long_table, narrowed, show, table_of

TEXTS = [
    "-",
    "alice-laptop-in-the-north-office",
    "Zoë's laptop in the [red]north office,  second floor ",
    "東京の支店のルーター 2",
    "e\u0301 \U0001f600",
    "10.0.0.9\nfd00::8:1\n192.168.100.0/24",
    "a\tb\rc\x07",
]


@pytest.mark.parametrize("texts", [TEXTS, []])
@pytest.mark.parametrize("width", [3, 7, 16, 60])
def test_it_looks_like_a_rich_table(capsys, texts, width):
    cells = {"FIRST": texts, "LAST MOVE": texts[::-1], "LAST": texts}
    widths = {"FIRST": width, "LAST MOVE": 20, "LAST": width}
    table = table_of(list(cells), zip(*cells.values(), strict=True))
    for column, heading in zip(table.columns, cells, strict=True):
        column.width = widths[heading]
    show("table", None, table)
    expected = capsys.readouterr().out
    show("table", None, *long_table(cells, widths))
    assert capsys.readouterr().out == expected


@pytest.mark.parametrize(
    ("width", "expected"), [(80, [30, 5, 20]), (54, [25, 5, 20]), (29, [10, 5, 10]), (2, [1, 1, 1])]
)
def test_the_widest_columns_shrink_first(width, expected):
    assert list(narrowed({"A": 30, "B": 5, "C": 20}, width).values()) == expected
