"""A Sphinx extension that generates the references of commands, metrics and status keys from the code."""

import ast
import inspect
from collections.abc import Iterable, Iterator

import click
from docutils import nodes
from docutils.statemachine import StringList
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxDirective

from raftstore import status
from raftstore.admin.metrics import describe_metrics
from raftstore.cli.main import LazyCommand, main


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    """Yield the lines of a table in reStructuredText."""
    yield from (".. list-table::", "   :header-rows: 1", "")
    for first, *others in (head, *rows):
        yield f"   * - {first}"
        yield from (f"     - {cell}" for cell in others)
    yield ""


class Generated(SphinxDirective):
    """Inserts the reStructuredText that `lines` yields."""

    def lines(self) -> Iterator[str]:
        raise NotImplementedError

    def run(self) -> list[nodes.Node]:
        return self.parse_text_to_nodes(StringList(list(self.lines())), allow_section_headings=True)


class CommandReference(Generated):
    """The help page of each command, as `--help` prints it."""

    def lines(self) -> Iterator[str]:
        return self.describe(main.make_context("raftstore", [], resilient_parsing=True, terminal_width=80))

    def describe(self, context: click.Context, depth: int = 0) -> Iterator[str]:
        title = context.command_path
        yield from (title, ("~" if depth > 1 else "-") * len(title), "", ".. code-block:: text", "")
        yield from (f"   {line}" for line in context.get_help().splitlines())
        yield ""
        if not isinstance(context.command, click.Group):
            return
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None and not command.hidden:
                command = command.load() if isinstance(command, LazyCommand) else command
                yield from self.describe(click.Context(command, context, name, **command.context_settings), depth + 1)


class MetricsReference(Generated):
    """One row for each metric."""

    def lines(self) -> Iterator[str]:
        rows = []
        for metric in describe_metrics():
            name = f"{metric.name}_total" if metric.type == "counter" else metric.name
            rows.append((f"`{name}`", metric.type, metric.documentation))
        return table(("metric", "type", "meaning"), sorted(rows))


class StatusReference(Generated):
    """A table for each type in `raftstore.status`, with the comment that stands beside each key."""

    def lines(self) -> Iterator[str]:
        comments = ModuleAnalyzer.for_module(status.__name__).find_attr_docs()
        types = [node for node in ast.parse(inspect.getsource(status)).body if isinstance(node, ast.ClassDef)]
        for one in sorted(types, key=lambda one: one.name != "Status"):
            yield from (f".. py:class:: {status.__name__}.{one.name}", "")
            yield from (f"   {line}" for line in (ast.get_docstring(one) or "").splitlines())
            for base in {ast.unparse(base) for base in one.bases} - {"TypedDict"}:
                yield f"   It also has the keys of :class:`~{status.__name__}.{base}`."
            yield ""
            keys = {ast.unparse(key.target): key.annotation for key in one.body if isinstance(key, ast.AnnAssign)}
            rows = [(f"`{key}`", ast.unparse(kind), " ".join(comments[one.name, key])) for key, kind in keys.items()]
            yield from table(("key", "type", "meaning"), rows)


def setup(app: Sphinx) -> None:
    app.add_directive("command-reference", CommandReference)
    app.add_directive("metrics-reference", MetricsReference)
    app.add_directive("status-reference", StatusReference)
