"""The options that `test` and `workers` share."""

from collections.abc import Callable, Mapping
from typing import Any

import click

from jepsen_like.defects.defect import Defect

opening_option = click.option(
    "--opening/--no-opening",
    default=True,
    show_default=True,
    help="Whether to begin with the fixed scenes that try each rule. They do not count against --time-limit.",
)


def defect_option[Command: Callable[..., None]](defects: Mapping[str, Defect]) -> Callable[[Command], Command]:
    """Return the option `--defect`, which takes one of these names."""

    def checked(_context: click.Context, _option: click.Parameter, name: Any) -> str | None:
        if name is None:
            return None
        if name not in defects:
            raise click.BadParameter(f"this command has no defect {name!r}; `jepsen_like defects` lists them")
        try:
            with defects[name].plant():
                return str(name)
        except TypeError as problem:  # A compiled build cannot be patched.
            raise click.BadParameter(str(problem)) from None

    return click.option(
        "--defect",
        metavar="NAME",
        callback=checked,
        help="Plant a defect in the processes of this run, to see what a failure looks like. `defects` lists them.",
    )
