"""Each kind of event that the source reports has a severity."""

import ast
import re
from pathlib import Path

import pytest

import raftstore
from raftstore.store.event_kinds import LASTS_UNTIL, SEVERITIES, Severity, severity_of

PACKAGE = Path(raftstore.__file__).parent
KIND = re.compile(r"[A-Z]+(_[A-Z]+)+")
# The first argument of these calls is a kind, or a pair that begins with one.
REPORTERS = re.compile(
    r"(^|\.)_?(report|fail|failed|fail_soon|failed_for_good|on_trouble|StorageAlert|troubles\.append)$"
)
TABLES = {"_TROUBLES", "FATAL"}  # Their values reach such a call through a variable.


def kinds_in(source):
    """Yield the kinds that this source reports. A constant has the name of its kind."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Name() | ast.Attribute() as called, args=[first, *_]):
                if REPORTERS.search(ast.unparse(called)):
                    yield from spelled_by(first)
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


def test_the_table_has_exactly_the_kinds_that_the_source_reports():
    reported = {kind for path in PACKAGE.rglob("*.py") for kind in kinds_in(path.read_text())}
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
    assert list(kinds_in(source)) == ["NEW_KIND"]


def test_the_end_of_a_condition_is_good_news():
    assert {SEVERITIES[end] for end in LASTS_UNTIL.values() if end} == {Severity.INFO}


def test_a_kind_from_a_later_release_is_not_hidden_and_does_not_page():
    assert severity_of("NOT_INVENTED_YET") is Severity.TICKET
