"""Prints facts about the commands of the installed programs: their flags, arguments and choices.

It reads the table [project.scripts]. What the help pages hide yields no facts.
"""

import json
import pkgutil
import sys
from unittest import mock

import click


def root_of(entry_point):
    """Return the click command that this entry point would run."""
    with mock.patch.object(click.Command, "main", autospec=True, side_effect=SystemExit) as main:
        try:
            pkgutil.resolve_name(entry_point)()
        except SystemExit:
            return main.call_args.args[0]
    raise LookupError(f"{entry_point} runs no click command")


def parameter_facts(path, parameter):
    if getattr(parameter, "is_flag", False):
        yield (*path, "takes no value")
    else:
        yield (*path, "takes many values" if parameter.nargs < 0 else f"takes {parameter.nargs} values")
    for choice in getattr(parameter.type, "choices", ()):
        text = str(getattr(choice, "name", choice))
        for spelling in [text] if parameter.type.case_sensitive else [text.lower(), text.upper()]:
            yield (*path, f"may be {spelling}")
    if parameter.envvar:
        yield (*path, f"can come from {parameter.envvar}")
    if parameter.multiple:
        yield (*path, "can be repeated")


def command_facts(words, command, parent=None):
    context = command.make_context(words[-1], [], parent=parent, resilient_parsing=True)  # This loads a lazy command.
    command, path = context.command, ("command", *words)
    yield path
    parameters = [parameter for parameter in command.get_params(context) if not getattr(parameter, "hidden", False)]
    arguments = [parameter for parameter in parameters if isinstance(parameter, click.Argument)]
    for parameter in parameters:
        if parameter in arguments:
            names = [f"argument {arguments.index(parameter) + 1}"]
        else:
            names = [*parameter.opts, *parameter.secondary_opts]
        for name in names:
            yield from parameter_facts((*path, name), parameter)
        if parameter.required:
            yield (*path, "demands", max(names, key=len))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if not (inner := command.get_command(context, name)).hidden:
                yield from command_facts([*words, name], inner, context)


def facts(scripts):
    for name, entry_point in scripts.items():
        yield from command_facts([name], root_of(entry_point))


print(json.dumps(list(facts(json.load(sys.stdin)))))
