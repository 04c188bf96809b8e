"""Finds the quotations in a source file, and the lines that each of them covers."""

import ast
import re
from pathlib import Path
from typing import NamedTuple

MARK = "Allowed by "
FORM = re.compile(
    r'(?:(?P<page>docs/(?:reference|concepts)/[\w-]+\.md), "(?P<heading>[^"]+)"|`(?P<name>[\w.]+)`): '
    r'"(?P<sentence>[^"]+\.)"'
)


class Quotation(NamedTuple):
    """The `text` that follows one "Allowed by". Its `lines` begin with its own."""

    path: Path
    lines: range
    text: str

    @property
    def sentence(self) -> str:
        found = FORM.match(self.text)
        return "" if found is None else found["sentence"]

    def __str__(self) -> str:
        return f"{self.path.name}:{self.lines.start}: {self.text[:200]}"


def quotations_in(path: Path) -> list[Quotation]:
    """One in a docstring covers its function or module. One in a comment covers the code up to the next of its kind."""
    source = path.read_text()
    if MARK not in source:
        return []
    lines = dict(enumerate(source.splitlines(), start=1))
    marked = [number for number, line in lines.items() for _ in range(line.count(MARK))]
    texts = " ".join(re.sub(r"^\s*#", "", source, flags=re.MULTILINE).split()).split(MARK)[1:]
    functions = [
        node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]

    def covered_from(number: int) -> range:
        last = min((one.end_lineno for one in functions if one.lineno < number <= one.end_lineno), default=len(lines))
        if _is_comment(lines[number]):
            code = next(later for later in range(number, last + 1) if not _is_comment(lines[later]))
            last = next((later - 1 for later in marked if code < later <= last), last)
        return range(number, last + 1)

    return [Quotation(path, covered_from(number), text) for number, text in zip(marked, texts, strict=True)]


def _is_comment(line: str) -> bool:
    return line.lstrip().startswith("#")
