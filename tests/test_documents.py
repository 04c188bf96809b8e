"""Compares the documents with the code, so that neither changes without the other."""

import re
import runpy
import shlex
import tomllib
from collections import Counter
from contextlib import suppress
from datetime import datetime
from importlib import import_module
from pathlib import Path

import click
import pytest

from jepsen_like.sim.checks import CHECKS
from jepsen_like.sim.mutants import MUTANTS
from raftstore.cli.main import LazyCommand, main
from raftstore.members.cluster_map import MEMBERS_MAX

ROOT = Path(__file__).parents[1]
LISTS = runpy.run_path(str(ROOT / "docs/extensions/lists.py"))


def code() -> str:
    return "\n".join(path.read_text() for path in (ROOT / "raftstore").rglob("*.py"))


def test_the_readme_shows_an_example() -> None:
    """`test_examples` runs the same program."""
    [program] = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert program == (ROOT / "examples" / "first_steps.py").read_text()


def test_each_limit_that_its_page_names_is_one_constant_with_a_comment() -> None:
    """The site takes their values and meanings from the code."""
    page = (ROOT / "docs/reference/limits.md").read_text()
    named = " ".join(re.findall(r"```{limit-reference}(.*?)```", page, re.DOTALL)).split()
    counts = Counter(constant.name for constant in LISTS["constants"]())
    assert named
    assert [name for name in named if counts[name] != 1] == []


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("raftstore.types", "Reason"),
        ("raftstore.protocol.event_kinds", "FATAL_KINDS"),
        ("raftstore.protocol.event_kinds", "OTHER_KINDS"),
        ("raftstore.transport.counters", "LinkEvent"),
        ("raftstore.transport.hello", "RefusalReason"),
    ],
)
def test_each_reason_and_event_has_a_comment_for_the_manual(module: str, name: str) -> None:
    """A heading that a comment quotes becomes a link."""
    comments = LISTS["codes"](module, name)
    assert list(comments) == list(getattr(import_module(module), name))
    assert [code for code, comment in comments.items() if re.search(r'"[A-Z]', LISTS["with_links"](comment))] == []


def test_the_list_of_constants_has_their_values_and_comments() -> None:
    """The site generates it. A comment may be above its constant or beside it."""
    source = "# One,\n# two.\nA_MAX: int = 1  # Three.\nB_MAX = '#'\n\n# not of C\n\nC_S = 2  # four\n"
    assert list(LISTS["commented_names"](source)) == [("A_MAX", "One, two. Three."), ("C_S", "four")]
    assert ("MEMBERS_MAX", f"{MEMBERS_MAX:,}") in [(one.name, one.value) for one in LISTS["constants"]()]
    assert [one.name for one in LISTS["constants"]() if one.comment.startswith("...")] == []


@pytest.mark.parametrize(
    ("name", "number", "shown"),
    [
        ("ITEMS_MAX", 65_536, "65,536"),
        ("FRAME_BYTES_MAX", 33 << 20, "33 MiB"),
        ("OPEN_MAX_NS", 600 * 10**9, "600 s"),
        ("TURN_MAX_S", 0.25, "250 ms"),
        ("LEAP_MAX_MS", 365 * 86_400_000, "365 days"),
        ("CLIENTS_PER_S", 2_500, "2,500"),
    ],
)
def test_a_constant_is_shown_in_the_unit_that_its_name_gives(name: str, number: float, shown: str) -> None:
    assert LISTS["with_unit"](name, number) == shown


def test_the_manual_names_every_logger() -> None:
    """The code spells each name out, so that moving a module breaks nobody's filter."""
    section = (ROOT / "docs/reference/reasons.md").read_text().partition("## Loggers")[2].partition("\n## ")[0]
    listed = re.findall(r"`(raftstore[\w.]*)`", section)
    used = set(re.findall(r"getLogger\(([^)]+)\)", code())) - {'"asyncio"'}  # Commands only filter that one.
    assert {f'"{name}"' for name in listed} == used


def test_every_planted_defect_names_a_check_that_exists() -> None:
    """The site lists the checks that watch a running cluster. The others have a file each."""
    checks = set(CHECKS) | {path.stem for path in (ROOT / "jepsen_like" / "checkers").glob("*.py")}
    assert [name for name, defect in MUTANTS.items() if set(defect.noticed_by.split(" or ")) - checks] == []


