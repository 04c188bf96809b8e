"""Lists a group's commands by task, where click would list them alphabetically."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

SUMMARY_CHARS_MAX = 200  # A summary that does not fit on its line wraps, and is not truncated.


class TaskGroup(click.Group):
    """A group whose help page has one section per task. `tasks` maps each heading to the names of its commands."""

    def __init__(self, *args: Any, tasks: Mapping[str, Sequence[str]], **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._tasks = tasks

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the sections. Commands that belong to no task come last, so that none is left out."""
        grouped = {name for names in self._tasks.values() for name in names}
        width = max(map(len, self.commands))
        for heading, names in {**self._tasks, "Other commands": sorted(self.commands.keys() - grouped)}.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(SUMMARY_CHARS_MAX)) for name in names]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)
