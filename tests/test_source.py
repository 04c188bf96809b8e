"""Rules for the whole source. They are in one file so that they share one parse, which takes seconds."""

import ast
import re
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

import pytest

from raftstore import deploy
from raftstore.protocol.event_kinds import SEVERITIES
from tests.support.sources import ROOT, package_files

ONLY_IN_A_CHECKOUT = re.compile(
    r"(?<![\w/.-])(?:docs|deploy|examples|tests)/[\w@./-]*"
    r"|\b[\w-]+\.md\b"
    r"|(?<!raftstore example )\bcluster\.conf\.example"
)
KIND = re.compile(r"[A-Z]+(_[A-Z]+)+")
# The first argument of these calls is a kind, or a pair that begins with one.
REPORTERS = re.compile(
    r"(^|\.)_?(report|fail|failed|fail_soon|failed_for_good|on_problem|StorageAlert|troubles\.append)$"
)
TABLES = {"_TROUBLES", "FATAL"}  # Their values reach such a call through a variable.
OF_NAMED_TUPLES = {"_replace", "_asdict", "_fields"}


class Facts(NamedTuple):
    """What the rules need to know about one file. Keeping its tree would slow down every garbage collection."""

    imports: list[str]
    private_names: list[str]
    kinds: list[str]
    shown_strings: list[str]


def facts_of(source):
    tree = ast.parse(source)
    nodes = defaultdict(list)  # by their types
    for node in ast.walk(tree):
        nodes[type(node)].append(node)
    return Facts(
        list(run_time_imports(tree)), private_names_of_others(nodes), list(kinds_in(nodes)), shown_strings(nodes)
    )


@pytest.fixture(scope="module")
def sources():
    """The facts of each Python file of both packages, by its path."""
    return {path: facts_of((ROOT / path).read_text()) for path in package_files() if path.suffix == ".py"}


def under(folder, sources):
    return {path: facts for path, facts in sources.items() if path.is_relative_to(folder)}


