"""Rules for the source of modules that can be compiled (docs/internals/speed.md).

The tests check the first two.

- Compiled code gives a name that two `except` clauses of one function use the type of the first. The second clause then
  raises `TypeError`. Use two names.
- Compiled code passes an exception through `await` or `yield from` with a deprecated form of `throw`. Each cancellation
  then warns, and is lost if warnings are errors. Keep coroutines in plain modules.
- Compiled code checks the declared types of arguments at each call, and accepts `True` as an integer. A function that
  validates a caller's input declares it as `Any`, as `Requests.make` does. Then both builds behave the same.
- Compiled code never releases the GIL. Split long work into chunks, and call these from plain code.
- Compiled code looks up a module constant on every use. Declare it as `Final`.
- Compiled code unboxes an `int`, and allocates a new object to pass it on. Declare a number that is only passed on as
  `Any`, or read it from a `Row`.
- Compiled code does not include what `dataclass` generates, and calls the slow constructor of a `NamedTuple`. Write out
  a class that is instantiated for each operation, with `__slots__`, or use `tuple.__new__`.
"""

import ast
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
BUILD = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
MODULES: list[str] = BUILD["targets"]["wheel"]["hooks"]["custom"]["include"]


def names_of_two_exceptions(source: str) -> list[str]:
    """The names that one function binds to exceptions of different types."""
    found = []
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            caught: dict[str, set[str]] = {}
            for node in ast.walk(function):
                if isinstance(node, ast.ExceptHandler) and node.name is not None:
                    caught.setdefault(node.name, set()).add("" if node.type is None else ast.unparse(node.type))
            found += [f"{function.name}: {name}" for name, types in caught.items() if len(types) > 1]
    return found


@pytest.mark.parametrize("module", MODULES)
def test_a_name_stands_for_exceptions_of_one_type(module: str) -> None:
    """The compiler gives the name the type of its first handler. The second handler then raises a TypeError."""
    assert names_of_two_exceptions((ROOT / module.lstrip("/")).read_text()) == []


def test_the_check_detects_such_a_name() -> None:
    source = "def f():\n try:\n  g()\n except ValueError as p:\n  h(p)\n except Exception as p:\n  h(p)\n"
    assert names_of_two_exceptions(source) == ["f: p"]
    assert names_of_two_exceptions(source.replace("Exception as p", "Exception as q")) == []


@pytest.mark.parametrize("module", MODULES)
def test_a_compiled_module_has_no_coroutine(module: str) -> None:
    """A compiled one passes a cancellation on in a deprecated way. Where warnings are errors, that loses it."""
    nodes = ast.walk(ast.parse((ROOT / module.lstrip("/")).read_text()))
    assert [node.lineno for node in nodes if isinstance(node, ast.AsyncFunctionDef | ast.YieldFrom)] == []
