"""A Sphinx extension that generates from the code: commands, metrics, status keys, the HTTP API, codes and limits."""

import ast
import inspect
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import click
import lists
from docutils import nodes
from docutils.statemachine import StringList
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxDirective

from jepsen_like.convictions import DEFECTS
from jepsen_like.opening.store.script import SCENES, SHIM
from jepsen_like.rules.handles import HANDLE_RULES
from jepsen_like.rules.rule import Rule
from jepsen_like.rules.store import STORE_RULES
from jepsen_like.sim.checks import CHECKS
from jepsen_like.sim.mutants import SUBJECTS, mode_of
from jepsen_like.sim.schedules import SCHEDULES
from raftstore import status
from raftstore.cli.main import LazyCommand, main
from raftstore.config.tables import TimingTable
from raftstore.config.timings import TIMINGS, keys_of
from raftstore.core.proposals import BEFORE_PROPOSAL
from raftstore.node.http.metrics import describe_metrics
from raftstore.node.http.openapi import document
from raftstore.protocol.event_kinds import SEVERITIES
from raftstore.types import Reason


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    """Yield the lines of a table in reStructuredText."""
    yield from (".. list-table::", "   :header-rows: 1", "")
    for first, *others in (head, *rows):
        yield f"   * - {first}"
        yield from (f"     - {cell}" for cell in others)
    yield ""


def markdown_table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    """Yield the lines of a table in Markdown."""
    for cells in (head, ["---"] * len(head), *rows):
        yield f"| {' | '.join(cells)} |"


class Generated(SphinxDirective):
    """Inserts the text that `lines` yields: reStructuredText inside `eval-rst`, and Markdown outside."""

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
            if command is not None:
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
    """A table for each type in `raftstore.status`, with the comment next to each key."""

    def lines(self) -> Iterator[str]:
        comments = ModuleAnalyzer.for_module(status.__name__).find_attr_docs()
        types = [node for node in ast.parse(inspect.getsource(status)).body if isinstance(node, ast.ClassDef)]
        for one in sorted(types, key=lambda one: one.name != "Status"):
            yield from (f".. py:class:: {status.__name__}.{one.name}", "")
            yield from (f"   {line}" for line in (ast.get_docstring(one) or "").splitlines())
            for base in {ast.unparse(base) for base in one.bases} & {other.name for other in types}:
                yield f"   It also has the keys of :class:`~{status.__name__}.{base}`."
            yield ""
            keys = {ast.unparse(key.target): key.annotation for key in one.body if isinstance(key, ast.AnnAssign)}
            rows = [(f"`{key}`", ast.unparse(kind), " ".join(comments[one.name, key])) for key, kind in keys.items()]
            yield from table(("key", "type", "meaning"), rows)


def plain(text: str) -> str:
    """Escape text from the code so that only its backticks are markup, and `--flag` gets no typographic dash."""
    parts = re.split(r"(`[^`]*`)", text)
    return "".join(part if part.startswith("`") else re.sub(r"([-*|_.\"\\])", r"\\\1", part) for part in parts)


class DefectReference(Generated):
    """A table of the planted defects for each subject."""

    def lines(self) -> Iterator[str]:
        for subject, defects in SUBJECTS.items():
            yield from heading(subject, "-")
            rows = []
            for name, defect in defects.items():
                checks = " or ".join(f"`{check}`" for check in defect.noticed_by.split(" or "))
                if name in SCHEDULES:
                    checks += ", in a schedule"
                elif mode := mode_of(name):
                    checks += f", in the mode `{mode}`"
                rows.append((f"`{name}`", plain(defect.what_is_wrong), checks))
            yield from table(("defect", "what is wrong", "the check that detects it"), rows)


class StoreRuleReference(Generated):
    """A row for each rule that `jepsen_like test` tries."""

    def lines(self) -> Iterator[str]:
        rows = ((f"`{rule.name}`", rule.text, needs_of(rule), defects_of(rule)) for rule in STORE_RULES)
        return markdown_table(("rule", "what it says", "needs", "planted defects"), rows)


class HandleRuleReference(Generated):
    """A row for each rule that `jepsen_like workers` tries."""

    def lines(self) -> Iterator[str]:
        rows = ((f"`{rule.name}`", rule.text, defects_of(rule)) for rule in HANDLE_RULES)
        return markdown_table(("rule", "what it says", "planted defects"), rows)


def needs_of(rule: Rule) -> str:
    """Return the faults with which a scene tries this rule, or nothing if one does without."""
    needs = [scene.needs for scene in SCENES if rule in scene.rules]
    words = dict.fromkeys("a C compiler" if need == SHIM else f"`{need}`" for one in needs for need in one)
    return " or ".join(words) if all(needs) else ""


def defects_of(rule: Rule) -> str:
    return ", ".join(f"`{defect.name}`" for defect in DEFECTS if defect.rule == rule)


class CheckReference(Generated):
    """A row for each check that watches a simulated cluster."""

    def lines(self) -> Iterator[str]:
        return markdown_table(("check", "what it detects"), ((f"`{name}`", what) for name, what in CHECKS.items()))


