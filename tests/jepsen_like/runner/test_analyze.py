"""`analyze` gives a verdict only on a whole run."""

import pytest
from click.testing import CliRunner

from jepsen_like import integrity, store
from jepsen_like.cli import main
from jepsen_like.commands import BAD_ARGUMENTS
from tests.jepsen_like.runs_on_disk import history, write_run

pytestmark = pytest.mark.usefixtures("no_pictures")

FINAL = "final/n1.json"


@pytest.fixture
def run(tmp_path):
    run = write_run(tmp_path / "run", history(1, ops=20, sessions=2))
    store.write_json(run / "test.json", {"checkers": ["availability", "leaders"]})
    store.write_json(run / FINAL, {"sessions": [], "events": []})
    assert store.judge(run)["valid"] is True
    return run


def analyze(run):
    return CliRunner().invoke(main, ["analyze", str(run)])


def refusal_of(run):
    results = (run / "results.json").read_bytes() if (run / "results.json").exists() else None
    found = analyze(run)
    assert (found.exit_code, found.stdout, found.stderr.count("\n")) == (BAD_ARGUMENTS, "", 1)
    assert results is None or (run / "results.json").read_bytes() == results
    return found.stderr


def test_a_whole_run_gets_its_verdict_again_and_again(run):
    assert [analyze(run).exit_code for _ in range(2)] == [0, 0]


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("history.jsonl", lambda text: text.replace("\n", "\n{oops\n", 1)),
        ("history.jsonl", lambda text: text[:-5]),
        ("history.jsonl", lambda text: text[: text.rindex("\n", 0, -1) + 1]),
        ("history.jsonl", lambda text: ""),
        ("history.jsonl", lambda text: text.replace('"ok"', '"fail"', 1)),
        ("results.json", lambda text: text[:10]),
        ("results.json", lambda text: '{"checkers": {"run": 1}}'),
        ("results.json", None),
        ("test.json", lambda text: "[]"),
        (FINAL, lambda text: "[" * 100_000),
        (FINAL, None),
    ],
)
def test_damage_is_refused_in_one_line_that_names_the_file(run, name, damage):
    path = run / name
    if damage is None:
        path.unlink()
    else:
        path.write_text(damage(path.read_text()))
    assert path.name in refusal_of(run)


def test_a_run_that_would_not_fit_into_memory_is_not_read(run):
    with (run / FINAL).open("wb") as file:
        file.truncate(integrity.memory_bytes())  # This takes no space.
    assert "n1.json has" in refusal_of(run)
