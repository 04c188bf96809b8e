"""The benchmark against a plain server: how it counts losses, and that it can run a row."""

import asyncio
import contextlib
import json
import select
import time
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from jepsen_like.commands import UNKNOWN
from jepsen_like.store import write_json
from jepsen_like.tunnel.command import tunnel_command
from jepsen_like.tunnel.losses import command, trial
from jepsen_like.tunnel.losses.clients import SINK, TrafficPattern
from jepsen_like.tunnel.losses.counting import Loss, Request, moves, outages
from jepsen_like.tunnel.losses.long_link import LongLink
from jepsen_like.tunnel.losses.network import OUTER, LossesNetwork, address_of, port_of
from jepsen_like.tunnel.losses.results import RESULT_NAME, RowResult, markdown
from jepsen_like.tunnel.losses.rows import ROWS
from jepsen_like.tunnel.losses.sites import Layout, timing_for
from jepsen_like.tunnel.user import received, udp, why_no_laboratory
from raftstore.config.timings import DEDICATED, GATEWAY_DEFAULT
from raftstore.testing.files import write_config

RESULT = RowResult(
    row="holder-off",
    what="The holder loses power.",
    watch_s=45,
    cluster=Loss(2.4, is_still_down=False, broken=1, outages=[[(0.1, 2.5)]]),
    plain=Loss(44.9, is_still_down=True, broken=3, outages=[[(0.1, 45)]]),
    moves=1,
    holders=[(0, "vpn-1"), (2.5, "vpn-2")],
    started_at="",
    level=4,
    resolver_answers=0,
)


def requests(pattern: str) -> list[Request]:
    """One character for each second from 100 on: answered (+), lost (-), answered too late (~), or not sent."""
    delays_s = {"+": 0.9, "~": 1.1}
    return [
        Request(at_s, at_s + delays_s[mark] if mark in delays_s else None)
        for at_s, mark in enumerate(pattern, 100)
        if mark != " "
    ]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("++++++", []),
        ("+--+-+", [(1, 3), (4, 5)]),
        ("+-~~++", [(1, 4)]),  # WireGuard has queued two requests during a handshake.
        ("+++---", [(3, 6)]),
        ("   -++", [(3, 4)]),  # An idle client loses nothing before it asks.
        ("+-  ++", [(1, 4)]),  # The sender was starved during the outage.
        ("+    +", []),
        ("++++++--", []),  # The row is over.
        ("+++++--+", [(5, 6)]),
    ],
)
def test_an_outage_lasts_from_a_lost_request_to_the_next_answered_one(pattern, expected) -> None:
    assert outages(requests(pattern), 100, 106) == expected


def test_what_is_lost_before_the_row_starts_does_not_count() -> None:
    assert outages(requests("--+--+"), 104, 106) == [(0, 1)]


def test_the_client_that_lost_most_counts_with_all_its_outages() -> None:
    assert Loss.of([[(0, 4)], [(1, 4), (10, 12.5)], []], broken=0, watch_s=45).lost_s == 5.5


@pytest.mark.parametrize(
    ("outage", "is_still_down"), [((0, 45), True), ((40, 45), True), ((44, 45), False), ((0, 44), False)]
)
def test_clients_are_still_down_if_one_has_lost_the_last_seconds(outage, is_still_down) -> None:
    assert Loss.of([[], [outage]], broken=0, watch_s=45).is_still_down is is_still_down


def test_a_time_without_a_holder_is_not_a_move() -> None:
    assert moves(["vpn-1", None, "vpn-1"]) == 0
    assert moves(["vpn-1", None, "vpn-2", "vpn-1"]) == 2


def test_the_table_marks_clients_that_have_not_recovered() -> None:
    assert (
        markdown([RESULT]).splitlines()[2] == "| `holder-off` | The holder loses power. | 2.4 | 45, down | 1 | 3 | 1 |"
    )


def test_each_row_takes_its_steps_in_order_and_wakes_its_clients_before_it_ends() -> None:
    for row in ROWS.values():
        times_s = [at_s for at_s, _ in row.steps]
        assert times_s == sorted(times_s), row.name
        assert max(*times_s, *(habit.wakes_s for habit in row.clients)) < row.watch_s, row.name


@pytest.mark.parametrize("short_lease_ms", [500, 2_000, 5_000])
def test_each_short_lease_gives_a_valid_timing(short_lease_ms: int, tmp_path: Path) -> None:
    nodes = {"vpn-1": {"peer": "127.0.0.1:7400"}}
    config = write_config(tmp_path / "cluster.conf", nodes, takeover="auto", timing=timing_for(short_lease_ms))
    assert config.timing.short_lease_ms == short_lease_ms


