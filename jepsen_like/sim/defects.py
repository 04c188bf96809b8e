"""Helpers that plant a defect in the code under test and remove it again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from inspect import Parameter, isfunction, signature
from typing import Any, NamedTuple

Mutant = Callable[[], AbstractContextManager[None]]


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
        parameters = signature(before).parameters.values()
        by_name = {one.name: None for one in parameters if one.kind is Parameter.KEYWORD_ONLY}
        in_order = [one for one in parameters if one.kind is Parameter.POSITIONAL_OR_KEYWORD]
        signature(value).bind(*in_order, **by_name)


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
