"""`check --node` passes the example VPN, and refuses what it cannot check."""

import json
import re
import shlex

import pytest
from click.testing import CliRunner

from jepsen_like.check.nodes.cluster import WORKER_PAUSE
from jepsen_like.check.nodes.outcome import LEFT_TO_THE_PROBE, STALE_PINGS_UNCHECKED, WORKERS_UNCHECKED
from jepsen_like.check.nodes.schedule import KINDS
from jepsen_like.cli import main
from tests.jepsen_like.check.nodes.node_checks import NODE, NODE_WITH_WORKERS, PROBE, check


def faults_that_counted(said):
    """Return the kind of each fault, except those that the check had to repeat."""
    return sorted(re.findall(r"^ *[\d.]+ s  (.*) of .*\n(?! *That showed nothing)", said, re.MULTILINE))


@pytest.mark.real_clock
def test_the_example_is_valid_under_each_kind_of_fault(tmp_path):
    status, said = check(tmp_path, "--ping-previous")
    assert status == 0, said
    assert "\nVALID: " in said and re.findall("Not checked: .*", said) == [WORKERS_UNCHECKED, LEFT_TO_THE_PROBE]
    assert faults_that_counted(said) == sorted(KINDS)
    counts = {kind: said.count(f" s  {kind} of ") for kind in KINDS}
    assert all(f"{count} x {kind}" in said for kind, count in counts.items())
    assert f"{4 + sum(counts.values())} added, {sum(counts.values())} ended" in said
    run = tmp_path / "store" / "latest"
    assert json.loads((run / "results.json").read_text())["valid"] is True
    assert "Not checked: values, unknown outcomes" in (run / "index.html").read_text()
    assert "client-9" in (run / "ownership.html").read_text()
    assert re.search(r"serving client-\d", (run / "vpn-1.log").read_text())


@pytest.mark.real_clock
def test_the_example_is_valid_with_two_workers_for_each_node(tmp_path):
    status, said = check(tmp_path, "--ping-previous", node=NODE_WITH_WORKERS)
    assert status == 0, said
    assert "\nVALID: " in said and re.findall("Not checked: .*", said) == [LEFT_TO_THE_PROBE]
    assert faults_that_counted(said) == sorted([*KINDS, WORKER_PAUSE])
    logs = [log.read_text() for log in (tmp_path / "store" / "latest").glob("vpn-?.log")]
    assert max(len(set(re.findall(r"worker (\d+): serving client-", log))) for log in logs) == 2


@pytest.mark.real_clock
def test_the_verdict_says_so_if_no_ping_ever_waited_at_a_paused_node(tmp_path):
    node = f"sh -c {shlex.quote(f'echo $$ > $0.pid; exec {NODE}')} {{address}}"
    unless_paused = 'grep -qs "^State:.T" "/proc/$(cat "$address.pid")/status" && address=127.0.0.1:1'
    probe = f'while read -r verb address; do {unless_paused}; echo "$verb $address"; done | {PROBE}'
    status, said = check(tmp_path, node=node, probe=f"sh -c {shlex.quote(probe)}")
    assert status == 0, said
    assert STALE_PINGS_UNCHECKED in said


@pytest.mark.real_clock
def test_probes_that_share_a_session_get_no_verdict(tmp_path):
    status, said = check(tmp_path, probe=PROBE.replace("{client}", "client-1"))
    assert status == 2, said
    assert "both have the session 'client-1'. Make each one log in as a different user" in said


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--node", "true"], "--node needs --probe"),
        (["--node", "", "--probe", "true"], "--node needs a command"),
        (["--node", "true 'x", "--probe", "true"], "--node is not a valid command line: No closing quotation"),
        (["--node", "./nothing", "--probe", "true"], "--node starts with ./nothing, which is not an executable"),
        (["--node", "true", "--probe", "mine:passes"], "--probe starts with mine:passes, which is not an executable"),
        (["--node", "true {id}", "--probe", "true"], "--node has no placeholder {id}; use {config}, {node}"),
        (["--node", "true", "--probe", "true {node}"], "--probe has no placeholder {node}"),
        (["mine:Gateway", "--node", "true", "--probe", "true"], "--node cannot be combined with a gateway"),
        (["mine:Gateway", "--reattach"], "--reattach requires --node"),
        (["mine:Gateway", "--ping-previous"], "--ping-previous requires --node"),
        (["mine:Gateway", "--allow-new-login"], "--allow-new-login requires --node"),
    ],
)
def test_a_wrong_argument_is_named(words, said):
    result = CliRunner().invoke(main, ["check", *words])
    assert result.exit_code == 254
    assert said in result.output


def test_a_command_that_does_not_start_is_shown_with_its_last_output(tmp_path):
    status, said = check(tmp_path, node="sh -c 'echo there is no {node}.key; exit 1'")
    assert status == 2
    assert re.search(r"COULD NOT CHECK: the process of (vpn-\d) exited unexpectedly.*\nthere is no \1.key", said)
