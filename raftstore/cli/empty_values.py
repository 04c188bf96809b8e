"""Rejects an empty value for any option or argument, because in a script that is usually an unset variable.

Otherwise `wireguard add guest --expires "$UNTIL"` could grant access forever. The check inspects the command line
before click converts it, so it covers parameters of every type, except a `MayBeEmpty`.
"""

from typing import Any

import click

from raftstore.cli.exits import OUTPUT, USAGE, Failure
from raftstore.config.typed_values import IS_EMPTY, is_empty


class MayBeEmpty(click.Option):
    """An option for which "" is meaningful. It usually clears a value, and a number then becomes 0."""

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Convert the value, as click does."""
        return 0 if is_empty(value) and self.type is not click.STRING else super().type_cast_value(ctx, value)


def refuse_empty_values(command: click.Command, words: list[str], parent: click.Context) -> None:
    """Raise Failure if the arguments give an empty value to this command or to the subcommand that they name."""
    context = click.Context(command, parent, resilient_parsing=True)  # Other mistakes are left to the real parse.
    given, rest, _ = command.make_parser(context).parse_args(list(words))
    for parameter in command.params:
        value = given.get(str(parameter.name))
        values = value if isinstance(value, list | tuple) else [value]
        if any(map(is_empty, values)) and not isinstance(parameter, MayBeEmpty):
            context.meta[OUTPUT] = given.get("output")
            body = {"outcome": "invalid", "field": parameter.name, "problem": IS_EMPTY}
            raise Failure(f"{_name_of(parameter)} {IS_EMPTY}", USAGE, body)
    if isinstance(command, click.Group) and rest and (inner := command.get_command(context, rest[0])):
        refuse_empty_values(inner, rest[1:], context)


def _name_of(parameter: click.Parameter) -> str:
    return parameter.opts[0] if isinstance(parameter, click.Option) else parameter.human_readable_name.strip("[].")