# --- import cycles ----------------------------------------------------------------------------------------------------
def run_time_imports(node):
    """Yield each name that this code may import, including inside functions. `from a import b` yields a.b."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        assert node.level == 0, "Write imports with their whole path."
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if is_for_types else ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):  # An expression contains no statement.
            yield from run_time_imports(child)


def import_graph(sources):
    """Return the modules that each raftstore module imports."""
    imports = {
        ".".join(path.with_suffix("").parts).removesuffix(".__init__"): facts.imports
        for path, facts in under("raftstore", sources).items()
    }
    return {
        module: {name if name in imports else name.rpartition(".")[0] for name in names} & imports.keys()
        for module, names in imports.items()
    }


def test_there_are_no_import_cycles(sources):
    """The import contracts look at whole packages, and cannot ignore the imports that are only for annotations."""
    try:
        TopologicalSorter(import_graph(sources)).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))


# --- private names ----------------------------------------------------------------------------------------------------
def private_names_of_others(nodes):
    """Return the private attributes that this code accesses on anything but `self` and `cls`."""
    return [
        ast.unparse(node)
        for node in nodes[ast.Attribute]
        if node.attr.startswith("_")
        and not node.attr.endswith("__")
        and node.attr not in OF_NAMED_TUPLES
        and ast.unparse(node.value) not in ("self", "cls")
    ]


@pytest.mark.parametrize("floor", ["gateway", "wireguard"])
def test_a_gateway_uses_no_private_name_of_another_object(floor, sources):
    found = {path: facts.private_names for path, facts in under(f"raftstore/{floor}", sources).items()}
    assert found
    assert {name: uses for name, uses in found.items() if uses} == {}


def test_the_search_finds_a_private_name():
    assert facts_of("self._node._runtime.owned; self._node.owns").private_names == ["self._node._runtime"]


# --- kinds of events --------------------------------------------------------------------------------------------------
def kinds_in(nodes):
    """Yield the kinds that this code reports. A constant has the name of its kind."""
    for node in (*nodes[ast.Call], *nodes[ast.Assign], *nodes[ast.AnnAssign]):
        match node:
            case ast.Call(func=ast.Name() | ast.Attribute() as called, args=[first, *_]):
                if (kinds := list(spelled_by(first))) and REPORTERS.search(ast.unparse(called)):
                    yield from kinds
            case ast.Assign(targets=[ast.Name(name)], value=value) | ast.AnnAssign(ast.Name(name), value=value):
                if name in TABLES:
                    yield from (kind for entry in value.values for kind in spelled_by(entry))


def spelled_by(expression):
    match expression:
        case ast.Constant(str(word)) | ast.Name(word) | ast.Attribute(attr=word) if KIND.fullmatch(word):
            yield word
        case ast.IfExp(body=one, orelse=other):
            yield from (*spelled_by(one), *spelled_by(other))
        case ast.Tuple([first, *_]):
            yield from spelled_by(first)


def test_exactly_the_kinds_that_the_source_reports_have_a_severity(sources):
    reported = {kind for facts in under("raftstore", sources).values() for kind in facts.kinds}
    assert reported == set(SEVERITIES)


@pytest.mark.parametrize(
    "source",
    [
        'node.report("NEW_KIND", detail)',
        "self._core.fail(marks.NEW_KIND, detail)",
        'node.fail_soon(known if known else "NEW_KIND", detail)',
        'troubles.append(("NEW_KIND", detail))',
        '_TROUBLES = {Rest.HOLED: "NEW_KIND"}',
    ],
)
def test_a_new_kind_is_found(source):
    assert facts_of(source).kinds == ["NEW_KIND"]


# --- what messages name -----------------------------------------------------------------------------------------------
def is_command(node):
    """Click shows the docstring of such a function as its help."""
    return any(re.search(r"\b(command|group)\(", ast.unparse(one)) for one in node.decorator_list)


def shown_strings(nodes):
    """Return the strings of a Python file that a user may see. Comments and docstrings are for developers."""
    definitions = (*nodes[ast.FunctionDef], *nodes[ast.AsyncFunctionDef], *nodes[ast.ClassDef])
    helps = {node.body[0] for node in definitions if is_command(node)}
    docstrings = {node.value for node in nodes[ast.Expr] if node not in helps}
    return [node.value for node in nodes[ast.Constant] if node not in docstrings and isinstance(node.value, str)]


@pytest.fixture(scope="module")
def shown(sources):
    """Each text that a user may see, with its file. Pages and files to copy count as a whole."""
    texts = []
    for path in package_files():
        if path.suffix == ".py":
            texts += [(str(path), text) for text in sources[path].shown_strings if text not in deploy.FILES]
        elif path.suffix != ".md":
            texts.append((str(path), (ROOT / path).read_text()))
    return texts


def test_the_search_finds_messages_and_help_texts():
    source = '''
"""docs/module.md"""
@click.command()
def run():
    """Read deploy/help."""
    raise Error(f"{name}: see examples/message")  # docs/comment.md
'''
    found = ONLY_IN_A_CHECKOUT.findall(" ".join(facts_of(source).shown_strings))
    assert sorted(found) == ["deploy/help.", "examples/message"]


def test_no_message_names_a_file_of_the_checkout(shown):
    """Name a command instead, or write: the page "TITLE" of the manual."""
    assert [(path, name) for path, text in shown for name in ONLY_IN_A_CHECKOUT.findall(text)] == []


def test_the_pages_and_examples_that_messages_name_exist(shown):
    titles = re.findall(r"^#+ (.*)", "\n".join(path.read_text() for path in ROOT.glob("docs/**/*.md")), re.MULTILINE)
    texts = "\n".join(" ".join(text.split()) for _, text in shown)
    pages = {*re.findall(r'\bpage "([^"]+)"', texts), *re.findall(r'"([^"]+)" (?:in the manual|under ")', texts)}
    examples = set(re.findall(r"`raftstore example ([^\s`]+)", texts))
    assert pages
    assert examples
    assert pages - set(titles) == set()
    assert examples - set(deploy.FILES) == set()
