"""Runs the programs in examples/ and compares their output with what readers are told to expect."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore.testing.child import python_environment

EXAMPLES = Path(__file__).parents[2] / "examples"
SAID = {  # Each is a regular expression.
    # Either gateway may go first. Neither serves the client before the previous one has released it.
    "gateway.py": r"""(vpn-\d) serves alice at 10.0.0.7, epoch \d+
\1 has released alice
(?!\1)((vpn-\d) serves alice at 10.0.0.7, epoch \d+
\3 has released alice
)+""",
    "first_steps.py": """\
vpn-1 serves alice: True
vpn-1 serves alice: False \\(MOVED\\)
vpn-2 serves alice: True
vpn-3 refuses a replay: REPLAY_DETECTED
vpn-2 serves alice: True
vpn-2 serves alice: False
""",
    "threads.py": """\
a packet for alice: tunnel-1 forwards it under epoch 1
tunnel-1 is released
a packet for alice: tunnel-1 drops it \\(MOVED\\), tunnel-2 forwards it under epoch 2
tunnel-2 is released
a packet for alice: tunnel-1 drops it \\(MOVED\\), tunnel-2 drops it \\(DETACHED\\)
""",
}


def test_every_example_is_run() -> None:
    """A new program in examples/ needs an entry above. The servers there have their own tests."""
    servers = {"pod_server.py", "tcp_server.py", "web_worker.py"}
    assert {path.name for path in EXAMPLES.glob("*.py")} == {*SAID, *servers}


@pytest.mark.real_clock
@pytest.mark.parametrize("name", SAID)
def test_an_example_does_what_it_says(name: str) -> None:
    """It succeeds and prints nothing else."""
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / name)], capture_output=True, text=True, check=False, env=python_environment()
    )
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(SAID[name], done.stdout), done.stdout
    assert not re.search("may no longer act for .*: (MIGRATION|DRAIN)", done.stderr), (
        "a move is no reason for a warning"
    )


@pytest.mark.parametrize("name", ["alice smith", 'alice"', "alice\\"])
def test_openvpn_refuses_a_client_whose_name_is_not_a_valid_session_id(name: str, tmp_path: Path) -> None:
    """Otherwise the hook would stop another client, whose name is a substring of this one."""
    script, answer = EXAMPLES / "openvpn" / "client-connect", tmp_path / "answer"
    environment = {"PATH": "/usr/bin:/bin", "common_name": name, "client_connect_deferred_file": str(answer)}
    assert subprocess.run([str(script)], check=False, env=environment).returncode == 1
    assert answer.read_text() == "2\n", "a script that ignores the exit status leaves the client waiting"
