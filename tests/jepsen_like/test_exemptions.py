"""A check of hosts or workers may excuse only what the manual allows, so each exemption quotes its sentence.

A quotation has one of two forms, in a comment or a docstring. Links and bold type are left out of the sentence.

    Allowed by docs/reference/PAGE.md, "HEADING": "SENTENCE"
    Allowed by `NAME`: "SENTENCE"

NAME is a public class or method, or a constant on the page of limits. A guide cannot be quoted, because it teaches only
the usual case, and must stay free to drop a sentence. The same holds for a scene that relies on a sentence.

Each exemption also needs a `Border` in `exemptions/`: a case that it excuses, and cases just outside its reason, which
must be convicted. The border names the exemption's condition. Replacing that must turn the verdicts in both directions,
so no case passes or fails for another reason.
"""

import re
import runpy
from operator import attrgetter
from pathlib import Path

import pytest

import raftstore
from jepsen_like.sim.patching import edit
from tests.jepsen_like.exemptions import (
    of_arrivals,
    of_calls,
    of_clusters,
    of_end_reasons,
    of_handles,
    of_last_values,
    of_real_runs,
    of_releases,
    of_workers,
)
from tests.jepsen_like.exemptions.border import Border
from tests.jepsen_like.exemptions.quotations import FORM, Quotation, quotations_in

ROOT = Path(__file__).parents[2]
LISTS = runpy.run_path(str(ROOT / "docs/extensions/lists.py"))
BORDERS = [
    border
    for module in (
        of_arrivals,
        of_calls,
        of_clusters,
        of_end_reasons,
        of_handles,
        of_last_values,
        of_real_runs,
        of_releases,
        of_workers,
    )
    for border in module.BORDERS
]

# This file names a guide without relying on any of its sentences.
POINTERS = {
    ("check/__init__.py", "docs/embed/check.md"),  # It tells the reader where the usage is.
}


def plain(text: str) -> str:
    """Return the text on one line, without links and bold type."""
    return " ".join(re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", text).replace("**", "").split())


def section(page: str, heading: str) -> str:
    """Return the text from this heading to the next one, or an empty string."""
    _, *parts = re.split(r"^#{1,6} ([A-Z`].*)$", (ROOT / page).read_text(), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True)).get(heading, "")


def description(name: str) -> str:
    """Return what the manual takes from the code for this name."""
    if not name.isupper():
        return attrgetter(name)(raftstore).__doc__
    sources = (path.read_text() for path in (ROOT / "raftstore").rglob("*.py"))
    [source] = (source for source in sources if f"\n{name} = " in source)
    return dict(LISTS["commented_names"](source))[name] if LISTS["LIMIT_NAME"].fullmatch(name) else ""


@pytest.fixture(scope="module")
def quotations() -> list[Quotation]:
    return [one for path in sorted((ROOT / "jepsen_like").rglob("*.py")) for one in quotations_in(path)]


def is_tested_by(quotation: Quotation, border: Border, words: str) -> bool:
    """Whether the border's condition is in the code that the quotation covers, and these words are in its sentence."""
    return words in quotation.sentence and border.path == quotation.path and border.line in quotation.lines


def without_a_border(quotations: list[Quotation], borders: list[Border]) -> list[Quotation]:
    quoting = [(border, words) for border in borders for words in border.quoting]
    return [one for one in quotations if not any(is_tested_by(one, *pair) for pair in quoting)]


def is_decided_by_its_condition(border: Border) -> bool:
    """Whether every case passes with one extreme of the condition, and every case is convicted with the other."""
    convictions = []
    for extreme in border.extremes:
        with edit(border.function, border.condition, extreme)():
            convictions.append(set(border.convictions()))
    return convictions in ([{True}, {False}], [{False}, {True}])


def is_in_the_manual(quotation: str) -> bool:
    """Whether this text begins with whole sentences from the place that it names."""
    found = FORM.match(quotation)
    if found is None:
        return False
    text = description(found["name"]) if found["name"] else section(found["page"], found["heading"])
    return re.search(rf"(^|[.:|-] ){re.escape(found['sentence'])}( |$)", plain(text)) is not None


