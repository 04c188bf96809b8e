"""Brings patches to the modules that were imported before them.

After `from time import monotonic`, a module has its own reference to the real function. It may also have stored that in
a class, an object, a default argument, a closure or a `partial`. This follows all of those, but looks into no list or
dictionary of the program's.
"""

import contextlib
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

# These keep the real clock. `subprocess` passes its timeouts to the kernel, and pytest reports real times.
LEFT_ALONE = ("_pytest.", "_queue.", "subprocess.", f"{__package__}.")


def rebind(replacements: Mapping[object, object]) -> None:
    """Replace each key with its value, wherever a loaded module refers to it."""
    search = _Search(replacements)
    for name, module in list(sys.modules.items()):
        if issubclass(type(module), ModuleType) and not f"{name}.".startswith(LEFT_ALONE):
            search.run(module)


class _Search:
    """It compares only types and identities, because a proxy or a lazy module runs code for anything else."""

    def __init__(self, replacements: Mapping[object, object]) -> None:
        self._replacements = {id(real): new for real, new in replacements.items()}
        self._seen = {id(new): new for new in replacements.values()}  # Those must keep the real ones.
        self._pending: list[object] = []

    def run(self, module: ModuleType) -> None:
        self._visit_attributes(module)
        while self._pending:
            self._visit(self._pending.pop())

    def _new(self, value: object) -> Any:
        """Return what belongs in the place of this value, and queue the value for a visit."""
        if id(value) not in self._seen and not issubclass(type(value), ModuleType):
            self._seen[id(value)] = value
            self._pending.append(value)
        return self._replacements.get(id(value), value)

    def _update(self, items: Iterable[tuple[str, object]], store: Callable[[str, Any], object]) -> None:
        for name, value in list(items):
            if (new := self._new(value)) is not value:
                store(name, new)

    def _visit(self, holder: Any) -> None:
        kind = type(holder)
        if kind is FunctionType:
            self._visit_function(holder)
        elif kind is partial:
            if (new := self._new(holder.func)) is not holder.func:
                holder.__setstate__((new, holder.args, holder.keywords, vars(holder)))
        elif kind is staticmethod or kind is classmethod:
            if (new := self._new(holder.__func__)) is not holder.__func__:
                kind.__init__(holder, new)
        elif issubclass(kind, type):
            self._update(vars(holder).items(), partial(setattr, holder))
        elif kind.__dictoffset__:
            self._visit_attributes(holder)

    def _visit_attributes(self, holder: object) -> None:
        with contextlib.suppress(AttributeError, TypeError):  # Some types of C have no ordinary dictionary.
            attributes = object.__getattribute__(holder, "__dict__")
            self._update(attributes.items(), attributes.__setitem__)

    def _visit_function(self, function: FunctionType) -> None:
        if defaults := function.__defaults__:
            function.__defaults__ = tuple(map(self._new, defaults))
        if keywords := function.__kwdefaults__:
            self._update(keywords.items(), keywords.__setitem__)
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # The cell is empty.
                cell.cell_contents = self._new(cell.cell_contents)