class ConstantReference(Generated):
    """A table of the limits and times of each package, with their comments."""

    def lines(self) -> Iterator[str]:
        packages: dict[str, list[tuple[str, str, str]]] = {}
        for one in lists.constants():
            package = "/".join(one.file.parent.parts[: 3 if one.file.parts[1] == "node" else 2])
            packages.setdefault(package, []).append(
                (f"`{one.name}` in {plain(one.file.name)}", one.value, plain(one.comment))
            )
        for package, rows in sorted(packages.items(), key=lambda item: (item[0].startswith("jepsen_like"), item[0])):
            yield from heading(f"`{package}/`", "-")
            yield from table(("constant", "value", "meaning"), rows)


class LimitReference(Generated):
    """A row for each constant that the directive's content names."""

    has_content = True

    def lines(self) -> Iterator[str]:
        known = {one.name: one for one in lists.constants()}
        chosen = [known[name] for line in self.content for name in line.split()]
        rows = [(f"`{one.name}`", one.value, one.comment) for one in chosen]
        return markdown_table(("limit", "value", "meaning"), rows)


class TimingReference(Generated):
    """The keys that each named timing sets, and their defaults."""

    def lines(self) -> Iterator[str]:
        columns = [*(timing.keys for timing in TIMINGS.values()), keys_of(TimingTable())]
        rows = [(f"`{key}`", *(str(column[key]) for column in columns)) for key in sorted(columns[0])]
        return markdown_table(("key", *(f"`{name}`" for name in TIMINGS), "none"), rows)


class ReasonReference(Generated):
    """A row for each reason of the error that the argument names: `Rejected` or `Unavailable`."""

    required_arguments = 1

    def lines(self) -> Iterator[str]:
        rejections = set(Reason) - BEFORE_PROPOSAL - {Reason.DEADLINE_PASSED}
        reasons = {"Rejected": rejections, "Unavailable": BEFORE_PROPOSAL}[self.arguments[0]]
        comments = lists.codes("raftstore.types", "Reason")
        rows = [(f"`{reason}`", lists.with_links(comments[reason])) for reason in sorted(reasons)]
        return markdown_table(("reason", "meaning, and what to do"), rows)


class EventReference(Generated):
    """A row for each kind of event in the table of event_kinds.py that the argument names."""

    required_arguments = 1

    def lines(self) -> Iterator[str]:
        comments = lists.codes("raftstore.protocol.event_kinds", self.arguments[0])
        rows = [(f"`{kind}`", SEVERITIES[kind], lists.with_links(comment)) for kind, comment in comments.items()]
        return markdown_table(("kind", "severity", "meaning, and what to do"), rows)


class ConnectionReference(Generated):
    """A row for each event of a connection, and for each reason to refuse one."""

    def lines(self) -> Iterator[str]:
        comments = lists.codes("raftstore.transport.counters", "LinkEvent")
        for reason, comment in lists.codes("raftstore.transport.hello", "RefusalReason").items():
            comments[f"HELLO_REFUSED.{reason}"] = comment
        rows = [(f"`{event}`", comment) for event, comment in sorted(comments.items())]
        return markdown_table(("event", "meaning, and what to do"), rows)


Json = dict[str, Any]

BOUNDS = {
    ("minimum", "maximum"): "",
    ("minLength", "maxLength"): " characters",
    ("minItems", "maxItems"): " items",
    ("minProperties", "maxProperties"): " keys",
}


def heading(title: str, line: str) -> Iterator[str]:
    """Yield a heading in reStructuredText."""
    yield from (title, line * len(title), "")


def type_of(schema: Json) -> str:
    """Summarize what a schema allows, with links to the named types."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f":ref:`{name} <http-{name}>`"
    if choices := schema.get("allOf") or schema.get("oneOf"):
        words = " or ".join(map(type_of, choices))
    elif "enum" in schema:
        words = " or ".join(f'`"{value}"`' for value in schema["enum"] if value is not None)
    elif "x-extensible-enum" in schema:
        words = ":doc:`reason code <reasons>`"
    elif "items" in schema:
        words = f"list of {type_of(schema['items'])}"
    elif "additionalProperties" in schema:
        words = f"object of {type_of(schema['additionalProperties'])}"
    else:
        words = "Base64" if schema.get("format") == "byte" else schema.get("type", "anything")
    return f"{words} or null" if schema.get("nullable") else words


def bounds_of(schema: Json) -> Iterator[str]:
    """Yield a schema's remaining constraints on a value."""
    for (low, high), unit in BOUNDS.items():
        if high in schema:
            yield f"{schema.get(low, 0)} to {schema[high]:,}{unit}".replace(f"{2**53 - 1:,}", "2^53 - 1")
    if "pattern" in schema:
        yield f"`{schema['pattern']}`"
    if "default" in schema:
        yield f"by default `{json.dumps(schema['default'])}`"


def row_of(name: str, schema: Json, description: str, remark: str) -> tuple[str, str, str]:
    """Return the row of a key or an argument."""
    return f"`{name}` {remark}", ", ".join([type_of(schema), *bounds_of(schema)]), description


