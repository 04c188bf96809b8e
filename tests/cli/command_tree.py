"""Walks the tree of commands."""

from collections.abc import Iterator

import click

from raftstore.cli.main import LazyCommand


def commands(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """The command and all its subcommands, each with the words that invoke it."""
    if isinstance(command, LazyCommand):
        command = command.load()
    yield path, command
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from commands(inner, (*path, name))
