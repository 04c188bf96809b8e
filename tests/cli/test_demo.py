"""`raftstore demo`: what it refuses to start, and how it notices and reports a broken promise."""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from rich.console import Console

from jepsen_like.cluster.namespaces import why_no_namespaces
from raftstore.cli.demo import command
from raftstore.cli.demo.scenes import PLAYS_MAX, Demo, DemoFailed, Watcher
from raftstore.cli.demo.verdicts import Promise
from raftstore.cli.demo.wireguard import Download, WireguardDemo
from raftstore.cli.main import main
from raftstore.errors import Rejected, Unavailable
from raftstore.system.programs import CommandError
from raftstore.testing import devices
from raftstore.types import Reason

PATIENCE_S = 120.0
NODES = ("vpn-1", "vpn-2", "vpn-3")


# --- the command -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("other", "problem"),
    [(("--policy", "terminate"), "no meaning with --strategy sticky"), (("--wireguard",), "a separate demo")],
)
def test_pointless_options_are_refused(other: tuple[str, ...], problem: str) -> None:
    """If one option makes another one useless, the demo refuses to start."""
    result = CliRunner().invoke(main, ["demo", "--strategy", "sticky", *other])
    assert result.exit_code == 2
    assert problem in result.output
    assert "Starting" not in result.output


def test_the_demo_leaves_a_node_its_reserve(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("raftstore.config.reserves.INSTALLED", tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=1 << 40, free=330 << 20))
    result = CliRunner().invoke(main, ["demo"])
    assert (result.exit_code, "Set TMPDIR" in result.output, "Starting" in result.output) == (1, True, False)


@pytest.mark.real_clock
def test_wireguard(monkeypatch: pytest.MonkeyPatch) -> None:
    """Real gateways and a real client keep all promises."""
    if why := devices.why_no_tunnel() or why_no_namespaces():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.cli.demo.scenes.WAIT_S", PATIENCE_S)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", PATIENCE_S)
    result = CliRunner().invoke(main, ["demo", "--wireguard"])
    assert result.exit_code == 0, result.output
    assert "The tunnel survives" in result.output


