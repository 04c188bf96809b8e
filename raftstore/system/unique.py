"""Says what copying and pickling mean for an object that holds a right or a connection."""

from typing import Any, NoReturn, Self


class Unique:
    """There is only one of it. A copy is the object itself, as it is for a logger, and it cannot be pickled.

    A real copy would not hear that the original has ended, so it could go on serving a session that has moved.
    """

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        name = type(self).__name__
        raise TypeError(f"cannot pickle a {name}, because it works only in this process; pass a Session or an id")


def view_of[T: Unique](original: T) -> T:
    """Return a second object with the same attributes. Their values must hold all the state that can change."""
    view = object.__new__(type(original))
    state: Any = object.__getstate__(original)
    attributes, slots = state if isinstance(state, tuple) else (state, {})  # A program's subclass may have slots.
    vars(view).update(attributes)
    for name, value in slots.items():
        setattr(view, name, value)
    return view
