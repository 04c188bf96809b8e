"""Finds constants and codes in the source, for generated.py. It needs no Sphinx, so tests use it."""

import ast
import functools
import io
import re
import tokenize
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]

LIMIT_NAME = re.compile(r"(?!_)([A-Z0-9]+_)*((MAX|MIN|AT_ONCE|TRIES|KEPT|RESERVE|ONE_IN)(_[A-Z0-9]+)*|S|MS|NS|CLIENTS)")
ASSIGNED = re.compile(r"^(\w+) *[:=]", re.MULTILINE)
SECONDS_OF = {"S": 1, "MS": 1e-3, "NS": 1e-9}
TIME_UNITS = {"days": 86_400, "s": 1, "ms": 1e-3}
SIZE_UNITS = {"MiB": 2**20, "KiB": 2**10, "bytes": 1}


class Constant(NamedTuple):
    name: str
    value: str  # with its unit
    comment: str
    file: Path  # from the root of the repository


@functools.cache
def constants() -> tuple[Constant, ...]:
    """Return the limits and timeouts that the product's modules define and explain in a comment."""
    return tuple(find_constants())


def find_constants() -> Iterator[Constant]:
    for path in sorted([*(ROOT / "raftstore").rglob("*.py"), *(ROOT / "jepsen_like" / "check").rglob("*.py")]):
        file = path.relative_to(ROOT)
        if {"demo", "testing"} & set(file.parts):
            continue
        source = path.read_text()
        if not any(map(LIMIT_NAME.fullmatch, ASSIGNED.findall(source))):  # Most files need no parsing.
            continue
        module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
        for name, comment in commented_names(source):
            if LIMIT_NAME.fullmatch(name):
                value = getattr(import_module(module), name)
                numbers = value if isinstance(value, tuple) else (value,)
                if all(isinstance(number, int | float) for number in numbers):
                    yield Constant(name, ", ".join(with_unit(name, number) for number in numbers), comment, file)


def commented_names(source: str, inside: str | None = None) -> Iterator[tuple[str, str]]:
    """Yield each name that a module assigns, with the comments directly above or on that line.

    With `inside`, yield the members of that class or the keys of that dictionary instead.
    """
    names = list(defined_names(ast.parse(source).body, inside))
    last_line = max((line for _, line in names), default=0)
    above, beside = {}, {}
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.start[0] > last_line:
            break
        if token.type == tokenize.COMMENT:
            line, column = token.start
            (beside if token.line[:column].strip() else above)[line] = token.string.lstrip("# ")
    for name, line in names:
        first = line
        while first - 1 in above:
            first -= 1
        parts = [above[number] for number in range(first, line)]
        if side := beside.get(line):
            parts.append(f"({side})" if parts and side[0].islower() else side)
        if comment := " ".join(parts):
            yield name, comment


def defined_names(statements: list[ast.stmt], inside: str | None) -> Iterator[tuple[str, int]]:
    """Yield each name with the number of its line."""
    for statement in statements:
        match statement:
            case ast.ClassDef(name, body=body) if name == inside:
                yield from defined_names(body, None)
            case ast.AnnAssign(target=ast.Name(name), value=ast.Dict(keys)) if name == inside:
                yield from ((ast.literal_eval(key), key.lineno) for key in keys)
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if inside is None:
                yield name, statement.lineno


def codes(module: str, inside: str) -> dict[str, str]:
    """Return the members of an enumeration or the keys of a table, with their comments."""
    return dict(commented_names((ROOT / f"{module.replace('.', '/')}.py").read_text(), inside))


@functools.cache
def headings() -> dict[str, str]:
    """Return the link to each heading of the manual, from one of its folders. A page's title wins over a section."""
    titles, sections = {}, {}
    for page in sorted(ROOT.glob("docs/*/*.md")):
        path = f"../{page.parent.name}/{page.name}"
        prose = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
        for level, text in re.findall(r"^(#+) (.*)", prose, re.MULTILINE):
            if level == "#":
                titles[text] = path
            else:
                sections[text] = path + "#" + re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
    return sections | titles


def with_links(comment: str) -> str:
    """Turn each quoted heading into a Markdown link. Raises KeyError if the manual has no such heading."""
    return re.sub(r'"([A-Z][a-z ][^"]*)"', lambda quoted: f"[{quoted[1]}]({headings()[quoted[1]]})", comment)


def with_unit(name: str, number: float) -> str:
    """Write a number in the largest unit of which it is a multiple. The constant's name says what it counts."""
    words = name.split("_")
    units = SIZE_UNITS if "BYTES" in words else {}
    if words[-1] in SECONDS_OF and "PER" not in words:
        number, units = number * SECONDS_OF[words[-1]], TIME_UNITS
    for unit, size in units.items():
        count = round(number / size, 6)
        if count >= 1 and count == int(count):
            return "1 day" if (count, unit) == (1, "days") else f"{int(count):,} {unit}"
    return f"{number * 1000:g} ms" if units is TIME_UNITS else f"{number:,}"
