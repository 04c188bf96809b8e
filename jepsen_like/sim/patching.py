"""Helpers that plant a defect in the code under test and remove it again."""

import builtins
import dis
import linecache
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from inspect import Parameter, getsource, getsourcelines, isfunction, signature
from types import CodeType
from typing import Any, NamedTuple

Mutant = Callable[[], AbstractContextManager[None]]

_edited_sources: dict[Any, str] = {}  # the current source of each function, so that several edits of it add up


class Defect(NamedTuple):
    """A mutant and its row on the manual's "Planted defects" page. Calling it plants the defect."""

    what_is_wrong: str
    noticed_by: str  # the name of a check, or several names joined by " or "
    plant: Mutant

    def __call__(self) -> AbstractContextManager[None]:
        return self.plant()


@contextmanager
def patched(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Temporarily replace `owner.name`. A function must accept the arguments of the one it replaces."""
    _check_arguments(getattr(owner, name), value)
    had = name in vars(owner)
    before = vars(owner).get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if had:
            setattr(owner, name, before)
        else:
            delattr(owner, name)


def _check_arguments(before: Any, value: Any) -> None:
    """Raise TypeError if `value` rejects the arguments of `before`: the defect would be found for the wrong reason."""
    if isfunction(before) and isfunction(value):
        parameters = signature(before, annotation_format=Format.STRING).parameters.values()
        by_name = {one.name: None for one in parameters if one.kind is Parameter.KEYWORD_ONLY}
        in_order = [one for one in parameters if one.kind is Parameter.POSITIONAL_OR_KEYWORD]
        signature(value, annotation_format=Format.STRING).bind(*in_order, **by_name)


@contextmanager
def replaced(table: dict[Any, Any], key: Any, value: Any) -> Iterator[None]:
    """Temporarily replace `table[key]`."""
    before = table[key]
    table[key] = value
    try:
        yield
    finally:
        table[key] = before


def attribute(owner: Any, name: str, make: Callable[[Any], Any]) -> Mutant:
    """Return a mutant that replaces an attribute, possibly an inherited one, with `make(original)`."""
    return lambda: patched(owner, name, make(getattr(owner, name)))


def several(*mutants: Mutant) -> Mutant:
    """Combine several mutants into one."""

    @contextmanager
    def together() -> Iterator[None]:
        with ExitStack() as stack:
            for mutant in mutants:
                stack.enter_context(mutant())
            yield

    return together


def edit(function: Any, old: str, new: str) -> Mutant:
    """Return a mutant that replaces one piece of a function's source. Prefer this to a copy of the function.

    Planting fails unless `old` occurs exactly once, so a defect cannot silently outlive the code that it breaks. If
    `new` has several lines, they get the indentation of the line in which `old` begins.
    """
    return lambda: _edited(function, old, new)


@contextmanager
def _edited(function: Any, old: str, new: str) -> Iterator[None]:
    """Swap the function's code, which also reaches the tables and modules that already refer to the function."""
    if not isfunction(function):
        raise TypeError(f"{function!r} is not a plain Python function. Defects need raftstore's uncompiled build.")
    code = function.__code__
    before = _edited_sources.get(function) or getsource(code)
    if before.count(old) != 1:
        raise LookupError(f"{code.co_qualname} must contain {old!r} exactly once. Adapt the defect to its source.")
    line = before[: before.index(old) + 1].rpartition("\n")[2]
    indentation = line[: len(line) - len(line.lstrip())]
    after = before.replace(old, new.replace("\n", "\n" + indentation))
    edited = _compiled(code, after)
    if unknown := _globals_of(edited) - _globals_of(code) - {*function.__globals__, *vars(builtins)}:
        raise LookupError(f"The module of {code.co_qualname} has no {min(unknown)}. Adapt the defect to its source.")
    function.__code__, _edited_sources[function] = edited, after
    try:
        yield
    finally:
        function.__code__, _edited_sources[function] = code, before


def _compiled(code: CodeType, source: str) -> CodeType:
    """Compile a function's new source within its module, because its class decides what `super()` and `__x` mean."""
    lines, first = getsourcelines(code)
    file = linecache.getlines(code.co_filename)
    text = "".join([*file[: first - 1], source, *file[first - 1 + len(lines) :]])
    module = compile(text, code.co_filename, "exec", dont_inherit=True)
    place = code.co_qualname, code.co_firstlineno
    [found] = (inner for inner in _code_in(module) if (inner.co_qualname, inner.co_firstlineno) == place)
    return found


def _globals_of(code: CodeType) -> set[str]:
    instructions = (one for inner in _code_in(code) for one in dis.get_instructions(inner))
    return {one.argval for one in instructions if one.opname == "LOAD_GLOBAL"}


def _code_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_in(constant)
