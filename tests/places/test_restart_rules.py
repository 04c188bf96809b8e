"""The image's entry point follows the restart rules of the systemd unit. A script stands in for the node."""

import contextlib
import os
import select
import signal
import subprocess

import pytest

from tests.wireguard.documented import ROOT

pytestmark = pytest.mark.real_clock

PATIENCE_S = 60
NAMES = ("HUP", "USR1", "USR2", "QUIT")
REPORTS_SIGNALS = f"""
    for name in {" ".join(NAMES)}; do trap "echo $name" $name; done
    trap 'exit 0' TERM INT
    echo ready
    while true; do sleep 0.05; done
"""
# Like `raftstore install`, this refuses to run twice at once, and writes its record before the other files.
UNPACKS_SLOWLY = """
    cd "$(dirname "$0")"
    [ "$1" = install ] || { cat node/cluster.conf; exit 75; }
    mkdir busy || exit 1
    touch node/installed.json
    echo unpacking >&2
    until [ -e go-on ]; do sleep 0.05; done
    [ -e node/cluster.conf ] || echo complete >node/cluster.conf
    rmdir busy
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts the entry point, with a script as its node."""
    (tmp_path / "node").mkdir()
    (tmp_path / "node" / "installed.json").touch()
    entry_point = (ROOT / "deploy/entrypoint").read_text().replace("/tmp/raftstore", f"{tmp_path}/node")
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RAFTSTORE_BUNDLE": f"{tmp_path}/bundle"}

    def kill(process):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def start(node, *arguments):
        for name, script in {"raftstore": node, "python": "echo vpn-1; echo --drain"}.items():
            (tmp_path / name).unlink(missing_ok=True)  # A running shell may still be reading it.
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
        # A test run in the background ignores some signals, and a shell cannot trap those.
        command = ["env", "--default-signal", "bash", "-c", entry_point, "entrypoint", *arguments]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = stack.enter_context(subprocess.Popen(command, env=environment, start_new_session=True, **streams))
        stack.callback(kill, process)
        return process

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize(("node", "status"), [("exit 75", 75), ("kill -KILL $$", 137), ("kill -HUP $$", 129)])
def test_the_container_exits_if_systemd_would_restart_the_node(start, node, status):
    assert start(node).wait(PATIENCE_S) == status


@pytest.mark.parametrize("status", [0, 1, 2])
def test_after_a_final_exit_the_container_stays_until_it_is_stopped(start, tmp_path, status):
    entry_point = start(f"exit {status}")
    assert f"status {status}, and stays down" in entry_point.stdout.readline()
    assert (tmp_path / "node.down").exists()
    entry_point.send_signal(signal.SIGHUP)
    with pytest.raises(subprocess.TimeoutExpired):
        entry_point.wait(0.2)
    entry_point.terminate()
    assert entry_point.wait(PATIENCE_S) == status


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
def test_signals_reach_the_node(start, stop):
    entry_point = start(REPORTS_SIGNALS)
    assert entry_point.stdout.readline() == "ready\n"
    for name in NAMES:
        entry_point.send_signal(signal.Signals[f"SIG{name}"])
        assert entry_point.stdout.readline() == f"{name}\n"
    entry_point.send_signal(stop)
    assert entry_point.wait(PATIENCE_S) == 0


def test_the_node_gets_the_options_of_install_and_those_of_the_container(start):
    entry_point = start('echo "$@"; exit 75', "--no-gate")
    assert entry_point.stdout.read() == "run --config /etc/raftstore/cluster.conf --node vpn-1 --drain --no-gate\n"


@pytest.mark.parametrize(
    ("earlier", "later"),
    [(["status"], []), ([], ["status"]), (["status"], ["status"])],
    ids=["command and node", "node and command", "two commands"],
)
def test_an_entry_point_waits_while_another_unpacks_the_bundle(start, tmp_path, earlier, later):
    (tmp_path / "bundle").touch()
    (tmp_path / "node" / "installed.json").unlink()
    first = start(UNPACKS_SLOWLY, *earlier)
    assert first.stdout.readline() == "unpacking\n"
    second = start(UNPACKS_SLOWLY, *later)
    has_output, _, _ = select.select([second.stdout], [], [], 0.5)
    assert not has_output, second.stdout.readline()

    (tmp_path / "go-on").touch()
    assert (first.wait(PATIENCE_S), second.wait(PATIENCE_S)) == (75, 75)
    assert first.stdout.read() == "complete\n"
    assert second.stdout.read() == ("complete\n" if later else "unpacking\ncomplete\n")
