"""A check of hosts or workers may excuse only what the manual allows, so each exemption quotes its sentence.

A quotation has one of two forms, in a comment or a docstring. Links and bold type are left out of the sentence.

    Allowed by docs/reference/PAGE.md, "HEADING": "SENTENCE"
    Allowed by `NAME`: "SENTENCE"

NAME is a public class or method, or a constant on the page of limits. A guide cannot be quoted, because it teaches only
the usual case, and must stay free to drop a sentence. The same holds for a scene that relies on a sentence.
"""

import re
import runpy
from operator import attrgetter
from pathlib import Path

import pytest

import raftstore

ROOT = Path(__file__).parents[2]
LISTS = runpy.run_path(str(ROOT / "docs/extensions/lists.py"))
QUOTATION = re.compile(
    r'(?:(?P<page>docs/(?:reference|concepts)/[\w-]+\.md), "(?P<heading>[^"]+)"|`(?P<name>[\w.]+)`): '
    r'"(?P<sentence>[^"]+\.)"'
)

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


def quotations(source: str) -> list[str]:
    """Return the text that follows each "Allowed by"."""
    return " ".join(re.sub(r"^\s*#", "", source, flags=re.MULTILINE).split()).split("Allowed by ")[1:]


def is_in_the_manual(quotation: str) -> bool:
    """Whether this text begins with whole sentences from the place that it names."""
    found = QUOTATION.match(quotation)
    if found is None:
        return False
    text = description(found["name"]) if found["name"] else section(found["page"], found["heading"])
    return re.search(rf"(^|[.:|-] ){re.escape(found['sentence'])}( |$)", plain(text)) is not None


def test_each_exemption_quotes_a_sentence_of_the_manual() -> None:
    """If you have reworded the sentence, quote the new one. If its case is no longer allowed, remove the exemption."""
    paths = sorted((ROOT / "jepsen_like").rglob("*.py"))
    found = [(path.name, quotation) for path in paths for quotation in quotations(path.read_text())]
    assert found
    assert [(name, quotation[:200]) for name, quotation in found if not is_in_the_manual(quotation)] == []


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