def rows_of(schema: Json, *, if_required: str = "", otherwise: str = "") -> list[tuple[str, str, str]]:
    """Return a row for each key of an object."""
    required = schema.get("required", ())
    return [
        row_of(name, key, key["description"], if_required if name in required else otherwise)
        for name, key in schema["properties"].items()
    ]


def answer_row(status: str, answer: Json) -> tuple[str, str, str]:
    """Return the row for a response."""
    bodies = []
    for media_type, content in answer["content"].items():
        lines = f" with lines of {type_of(content['x-line-schema'])}" if "x-line-schema" in content else ""
        bodies.append(type_of(content["schema"]) if media_type == "application/json" else f"`{media_type}`{lines}")
    headers = [f"`{name}`: {header['description']}" for name, header in answer.get("headers", {}).items()]
    return status, " or ".join(bodies), " ".join([answer["description"], *headers])


class HttpReference(Generated):
    """The contents of the OpenAPI document: the rules, the errors, the requests and the types."""

    def run(self) -> list[nodes.Node]:
        """Register the labels with Sphinx, because MyST drops those inside a section."""
        sections = super().run()
        for section in sections:
            for target in section.findall(nodes.target):
                self.env.domains.standard_domain.note_hyperlink_target(
                    target["names"][0], self.env.docname, target["ids"][0]
                )
        return sections

    def lines(self) -> Iterator[str]:
        api = document()
        types = api["components"]["schemas"]
        requests = [(method.upper(), path, one) for path, at in api["paths"].items() for method, one in at.items()]
        yield from heading("Callers, roles and rules", "-")
        yield from (*api["info"]["description"].splitlines(), "")
        yield from heading("Errors", "-")
        yield from ("Each request below lists which of these errors it can return.", "")
        errors = sorted(api["components"]["responses"].items())
        yield from table(("status", "body", "meaning"), (answer_row(name[-3:], error) for name, error in errors))
        yield from heading("Requests", "-")
        overview = [
            (f":ref:`{method} {path} <http-{one['operationId']}>`", one["x-role"], one["summary"])
            for method, path, one in requests
        ]
        yield from table(("request", "role", "what it does"), overview)
        bodies = set()
        for method, path, one in requests:
            if body := one.get("requestBody", {}).get("content", {}).get("application/json"):
                name = body["schema"]["$ref"].rpartition("/")[2]
                bodies.add(name)
                body = {**body, "schema": types[name]}
            yield from self.request(f"{method} {path}", one, body)
        yield from heading("Types", "-")
        for name, schema in types.items():
            if name not in bodies:
                yield from (f".. _http-{name}:", "", *heading(name, "~"))
                yield from (*schema.get("description", "").splitlines(), "")
                yield from table(("key", "type", "meaning"), rows_of(schema, otherwise="(optional)"))

    def request(self, title: str, operation: Json, body: Json | None) -> Iterator[str]:
        name = operation["operationId"]
        yield from (f".. _http-{name}:", "", *heading(title, "~"))
        yield from (f"{operation['summary']} (`{name}`).", "")
        yield from (*operation["description"].splitlines(), "")
        rows = [
            row_of(one["name"], one["schema"], one["description"], f"({one['in']})")
            for one in operation.get("parameters", ())
        ]
        rows += rows_of(body["schema"], if_required="(required)") if body else []
        if rows:
            yield from table(("argument", "type", "meaning"), rows)
        if body and body["example"]:
            lines = json.dumps(body["example"], indent=2).splitlines()
            yield from (".. code-block:: json", "", *(f"   {line}" for line in lines), "")
        answers = operation["responses"]
        if own := [answer_row(status, answer) for status, answer in answers.items() if "$ref" not in answer]:
            yield from table(("status", "body", "meaning"), own)
        yield from (f"Errors: {', '.join(status for status, answer in answers.items() if '$ref' in answer)}.", "")


def write_openapi(app: Sphinx, failure: Exception | None) -> None:
    """Put the OpenAPI document next to the pages, so that readers can download it."""
    if failure is None:
        (app.outdir / "openapi.json").write_text(json.dumps(document(), indent=2) + "\n")


def setup(app: Sphinx) -> None:
    app.add_directive("check-reference", CheckReference)
    app.add_directive("command-reference", CommandReference)
    app.connect("build-finished", write_openapi)
    app.add_directive("connection-reference", ConnectionReference)
    app.add_directive("constant-reference", ConstantReference)
    app.add_directive("defect-reference", DefectReference)
    app.add_directive("event-reference", EventReference)
    app.add_directive("handle-rule-reference", HandleRuleReference)
    app.add_directive("http-reference", HttpReference)
    app.add_directive("limit-reference", LimitReference)
    app.add_directive("metrics-reference", MetricsReference)
    app.add_directive("reason-reference", ReasonReference)
    app.add_directive("status-reference", StatusReference)
    app.add_directive("store-rule-reference", StoreRuleReference)
    app.add_directive("timing-reference", TimingReference)
