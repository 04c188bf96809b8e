"""The `check` command, as typed by a user whose gateway is in the working directory."""

import itertools
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from jepsen_like.check import record, schedule
from jepsen_like.check.outcome import Outcome
from jepsen_like.check.run import Check
from jepsen_like.check.subject import Subject
from jepsen_like.cli import main
from raftstore.testing.child import python_environment

EXAMPLE = Path(__file__).parents[3] / "examples" / "gateway.py"
USERS = Path(__file__).with_name("checked_gateways.py")
MINE = """\
from raftstore import Gateway

class Half(Gateway):
    async def carry(self, session, entry):
        return int(entry)

class Whole(Half):
    async def release(self, session_id): ...
    async def endpoints(self):
        return {}

class NeedsMore(Whole):
    def __init__(self, node, device): ...

class NoDevice(Whole):
    async def prepare(self):
        raise RuntimeError("there is no wg0")

number = 1
"""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MINE)
    (tmp_path / "broken.py").write_text("x = 1\nimport nowhere_to_be_found\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield
    sys.modules.pop("mine", None)


def begin(*words):
    command = [sys.executable, "-m", "jepsen_like", "check", *words]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=python_environment()
    )


def run(*words):
    with begin(*words) as process:
        said = process.communicate()[0]
    return process.returncode, said


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "specify either a gateway"),
        ("mine", "write module:name or path/to/file.py:name"),
        ("mine.Whole", "did you mean mine:Whole?"),
        ("mine.py::Whole", "did you mean mine.py:Whole?"),
        ("mine:Whole()", "did you mean mine:Whole?"),
        ("./mine:Whole", "file not found: ./mine; did you mean ./mine.py?"),
        ("mine:Whole --timing lease=3s", "[timing] has no key 'lease'; use one of election_timeout_min_ms"),
        (".mine:Whole", "is not the name of a module"),
        ("yours:Whole", "module yours not found in"),
        ("yours.py:Whole", "file not found: yours.py"),
        ("mine:Hole", "mine has no 'Hole'; it defines Half, Whole, NeedsMore, NoDevice"),
        ("mine.py:number", "is not a class or function"),
        ("pathlib:Path", "is not a subclass of raftstore.Gateway"),
        ("mine:Half", "does not implement endpoints, release"),
        ("mine:NeedsMore", "specify a function that takes the node"),
        ("mine:Whole --probe os:getcwd", "the probe is called with (node_id, client, directory)"),
        ("mine:Whole --no-gate", "for hooks only"),
        ("mine:Whole --store mine.py", "choose another --store"),
        ("--hook mine.py", "chmod +x mine.py"),
        ("--hook ./nothing", "program not found: ./nothing"),
    ],
)
def test_a_wrong_argument_is_named(words, said):
    result = CliRunner().invoke(main, ["check", *words.split()])
    assert (result.exit_code, said in result.output) == (254, True), result.output


def test_an_import_error_shows_only_the_users_lines(tmp_path):
    result = CliRunner().invoke(main, ["check", "broken:Gateway"])
    assert result.exit_code == 2
    assert result.output.splitlines() == [
        "COULD NOT CHECK: broken cannot be imported:",
        f'  File "{tmp_path}/broken.py", line 2, in <module>',
        "    import nowhere_to_be_found",
        "ModuleNotFoundError: No module named 'nowhere_to_be_found'",
    ]


@pytest.mark.real_clock
@pytest.mark.parametrize(
    ("name", "expected"),
    [("NoDevice", ["in prepare", "there is no wg0"]), ("Whole", ["return int(entry)", "ever served", "--entry"])],
)
def test_an_exception_in_the_gateway_shows_only_the_users_lines(name, expected):
    status, said = run(f"mine:{name}")
    assert status == 2, said
    assert [words for words in expected if words not in said] == [], said
    assert all("mine.py" in line for line in said.splitlines() if line.startswith("  File"))


def test_the_readme_program_passes():
    status, said = run(f"{EXAMPLE}:MyGateway", "--time-limit", "3", "--seed", "1")
    assert status == 0, said
    assert "Gate: none" in said
    assert Path("store/latest/ownership.html").exists()
    assert CliRunner().invoke(main, ["analyze", "store/latest"]).exit_code == 254


def test_a_checker_that_compared_nothing_is_stored_as_not_checked(tmp_path):
    check = Check(Subject(gateway="mine:Whole"), tmp_path)
    directory = tmp_path / "run"
    directory.mkdir()
    record.write(Outcome(check), directory)
    results = json.loads((directory / "results.json").read_text())
    assert results["checkers"]["dual_owner"]["valid"] == "not checked"


@pytest.mark.real_clock
def test_a_release_that_returns_too_early_is_caught_with_the_command_to_reproduce_it():
    status, said = run(f"{USERS}:ReleasesTooEarly", "--seed", "7", "--entry", "{name} x")
    assert status == 1, said
    assert re.search(r"`release` at vpn-\d returned while client-\d was still served", " ".join(said.split()))
    assert f"check {USERS}:ReleasesTooEarly --entry '{{name}} x' --time-limit 30 --seed 7\n" in said


@pytest.mark.real_clock
def test_ctrl_c_leaves_no_process():
    with begin(f"{USERS}:Correct") as process:
        next(line for line in process.stdout if " of vpn-" in line)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        process.send_signal(signal.SIGINT)
        said = process.stdout.read()
    assert (process.returncode, "COULD NOT CHECK: the check was interrupted" in said) == (2, True), said
    assert len(children) >= 2
    assert [pid for pid in children if os.path.exists(f"/proc/{pid}")] == []


def test_the_seed_decides_the_faults_and_each_kind_comes_early():
    plans = [list(itertools.islice(schedule.plan(seed), 4)) for seed in (1, 1, 2)]
    assert plans[0] == plans[1] != plans[2]
    assert {fault.kind for fault in plans[2]} == {"crash", "pause", "cut-off", "drain"}