def test_wireguard_without_its_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The message says what to install, and names nothing that is already installed."""
    monkeypatch.setenv(devices.FORCE_WIREGUARD_GO, "1")
    monkeypatch.setattr(devices, "which", lambda program: None if program.startswith("w") else program)
    result = CliRunner().invoke(main, ["demo", "--wireguard"])
    assert result.exit_code == 1
    assert "run `apt install wireguard-tools wireguard-go` first." in result.output


def test_the_kernel_mode_needs_no_wireguard_go_unless_it_is_forced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "_kernel_has_wireguard", lambda: True)
    monkeypatch.setattr(devices, "which", lambda program: None if program == "wireguard-go" else program)
    monkeypatch.delenv(devices.FORCE_WIREGUARD_GO, raising=False)
    assert devices.why_no_tunnel() == ""
    monkeypatch.setenv(devices.FORCE_WIREGUARD_GO, "1")
    assert devices.why_no_tunnel() == "run `apt install wireguard-go` first"


def test_help_explains_usage() -> None:
    """The help names every form of the demo and explains the exit status."""
    result = CliRunner().invoke(main, ["demo", "--help"])
    assert result.exit_code == 0
    for words in ("--policy terminate", "--strategy sticky", "status 0", "[shared|sticky]", "--wireguard"):
        assert words in result.output


@pytest.mark.parametrize(("kept", "status"), [(True, 0), (False, 1), (None, 6)])
def test_exit_status(monkeypatch: pytest.MonkeyPatch, kept: bool | None, status: int) -> None:
    """One broken promise among others makes the exit status 1, and the table shows it."""

    async def run(_console: Console, strategy: str, policy: str, wireguard: bool) -> list[Promise]:
        assert (strategy, policy, wireguard) == ("sticky", "deny", False)
        return [Promise("first", True, "seen"), Promise("second", kept, "seen too")]

    monkeypatch.setattr(command, "_run", run)
    result = CliRunner().invoke(main, ["demo", "--strategy", "sticky"])
    assert result.exit_code == status
    assert ("NO" in result.output) is (kept is False)
    assert ("not checked" in result.output) is (kept is None)


async def test_failed_scene() -> None:
    """A scene that cannot continue counts as a broken promise. The promises before it stay in the table."""

    class Failing(Demo):
        def scenes(self) -> Any:
            return (self.good, self.bad, self.never)

        async def good(self) -> None:
            self.note("good", True, "seen")

        async def bad(self) -> None:
            raise DemoFailed("waited in vain")

        async def never(self) -> None:
            raise AssertionError("a scene after the failed one")

    stage = Failing(FakeCluster({}), str, str)  # type: ignore[arg-type]
    promises = await stage.run()
    assert [(kept, evidence) for _, kept, evidence in promises[:2]] == [(True, "seen"), (False, "waited in vain")]


@pytest.mark.parametrize(("problem", "calls"), [("unavailable: NO_QUORUM", 2), ("outcome unknown: TIMEOUT", 1)])
async def test_only_a_refused_command_is_repeated(monkeypatch: pytest.MonkeyPatch, problem: str, calls: int) -> None:
    """A busy machine may start an election at any time."""
    run = Mock(side_effect=[CommandError(f"`raftstore` failed: raftstore: {problem}"), "done"])
    monkeypatch.setattr("raftstore.cli.demo.scenes.run", run)
    demo = WireguardDemo(Mock(), str, str)
    with contextlib.suppress(CommandError):
        assert await demo.operate("wireguard", "add", "alice") == "done"
    assert run.call_count == calls


async def test_progress_does_not_hide_why_a_command_failed(monkeypatch):
    said = "3 sessions still have to move\nraftstore: unavailable: NO_QUORUM\n"
    endings = [Mock(returncode=3, stdout="", stderr=said), Mock(returncode=0, stdout="done", stderr="")]
    monkeypatch.setattr("subprocess.run", Mock(side_effect=endings))
    assert await WireguardDemo(Mock(), str, str).operate("drain") == "done"


async def test_asking_for_the_gateway_outlasts_an_election() -> None:
    get = AsyncMock(side_effect=[Unavailable(Reason.NO_QUORUM, "no leader"), Mock(owner="vpn-2")])
    cluster = Mock(clients={"vpn-1": Mock(get=get)}, running=lambda: ["vpn-1"])
    assert await WireguardDemo(cluster, str, str)._gateway() == "vpn-2"


# --- a slow machine --------------------------------------------------------------------------------------------------
class Scripted(Demo):
    """Each play of its only scene notes the next list of verdicts. An exception in that list is raised."""

    def __init__(self, *plays):
        self.titles = []
        super().__init__(Mock(running=list, wait_ready=AsyncMock()), str, self.titles.append)
        self.plays = list(plays)

    def scenes(self):
        return (self.scene,)

    async def scene(self):
        self.title("A scene")
        for step in self.plays.pop(0):
            if isinstance(step, Exception):
                raise step
            self.note("a promise", step, "seen")

    async def verdicts(self):
        *of_the_scene, _of_the_watcher = await self.run()
        return [promise.kept for promise in of_the_scene]


@pytest.mark.parametrize(
    "miss",
    [
        None,
        Unavailable(Reason.NO_QUORUM),
        Rejected(Reason.REQUEST_EXPIRED),
        CommandError("`raftstore drain` failed: raftstore: outcome unknown: DEADLINE_PASSED"),
    ],
)
async def test_an_inconclusive_scene_is_repeated(miss):
    demo = Scripted([True, miss], [True, True])
    assert await demo.verdicts() == [True, True]
    assert demo.titles == ["A scene"]


async def test_a_scene_that_is_always_disturbed_accuses_nobody():
    demo = Scripted(*[[Unavailable(Reason.LEASE_LOST)]] * PLAYS_MAX)
    assert await demo.verdicts() == [None]
    assert not demo.plays


async def test_a_repetition_never_hides_a_broken_promise():
    assert await Scripted([False, Unavailable(Reason.NO_QUORUM)], [True, True]).verdicts() == [False, None]


async def test_a_wrong_rejection_is_not_blamed_on_the_machine():
    assert await Scripted([Rejected(Reason.SESSION_NOT_FOUND)], [True]).verdicts() == [False]


async def test_a_disturbed_scene_restarts_the_node_that_it_killed():
    demo = Scripted()
    with pytest.raises(Unavailable):
        async with demo.killed("vpn-2"):
            raise Unavailable(Reason.NO_QUORUM)
    demo.cluster.start.assert_called_once_with("vpn-2")


# --- WireGuard's evidence --------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("arrived", "failure", "kept"),
    [(b"data", None, True), (b"dada", None, False), (b"data", ConnectionResetError(), False)],
)
async def test_a_download_must_end_intact(arrived, failure, kept):
    demo = WireguardDemo(Mock(), str, str)
    task = asyncio.create_task(AsyncMock(side_effect=failure)())
    demo._download = Mock(Download, task=task, size=4, sent=hashlib.sha256(b"data"), arrived=hashlib.sha256(arrived))
    await demo.end()
    assert [promise.kept for promise in demo.promises] == [kept]


@pytest.mark.parametrize(
    ("owners", "is_served"),
    [
        ([("vpn-2", "TRANSFER")], True),
        ([("vpn-2", "TRANSFER"), ("vpn-1", "AUTOMATIC_FAILOVER")], None),  # vpn-2 has lost its lease.
        ([("vpn-2", "AUTOMATIC_FAILOVER"), ("vpn-1", "TRANSFER")], False),
        ([("vpn-1", "AUTOMATIC_FAILOVER")], False),
    ],
)
async def test_only_a_lost_lease_excuses_another_gateway(owners, is_served):
    demo = WireguardDemo(Mock(running=lambda: ["vpn-1"]), str, str)
    demo._gateway = AsyncMock(return_value=owners[-1][0])
    events = [{"event": "OwnerChanged", "owner": owner, "reason": reason} for owner, reason in owners]
    demo.events_of = AsyncMock(return_value=events)
    assert await demo._is_served_by("vpn-2") is is_served


# --- the watcher -----------------------------------------------------------------------------------------------------
class FakeCluster:
    """Fake nodes that report their session epoch from a script."""

    def __init__(self, owned: dict[str, Callable[[], int | None]]) -> None:
        self._owned = owned
        self.clients = {node_id: self._Client(answer) for node_id, answer in owned.items()}

    def running(self) -> list[str]:
        return list(self._owned)

    class _Client:
        def __init__(self, answer: Callable[[], int | None]) -> None:
            self._answer = answer

        async def owned_epoch(self, _session_id: str) -> int | None:
            return self._answer()


def answers(*values: int | None) -> Callable[[], int | None]:
    """Returns each value once, and then the last one forever."""
    left = list(values)
    return lambda: left.pop(0) if len(left) > 1 else left[0]


@pytest.mark.parametrize(
    ("first", "second", "seen"),
    [
        (answers(1), answers(2), True),
        (answers(1, None), answers(2), False),  # The session was handed over between the two queries.
        (answers(1), answers(None), False),
    ],
)
async def test_watcher(first: Callable[[], int | None], second: Callable[[], int | None], seen: bool) -> None:
    """The watcher notices two owners at the same moment. A handover between its queries does not count."""
    watcher = Watcher(FakeCluster({"vpn-1": first, "vpn-2": second}))  # type: ignore[arg-type]
    await watcher.look("alice")
    assert bool(watcher.overlaps) is seen
    assert watcher.checks == 1


@pytest.mark.parametrize(
    "nodes",
    [
        {"vpn-1": answers(None), "vpn-2": answers(None)},
        {"vpn-1": answers(1), "vpn-2": Mock(side_effect=Unavailable(Reason.NODE_STOPPING))},
    ],
)
async def test_a_watcher_that_could_compare_nothing_confirms_nothing(nodes):
    watcher = Watcher(FakeCluster(nodes))
    await watcher.look("alice")
    assert watcher.verdict().kept is None
