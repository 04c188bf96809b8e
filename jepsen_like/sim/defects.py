"""How a defect is put into the code under test, and taken out again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from inspect import Parameter, isfunction, signature
from typing import Any, NamedTuple

Mutant = Callable[[], AbstractContextManager[None]]


class Defect(NamedTuple):
    """A mutant with its row in the manual's page "Planted defects". A call plants it."""

    what_is_wrong: str
    noticed_by: str  # the name of a check, or several with " or " between them
    plant: Mutant

    def __call__(self) -> AbstractContextManager[None]:
        return self.plant()


@contextmanager
def patched(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Replace `owner.name` for a while. A function must take the arguments of the one that it replaces."""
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
    """Raise TypeError if calls of `before` do not fit `value`. Such a defect would be found for the wrong reason."""
    if isfunction(before) and isfunction(value):
        parameters = signature(before).parameters.values()
        by_name = {one.name: None for one in parameters if one.kind is Parameter.KEYWORD_ONLY}
        in_order = [one for one in parameters if one.kind is Parameter.POSITIONAL_OR_KEYWORD]
        signature(value).bind(*in_order, **by_name)


@contextmanager
def replaced(table: dict[Any, Any], key: Any, value: Any) -> Iterator[None]:
    """Replace `table[key]` for a while."""
    before = table[key]
    table[key] = value
    try:
        yield
    finally:
        table[key] = before


def attribute(owner: Any, name: str, make: Callable[[Any], Any]) -> Mutant:
    """A mutant that replaces an attribute, which may be inherited, by `make(the original)`."""
    return lambda: patched(owner, name, make(getattr(owner, name)))


def several(*mutants: Mutant) -> Mutant:
    """One mutant that plants all of these at once."""

    @contextmanager
    def together() -> Iterator[None]:
        with ExitStack() as stack:
            for mutant in mutants:
                stack.enter_context(mutant())
            yield

    return together
