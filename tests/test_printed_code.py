"""Checks that the code that the manual prints fits the page."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGES = sorted([*ROOT.glob("docs/**/*.md"), *ROOT.glob("*.md")])
COLUMNS_MAX = 90  # The site wraps a longer line at the left margin, so that it looks wrongly indented.
FENCED = re.compile(r"^( *)```(.*)\n((?:.*\n)*?)\1```$", re.MULTILINE)
INDENTED = re.compile(r"(?<=\n\n)(?: {4,}\S.*\n)+")
LIST_ITEM = re.compile(r"(- |\d+\. )|\S")


def included_lines(path: Path, options: dict[str, str]) -> list[str]:
    """Return the lines that a `literalinclude` prints. With any other selection, return the whole file."""
    lines = path.read_text().splitlines()

    def find(option: str) -> int:
        return next(number for number, line in enumerate(lines) if options[option] in line)

    for option, skipped in (("start-at", 0), ("start-after", 1)):
        if option in options:
            lines = lines[find(option) + skipped :]
    for option, kept in (("end-before", 0), ("end-at", 1)):
        if option in options:
            lines = lines[: find(option) + kept]
    return lines


def printed_lines(page: Path) -> Iterator[str]:
    """Yield each line of the page's fenced, included and indented blocks, as the site shows it."""
    text = page.read_text()
    for margin, kind, body in FENCED.findall(text):
        if kind.startswith("{literalinclude}"):
            options = dict(re.findall(r":([\w-]+): (.*)", body))
            yield from included_lines(page.parent / kind.split()[1], options)
        elif not kind.startswith("{"):
            yield from (line.removeprefix(margin) for line in body.splitlines())
    prose = FENCED.sub(r"\1BLOCK", text)
    for block in INDENTED.finditer(prose):
        *_, item = filter(None, map(LIST_ITEM.match, prose[: block.start()].splitlines()))
        margin = " " * (4 + len(item[1] or ""))
        yield from (line.removeprefix(margin) for line in block[0].splitlines() if line.startswith(margin))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_printed_code_fits_the_page(page: Path) -> None:
    assert [line for line in printed_lines(page) if len(line) > COLUMNS_MAX] == []


def test_each_kind_of_block_is_measured(tmp_path: Path) -> None:
    (tmp_path / "code.py").write_text("before\nincluded\nafter\n")
    page = tmp_path / "page.md"
    page.write_text(
        "# Title\n\n```sh\nfenced\n```\n\n"
        "```{literalinclude} code.py\n:start-at: included\n:end-before: after\n```\n\n"
        "Prose.\n\n    indented\n\n1. A step.\n\n       in a list\n"
    )
    assert list(printed_lines(page)) == ["fenced", "included", "indented", "in a list"]