@pytest.mark.parametrize(
    ("options", "timing"), [("", GATEWAY_DEFAULT), ("--timing dedicated", DEDICATED), ("--short-lease 500", DEDICATED)]
)
def test_the_timing_is_that_of_init_unless_another_is_chosen(options, timing, monkeypatch, tmp_path: Path) -> None:
    given = []
    monkeypatch.setattr(command, "why_no_laboratory", lambda: "")
    monkeypatch.setattr(command, "_run_rows", lambda _names, _jobs, _directory, arguments: given.extend(arguments))
    CliRunner().invoke(tunnel_command, f"losses {options} --store {tmp_path}")
    assert json.loads(given[0]).items() >= timing.keys.items()


def test_a_row_that_fails_is_named_and_the_others_are_kept(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def run_rows(_names, _jobs, directory: Path, _arguments) -> None:
        (directory / RESULT.row).mkdir()
        write_json(directory / RESULT.row / RESULT_NAME, asdict(RESULT))

    monkeypatch.setattr(command, "why_no_laboratory", lambda: "")
    monkeypatch.setattr(command, "_run_rows", run_rows)
    done = CliRunner().invoke(tunnel_command, f"losses --row holder-off --row one-way --store {tmp_path}")
    assert (done.exit_code, "one-way could not be measured" in done.output) == (UNKNOWN, True)
    kept = tmp_path / "losses" / "latest"
    assert (kept / "losses.txt").read_text() == markdown([RESULT])
    summary = json.loads((kept / "losses.json").read_text())
    assert (summary["failed"], [row["cluster"]["lost_s"] for row in summary["rows"]]) == (["one-way"], [2.4])


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--mode shared losses", "Put them after its name"),
        ("losses --installation nowhere", "not a virtual environment"),
        ("losses --timing busy --short-lease 2s", "only one of them"),
    ],
)
def test_options_that_cannot_work_are_refused(words: str, advice: str) -> None:
    done = CliRunner().invoke(tunnel_command, words)
    assert (done.exit_code, advice in done.output) == (UNKNOWN, True)


@pytest.mark.real_clock
@pytest.mark.parametrize("loss", [0.0, 1.0])
def test_a_long_link_delays_frames_or_loses_them(loss: float) -> None:
    if why := why_no_laboratory() or ("" if Path("/dev/net/tun").exists() else "there is no /dev/net/tun"):
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(contextlib.closing(LossesNetwork(2)))
        stack.callback(LongLink(net.switch, port_of(2, OUTER), OUTER, 120, loss).close)
        near, far = (stack.enter_context(udp(net.gateways[n - 1], address_of(n, OUTER))) for n in (1, 2))
        for _ in range(2):  # The first datagram also waits for ARP.
            sent_s = time.monotonic()
            near.sendto(b"hello", far.getsockname())
            assert bool(select.select([far], [], [], 0.4 if loss else 60)[0]) == (not loss)
            assert time.monotonic() - sent_s >= 0.06
            received(far)


@pytest.mark.real_clock
@pytest.mark.parametrize("masquerades", [False, True], ids=["proxy-arp", "nat"])
def test_a_power_failure_stops_the_plain_server_and_moves_the_virtual_ip(masquerades: bool, tmp_path: Path) -> None:
    if why := why_no_laboratory():
        pytest.skip(why)
    habits = (TrafficPattern(), TrafficPattern(wakes_s=8, is_late=True), TrafficPattern(wakes_s=8, also_sends_to=SINK))
    row = replace(ROWS["holder-off"], clients=habits, layout=Layout(masquerades=masquerades), watch_s=16)
    result = asyncio.run(trial.run(row, tmp_path, timing_for(2_000), settle_s=0))

    assert result.plain.is_still_down
    active, late, one_way = ([round(at_s) for at_s in client[-1]] for client in result.plain.outages)
    assert (active[1], late[1], one_way[1]) == (16, 16, 16)
    assert max(active[0], one_way[0]) < 8 <= late[0]

    assert not result.cluster.is_still_down
    assert 0 < result.cluster.lost_s < result.plain.lost_s
    assert result.moves == 1
    assert bool(result.cluster.broken) == masquerades  # NAT changes the source address of a connection.
    assert "has announced it" in (tmp_path / f"{result.holders[-1][1]}.log").read_text()