def test_each_exemption_quotes_a_sentence_of_the_manual(quotations: list[Quotation]) -> None:
    """If you have reworded the sentence, quote the new one. If its case is no longer allowed, remove the exemption."""
    assert quotations
    assert [str(one) for one in quotations if not is_in_the_manual(one.text)] == []


def test_each_exemption_has_a_border(quotations: list[Quotation]) -> None:
    """Add one whose condition follows the quotation, and which is `quoting` some words of its sentence."""
    assert list(map(str, without_a_border(quotations, BORDERS))) == []


def test_each_border_quotes_only_its_own_exemption(quotations: list[Quotation]) -> None:
    quoting = ((border, words) for border in BORDERS for words in border.quoting)
    strays = (pair for pair in quoting if not any(is_tested_by(one, *pair) for one in quotations))
    assert [f"{border}: {words}" for border, words in strays] == []


@pytest.mark.parametrize("border", BORDERS, ids=str)
def test_an_exemption_excuses_nothing_outside_its_reason(border: Border) -> None:
    inside, *outside = border.convictions()
    assert not inside
    assert outside and all(outside), outside


@pytest.mark.parametrize("border", BORDERS, ids=str)
def test_the_cases_of_a_border_depend_on_its_condition(border: Border) -> None:
    assert is_decided_by_its_condition(border)


def is_wrong(number: int) -> bool:
    """Stands for a checker with two exemptions."""
    # Allowed by `Checker`: "Zero is right."
    if number == 0:
        return False
    # Allowed by `Checker`: "One is right."
    return number != 1


def border_of_is_wrong(condition: str, inside: int, quoting: str) -> Border:
    return Border(is_wrong, condition, quoting=quoting, inside=lambda: is_wrong(inside), outside=[lambda: is_wrong(2)])


@pytest.mark.parametrize(
    ("condition", "words", "untested"),
    [("number == 0", "Zero", ["One"]), ("number == 0", "One", ["Zero", "One"]), ("number != 1", "right", ["Zero"])],
)
def test_a_border_counts_only_for_the_exemption_at_its_condition(condition: str, words: str, untested: list) -> None:
    made_up = [one for one in quotations_in(Path(__file__)) if one.sentence.endswith("is right.")]
    found = without_a_border(made_up, [border_of_is_wrong(condition, 0, words)])
    assert [one.sentence.split()[0] for one in found] == untested


@pytest.mark.parametrize(("inside", "is_decided"), [(0, True), (1, False)])
def test_a_case_that_another_exemption_excuses_is_noticed(inside: int, is_decided: bool) -> None:
    assert is_decided_by_its_condition(border_of_is_wrong("number == 0", inside, "Zero")) is is_decided


def test_no_checker_or_scene_relies_on_a_guide() -> None:
    """Move the rule to the reference or a docstring, and quote it there."""
    package = ROOT / "jepsen_like"
    named = {
        (str(path.relative_to(package)), page)
        for path in package.rglob("*.py")
        for page in re.findall(r"docs/(?!reference/|concepts/|internals/)[\w/-]+\.md", path.read_text())
    }
    assert named == POINTERS


def test_a_true_quotation_of_a_guide_is_refused() -> None:
    page, heading = "docs/embed/routing.md", "Routing and load balancers"
    sentence = "`raftstore route ID` prints the node."
    assert sentence in plain(section(page, heading))
    assert not is_in_the_manual(f'{page}, "{heading}": "{sentence}"')


@pytest.mark.parametrize(
    "quotation",
    [
        'docs/reference/hosts.md, "Why a handle ends": "A handle may end at any time."',
        'docs/reference/hosts.md, "Your program": "The node is shutting down."',
        'docs/reference/hosts.md, "Why a handle ends": "shutting down."',
        '`SessionHost`: "The node is shutting down."',
        "the manual",
    ],
)
def test_a_wrong_quotation_is_noticed(quotation: str) -> None:
    assert not is_in_the_manual(quotation)
