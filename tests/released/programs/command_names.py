"""Prints facts about the commands of the installed programs: their flags, arguments and choices.

It reads `scripts`, the table [project.scripts], and `wanted`, words to look for even if no group lists them.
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


def command_facts(words, command, wanted, parent=None):
    context = command.make_context(words[-1], [], parent=parent, resilient_parsing=True)  # This loads a lazy command.
    command, path = context.command, ("command", *words)
    yield path
    parameters = command.get_params(context)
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
        asked_for = [each[-1] for each in wanted if each[:-1] == words]
        for name in {*command.list_commands(context), *asked_for}:
            if (inner := command.get_command(context, name)) is not None:
                yield from command_facts([*words, name], inner, wanted, context)


def facts(scripts, wanted):
    for name, entry_point in scripts.items():
        yield from command_facts([name], root_of(entry_point), wanted)


print(json.dumps(list(facts(**json.load(sys.stdin)))))
