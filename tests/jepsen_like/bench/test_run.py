"""Runs the benchmark on real processes for half a second, and interrupts it."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from jepsen_like.bench import limits, run
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers import PEERS
from jepsen_like.bench.plan import BenchPlan, Case
from jepsen_like.bench.trials.base import Trial
from jepsen_like.bench.trials.bulk import Drain, Restart
from jepsen_like.bench.trials.fleet import Fleet
from jepsen_like.bench.trials.resting_worker import RestingWorker
from jepsen_like.cli import main
from raftstore.testing.child import python_environment
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

SECONDS = 0.05
INTERRUPT_WAIT_S = 30
POLL_S = 0.02


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir="/tmp") as path:
        yield Path(path)


@pytest.fixture
def no_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the measurement of the machine's limits, which has a test of its own."""

    async def measure(_directory: Path) -> dict[str, float]:
        return {}

    monkeypatch.setattr(run.limits, "measure", measure)


def processes_of(directory: Path) -> list[str]:
    """Return the command lines of running processes that mention a directory."""
    return list(pids_of(directory).values())


def pids_of(directory: Path) -> dict[int, str]:
    """Return the ids of running processes that mention a directory."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes()
        except OSError:
            continue
        if os.fsencode(directory) in line and path.parent.name != str(os.getpid()):
            found[int(path.parent.name)] = line.replace(b"\0", b" ").decode(errors="replace")
    return found


def test_raftstore_is_measured_and_everything_is_counted(tmp_path: Path) -> None:
    """One round of the command reports rates, syncs, bytes and memory, and its files agree."""
    options = ["--peers", "raftstore", "--concurrency", "1", "--seconds", str(SECONDS), "--quick"]
    ended = CliRunner().invoke(main, ["bench", *options, "--store", str(tmp_path)])
    assert ended.exit_code == 0, ended.output
    result = json.loads((tmp_path / "bench" / "latest" / "bench.json").read_text())
    entries = {entry["case"]: entry for entry in result["summary"]}
    assert list(entries) == result["plan"]["cases"]
    one = entries["transition/1/leader"]
    assert one["ops"] > 0
    assert one["failures"] == 0
    assert one["syncs_per_op"] >= 2  # a majority has synced each
    assert one["cpu_us_per_op"] is None or one["cpu_us_per_op"] > 0
    assert entries["owns/1/leader"]["p50_us"] < 1_000
    assert (tmp_path / "bench" / "latest" / "bench.txt").read_text() in ended.output
    assert not (tmp_path / "latest").exists()  # only for runs that get a verdict


@pytest.mark.usefixtures("no_limits")
@pytest.mark.parametrize("name", [name for name in PEERS if name not in ("raftstore", "raftstore-same-loop")])
def test_every_installed_peer_does_transitions_races_and_reads(name: str) -> None:
    """Every kind of operation succeeds on each peer that is installed."""
    peer = PEERS[name]
    if peer.presence().version is None:
        assert peer.presence().missing
        pytest.skip(f"this machine lacks the optional peer {name}")
    cases = (Case("transition", 2, "all"), Case("race", 8, "leader"), Case("mixed", 2, "all"))
    if name.startswith(
        ("raftstore-worker", "raftstore-host")
    ):  # It sends no version, so its callers cannot race for one.
        cases = (Case("transition", 2, "all"), Case("transition-many", 2, "all", 30))
    if name == "etcd-wire":  # Those of the hosts are in test_calls.py.
        cases += (Case("roam", 2, "all"), Case("login", 2, "all"))
    if name in ("etcd-lease", "etcd-asking"):  # Their logins and roams are in test_etcd_ownership.py.
        cases = (Case("transition" if name == "etcd-lease" else "roam", 2, "all"),)
    plan = BenchPlan((name,), cases, rounds=1, seconds=SECONDS, warm_up_seconds=0.05)
    found = asyncio.run(run.rounds(plan, {name: peer}, lambda _text: None))
    assert found["problems"] == []
    assert [row["case"] for row in found["rows"]] == [case.name for case in cases]
    assert all(row["ops"] > 0 and row["failures"] == {} for row in found["rows"])
    assert all(row["refused"] > 0 for row in found["rows"] if row["case"].startswith("race"))


@pytest.mark.parametrize(
    "trial",
    [
        Fleet(nodes=3, voters=1, settle_seconds=0, seconds=0.5),
        Drain(sessions=300),
        Restart(sessions=300),
        RestingWorker(handles=100, settle_seconds=0, seconds=0.5),
    ],
    ids=lambda trial: trial.name,
)
def test_a_small_trial_has_figures_and_leaves_no_process(trial: Trial, short_directory: Path) -> None:
    result = asyncio.run(trial.run(short_directory, lambda _text: None))
    assert result.findings
    assert all(finding.measured is not None and finding.measured > 0 for finding in result.findings)
    assert json.loads(json.dumps(result.figures)) == result.figures
    assert processes_of(short_directory) == []


def test_the_machines_limits_are_measured(short_directory: Path) -> None:
    """Every one is a positive number."""
    assert all(value > 0 for value in asyncio.run(limits.measure(short_directory)).values())


@pytest.mark.usefixtures("no_limits")
def test_a_peer_that_fails_is_named_and_the_next_one_is_measured() -> None:
    """The figures of the failed peer are missing rather than zero."""

    class Broken:
        name, about = "broken", "never starts"

        async def start(self, directory: Path) -> object:
            raise BenchFailed("n1 said nothing")

    class Silent(Broken):
        name = "silent"

    plan = BenchPlan(("broken", "silent"), (), rounds=1, seconds=SECONDS, warm_up_seconds=0)
    peers = {"broken": Broken(), "silent": Silent()}
    found = asyncio.run(run.rounds(plan, peers, lambda _text: None))  # type: ignore[arg-type]
    assert found["rows"] == []
    assert found["problems"] == [f"{name}, round 1: n1 said nothing" for name in plan.peers]


def ended_by(number: signal.Signals, options: list[str], until: Callable[[str], bool], *places: Path) -> None:
    """Start a benchmark, send a signal once `until` holds for its output, and check that nothing is left behind."""
    temporary, store = places
    child = subprocess.Popen(
        [sys.executable, "-m", "jepsen_like", "bench", *options, "--store", str(store)],
        env={**python_environment(), "TMPDIR": str(temporary)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert child.stderr is not None
        said = ""
        while not until(said):
            line = child.stderr.readline()
            assert line, said
            said += line
        assert processes_of(temporary)
        child.send_signal(number)
        said += child.communicate(timeout=INTERRUPT_WAIT_S)[1]
    finally:
        child.kill()
        child.communicate()
    assert (child.returncode, "nothing is left running" in said) == (255, True), said
    assert processes_of(temporary) == []
    assert list(temporary.iterdir()) == []
    assert not store.exists()


def test_an_interrupt_leaves_nothing_behind(short_directory: Path, tmp_path: Path) -> None:
    """After an interrupted measurement there is no process, no directory and no partial result."""
    options = ["--peers", "raftstore", "--concurrency", "1", "--seconds", "60", "--rounds", "1"]
    ended_by(signal.SIGINT, options, lambda said: "transition/1/leader" in said, short_directory, tmp_path / "store")


def test_a_terminated_trial_leaves_no_stopped_node(short_directory: Path, tmp_path: Path) -> None:
    """The trial is terminated while two nodes are stopped, so only SIGKILL can end them."""

    def is_cut(said: str) -> bool:
        return "cut off" in said and wait_stopped(short_directory) == 2

    ended_by(signal.SIGTERM, ["--parts", "minority"], is_cut, short_directory, tmp_path / "store")


def wait_stopped(directory: Path) -> int:
    """Wait until processes of a directory are stopped, and return how many."""

    def count_if_several() -> int:
        states = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] for pid in pids_of(directory)]
        return states.count("T") if states.count("T") > 1 else 0

    return wait_until(count_if_several, "several processes are stopped", within_s=INTERRUPT_WAIT_S, poll_s=POLL_S)


def test_an_unknown_peer_is_a_bad_argument() -> None:
    """The error lists the peers that exist."""
    ended = CliRunner().invoke(main, ["bench", "--peers", "zookeeper"])
    assert ended.exit_code == 254
    assert "etcd-aetcd" in ended.output
