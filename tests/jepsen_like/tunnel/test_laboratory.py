"""The gateway laboratory detects two gateways that carry one client, and raises no false alarms."""

import io
import itertools
import json
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from rich.console import Console

from jepsen_like.commands import FAIL, UNKNOWN
from jepsen_like.tunnel import command, plot
from jepsen_like.tunnel.command import at_random, for_minutes, table_of
from jepsen_like.tunnel.traffic import longest_gap_ms
from jepsen_like.tunnel.trials import FaultTrial
from jepsen_like.tunnel.watch import Carriers, moves


@pytest.mark.parametrize(
    ("looks", "pairs"),
    [
        ("A+ B- A+ B- A- B+ A- B+", []),  # The client has moved.
        ("A+ B+ A- B+", []),  # It moved between the first two polls.
        ("A+ B+ A+ B-", [("A", "B")]),  # A had it before and after B had it.
        ("A+ C- B+ C- A+", [("A", "B")]),
        ("A+ B+ C+ A+", [("A", "B"), ("A", "C")]),
        ("A+ B- A- B+ A+ B-", []),  # It moved there and back.
    ],
)
def test_two_carriers_are_found(looks: str, pairs: list[tuple[str, str]]) -> None:
    carriers = Carriers()
    for gateway, found in looks.split():
        carriers.add(gateway, {"alice"} if found == "+" else set())
    assert carriers.overlaps == [("alice", *pair) for pair in pairs]


def test_carriers_of_different_clients_are_not_an_overlap() -> None:
    carriers = Carriers()
    for gateway, clients in (("A", "xy"), ("B", "z"), ("A", "xy"), ("B", "yz"), ("A", "xy")):
        carriers.add(gateway, set(clients))
    assert carriers.overlaps == [("y", "A", "B")]
    assert [carriers.of(client) for client in "xyz"] == [{"A"}, {"A", "B"}, {"B"}]


def test_moves_of_packets_are_counted() -> None:
    assert [moves(packets) for packets in ("", "AAA", "AABB", "AABAB")] == [0, 0, 1, 3]


def test_a_silence_counts_when_it_reaches_into_the_time_of_the_fault() -> None:
    times = [1.0, 2.0, 5.0, 6.0, 9.0]
    assert longest_gap_ms(times, 2.5, 5.5) == 3000
    assert longest_gap_ms(times, 5.5, 5.9) == 1000
    assert longest_gap_ms(times, 5.5, 6.5) == 3000
    assert longest_gap_ms([], 0, 1) == 0


def test_a_random_order_has_each_fault_in_each_round_and_can_be_repeated() -> None:
    orders = [list(itertools.islice(at_random("abcdef", seed), 18)) for seed in (1, 1, 2)]
    assert orders[0] == orders[1] != orders[2]
    assert [sorted(orders[0][i : i + 6]) for i in (0, 6, 12)] == [list("abcdef")] * 3


def test_a_slow_start_does_not_use_up_the_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the command would report no overlap without a single trial."""
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(command, "time", clock)
    now_s = 0
    plan = for_minutes("abc", 1)
    now_s = 100
    assert next(plan) == "a"
    now_s = 160
    assert list(plan) == []


def test_the_table_shows_the_longest_of_all_attempts() -> None:
    first = FaultTrial("off", "A", "B", 10, 20, 1, broken=0, last_ms=None, problems=())
    second = replace(first, silent_ms=30, last_ms=40, broken=2)
    other = replace(first, fault="off (keepalived)", later_ms=None)
    shown = io.StringIO()
    Console(file=shown, width=80).print(table_of([first, second, other]))
    rows = [re.split(r" *│ *", line)[1:-1] for line in shown.getvalue().splitlines() if "off" in line]
    assert rows == [
        ["off", "2", "20 ms", "30 ms", "20 ms", "40 ms", "1 ms"],
        ["off (keepalived)", "1", "10 ms", "10 ms", "20 ms", "", ""],
    ]
    assert "2 TCP connections broke" in shown.getvalue()


def test_the_plot_has_each_attempt_in_the_row_of_its_fault() -> None:
    first = FaultTrial("off", "A", "B", 10, 20, 1, broken=0, last_ms=None, problems=())
    [axes] = plot.figure_of([first, replace(first, fault="move", silent_ms=3), replace(first, tcp_silent_ms=40)]).axes
    faults = [label.get_text() for label in axes.get_yticklabels()]
    dots = {line.get_label(): [(faults[round(row)], ms) for ms, row in line.get_xydata()] for line in axes.lines}
    assert dots == {
        "datagrams": [("off", 10), ("move", 3), ("off", 10)],
        "TCP": [("off", 20), ("move", 20), ("off", 40)],
    }


def test_a_run_is_kept_even_if_it_fails(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def run(_opening: object, _plan: object, trials: list[FaultTrial]) -> None:
        trials.append(FaultTrial("off", "A", "B", 10, 20, 1, broken=0, last_ms=None, problems=("A and B had alice",)))

    monkeypatch.setattr(command, "why_no_laboratory", lambda: "")
    monkeypatch.setattr(command, "_run", run)
    assert CliRunner().invoke(command.tunnel_command, ["--store", str(tmp_path)]).exit_code == FAIL
    kept = tmp_path / "tunnel" / "latest"
    assert json.loads((kept / "tunnel.json").read_text())["problems"] == ["off: A and B had alice"]
    assert (kept / "tunnel.png").read_bytes().startswith(b"\x89PNG")
    assert CliRunner().invoke(command.tunnel_command, ["--store", str(tmp_path), "--no-picture"]).exit_code == FAIL
    assert [path.name for path in kept.iterdir()] == ["tunnel.json"]


def test_the_comparison_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "why_no_laboratory", lambda: "")
    monkeypatch.setattr(command, "which", lambda program: None)
    done = CliRunner().invoke(command.tunnel_command, ["--beside", "keepalived"])
    assert (done.exit_code, "apt install keepalived" in done.output) == (UNKNOWN, True)


def test_the_kernel_has_no_process_that_could_hang(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Requesting this fault by name is refused. A run of all faults skips it, and reports that."""
    planned = []

    async def run(opening, plan, trials) -> None:
        planned.extend(plan)

    monkeypatch.setattr(command, "why_no_laboratory", lambda: "")
    monkeypatch.setattr(command, "uses_kernel", lambda: True)
    monkeypatch.setattr(command, "_run", run)
    named = CliRunner().invoke(command.tunnel_command, ["--fault", "hang", "--store", str(tmp_path)])
    assert (named.exit_code, "RAFTSTORE_WIREGUARD_GO=1" in named.output, planned) == (UNKNOWN, True, [])
    every = CliRunner().invoke(command.tunnel_command, ["--store", str(tmp_path)])
    assert (every.exit_code, "RAFTSTORE_WIREGUARD_GO=1" in every.output) == (0, True)
    assert set(planned) == command.FAULTS.keys() - {"hang", "rehash", "stall"}


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--mode balanced --fault move", "It supports kill, crash, off, pause, rehash,"),
        ("--mode floating --fault outer", "does not support the fault outer"),
        ("--fault rehash", "does not support the fault rehash"),
        ("--mode balanced --network lan", "Use routed or translating"),
        ("--mode floating --network lan --announce-delay 5", "--network routed"),
        ("--mode floating --check-every 100", "--mode balanced"),
    ],
)
def test_options_that_do_not_fit_the_mode_are_refused(options: str, advice: str) -> None:
    done = CliRunner().invoke(command.tunnel_command, options.split())
    assert (done.exit_code, advice in done.output) == (UNKNOWN, True)
