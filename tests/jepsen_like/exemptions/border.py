"""The border of an exemption: a case that it excuses, and cases just outside its reason."""

import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FunctionType

Case = Callable[[], object]  # Its result is true if the case is convicted.


def case(judge: Callable[..., object]) -> Callable[..., Case]:
    """Make a call of `judge` return the case with these arguments, which is judged later."""
    return partial(partial, judge)


class Border:
    """`condition` is the piece of the function's source that tells the case `inside` from those `outside`.

    `quoting` has some words of each sentence that allows it. `extremes` are two replacements for the condition, in any
    order. One excuses every case, and the other none.
    """

    def __init__(
        self,
        function: FunctionType,
        condition: str,
        *,
        inside: Case,
        outside: list[Case],
        quoting: str | tuple[str, ...] = (),
        extremes: tuple[str, str] = ("True", "False"),
    ) -> None:
        self.function = function
        self.condition = condition
        self.inside = inside
        self.outside = outside
        self.quoting = (quoting,) if isinstance(quoting, str) else quoting
        self.extremes = extremes

    @property
    def path(self) -> Path:
        return Path(inspect.getfile(self.function))

    @property
    def line(self) -> int:
        """The number of the line in which the condition begins."""
        lines, first = inspect.getsourcelines(self.function)
        return first + "".join(lines).partition(self.condition)[0].count("\n")

    def convictions(self) -> list[bool]:
        """Return whether each case is convicted, beginning with the one inside."""
        return [bool(judge()) for judge in (self.inside, *self.outside)]

    def __str__(self) -> str:
        return f"{self.path.stem}.{self.function.__name__}"
