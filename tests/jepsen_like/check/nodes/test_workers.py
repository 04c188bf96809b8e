"""Which processes a worker pause hits, and that none of them stays paused."""

import contextlib
import os
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from jepsen_like.check import descendants
from jepsen_like.check.faults import PAUSE
from jepsen_like.check.gateways import home_of
from jepsen_like.check.nodes.cluster import WORKER_PAUSE
from jepsen_like.check.nodes.commands import make_node_subject
from jepsen_like.check.nodes.run import NodeCheck
from jepsen_like.check.nodes.schedule import PAUSES, plan
from jepsen_like.check.subject import DIRECTORY_VARIABLE
from jepsen_like.scratch import scratch_directory
from raftstore.testing.waiting import until, wait_until


def state_of(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@contextlib.contextmanager
def node_that_starts(script, home):
    """Run a script that prints the id of one process that it starts. Yields the ids of the node and of that process."""
    command = ["sh", "-c", f"{script}\nexec sleep 600"]
    environment = {**os.environ, DIRECTORY_VARIABLE: str(home)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as node:
        try:
            started = int(node.stdout.readline())
            wait_until(lambda: Path(f"/proc/{node.pid}/comm").read_text() == "sleep\n")
            yield node.pid, started
        finally:
            os.killpg(node.pid, signal.SIGKILL)


def test_every_second_pause_is_one_of_workers_and_both_come_long_and_short():
    pauses = [(kind, leases > 1) for number in (0, 1) for kind, leases in plan(7, number) if kind in PAUSES]
    assert pauses == [(PAUSE, True), (WORKER_PAUSE, True), (PAUSE, False), (WORKER_PAUSE, False)]


@pytest.mark.parametrize(
    "script",
    ["sleep 600 & echo $!", "(sleep 600 & echo $!)", "env -i sh -c 'echo $$; exec sleep 600' &"],
    ids=["a child", "an orphan", "a child without the environment"],
)
def test_a_pause_hits_the_workers_of_one_node_and_nothing_else(script, tmp_path):
    home = tmp_path / "vpn-1"
    with node_that_starts(script, home) as (node, worker), node_that_starts(script, tmp_path / "vpn-10"):
        assert descendants.pause_descendants(home, node) == {worker}
        wait_until(lambda: state_of(worker) == "T")
        assert descendants.pause_descendants(home, node) == set()  # It must not resume what another one has paused.
        descendants.resume({worker})
        wait_until(lambda: state_of(worker) != "T")


def test_a_child_that_has_exited_is_no_worker(tmp_path):
    with node_that_starts("sleep 600 & echo $!", tmp_path) as (node, child):
        os.kill(child, signal.SIGKILL)
        wait_until(lambda: state_of(child) == "Z")
        assert descendants.running_descendants(tmp_path, node) == set()


async def test_a_check_that_ends_during_a_pause_resumes_the_workers():
    """Without the environment and without its parent, the cleanup does not find this worker."""
    script = "env -i sh -c 'echo $$ > $0; exec sleep 600' {directory}/pid & exec sleep 600"
    subject = make_node_subject(f"sh -c {shlex.quote(script)}", "true", reattach=False, timing={})
    with scratch_directory() as directory:
        check = NodeCheck(subject, directory, seed=1)
        files = [home_of(directory, node) / "pid" for node in check.nodes.node_ids]
        try:
            await check.nodes.launch()
            await until(lambda: all(file.exists() and file.read_text() for file in files))
            worker = int(files[0].read_text())
            await check.faults.pause_workers("vpn-1")
            await until(lambda: state_of(worker) == "T")
        finally:
            await check.close()
        try:
            await until(lambda: state_of(worker) != "T")
        finally:
            for file in files:
                os.kill(int(file.read_text()), signal.SIGKILL)