def test_the_map_shows_each_part_in_the_layer_that_the_import_contract_gives_it() -> None:
    """Readers start there, so it must also name nothing that was removed."""
    page = (ROOT / "docs/internals/architecture.md").read_text()
    section = page.partition("## Where things are")[2].partition("\n## ")[0]
    drawn = re.split(r"\n(?=\w)", section.partition("```text\n")[2].partition("```")[0])
    floors = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"][0]["layers"]
    for text, floor in zip(drawn, floors, strict=True):
        paths = re.findall(r"\b[\w/]+(?:/|\.py)", text)
        assert [path for path in paths if not (ROOT / "raftstore" / path).exists()] == []
        parts = {name for name in floor.split() if not name.startswith((":", "_"))}
        assert {re.split(r"[/.]", path)[0] for path in paths} == parts


def test_the_code_names_only_files_that_exist() -> None:
    """Comments refer readers to other files."""
    files = {path.name for part in ("raftstore", "jepsen_like", "examples") for path in (ROOT / part).rglob("*.py")}
    assert set(re.findall(r"\b(?!_)\w+\.py\b", code())) - files == set()


def test_each_model_lists_its_rules() -> None:
    """This says nothing about the models. `docs/internals/model/check` checks those, and `.ci/deep` starts it."""
    listed = [
        f"{model.stem.lower()}-without-{rule}"
        for model in (ROOT / "docs/internals/model").glob("*.tla")
        for rule in re.findall(r'^   "([a-z-]+)" ', model.read_text().partition("EXTENDS")[0], re.MULTILINE)
    ]
    runs = runpy.run_path(str(ROOT / "docs/internals/model/check"))["RUNS"]
    assert sorted(listed) == sorted(name for name, constants in runs.items() if "LeftOut" in constants)


PAGES = [
    *ROOT.glob("*.md"),
    *ROOT.glob("docs/**/*.md"),
    *ROOT.glob("examples/**/README.md"),
    *ROOT.glob("jepsen_like/**/README.md"),
]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_file_that_is_named_exists(page: Path) -> None:
    """Pages refer readers to files."""
    named = re.findall(r"(?<![\w/])(?:raftstore|jepsen_like|tests|examples)/[\w./*-]+", page.read_text())
    assert [name for name in named if not any(ROOT.glob(name.rstrip("./")))] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_command_that_is_shown_is_valid(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its options exist, and it takes these arguments. A sentence may name a command without them."""
    monkeypatch.chdir(tmp_path)
    # Options refuse a time on the wrong side of now, so the examples are read at the end of the day that they show.
    monkeypatch.setattr("time.time_ns", lambda: int(datetime(2026, 12, 17, 23, 59).timestamp()) * 10**9)
    (tmp_path / "hook").touch(0o700)  # Examples name programs that their reader has written.
    text = page.read_text().replace("\\\n", " ").replace("--announce /etc/raftstore/announce", "--announce hook")
    # The first column of this table names what is gone.
    for table in re.findall(r"^### Removed\n\n((?:\|.*\n)+)", text, re.MULTILINE):
        text = text.replace(table, re.sub(r"^\|[^|]*", "", table, flags=re.MULTILINE))
    lines = re.findall(r"^ {4,}(?:\S*/)?raftstore ([a-z].*)", text, re.MULTILINE)
    for line in lines + re.findall(r"`raftstore ([a-z][^`]*)`", text):
        words = shlex.split(re.split(r" [|>&]", line)[0], comments=True)
        command: click.Command = main
        context = click.Context(command, info_name="raftstore")
        while isinstance(command, click.Group) and words:
            name, found, words = command.resolve_command(context, words)
            assert found is not None
            command = found.load() if isinstance(found, LazyCommand) else found
            context = click.Context(command, info_name=name, parent=context)
        forgiven = () if line in lines else (click.MissingParameter, click.BadOptionUsage)
        with suppress(*forgiven):
            if not isinstance(command, click.Group):
                command.parse_args(context, words)


@pytest.mark.parametrize("name", ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"])
def test_links_between_files_resolve(name: str) -> None:
    """Sphinx checks the links of the site. People also read these files outside the site."""
    for target in re.findall(r"\]\(([^)]+)\)", (ROOT / name).read_text()):
        path, _, section = target.partition("#")
        page = ROOT / (path or name)
        assert page.exists(), target
        titles = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE) if section else []
        assert not section or section in [re.sub(r"[^\w -]", "", t.lower()).replace(" ", "-") for t in titles], target
