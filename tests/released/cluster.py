"""A cluster of real processes, in which each node and each command can come from another source tree."""

import contextlib
import json
import random
import shutil
import socket
import tomllib
from typing import NamedTuple

from raftstore.local import temporary_directory
from raftstore.members import HOLD_VARIABLE, WITNESS
from raftstore.testing.child import ChildProcess
from raftstore.testing.processes import ProcessCluster
from raftstore.wireguard.clients.keys import new_key
from tests.released.api import PATIENCE_S, Api, until
from tests.released.trees import environment

PORT_BLOCKS = range(24_000, 30_000, 10)  # below the kernel's ephemeral port range
LOG_SHOWN_CHARS = 2_000
# Long timeouts keep a busy machine from disturbing the cluster. Small files quickly yield several of each kind.
SETTINGS = """
[timing]
election_timeout_min_ms = 1500
election_timeout_max_ms = 2500
lease_ttl_ms = 6000
loop_stall_max_ms = 30000
op_timeout_ms = 20000

[sessions]
reattach_window_ms = 3600000
freeze_timeout_ms = 3600000

[storage]
wal_segment_bytes = 2097152
snapshot_every_entries = 600
disk_free_min_bytes = 0

[audit]
file_bytes_max = 65536
files_max = 1000
"""
SHORT_LEASE_MS = 3_000  # the longest that SETTINGS allow
WIREGUARD = """
[wireguard]
address = "198.51.100.10"
clients = ["192.0.2.128/25", "2001:db8::100/120"]
"""


class Ending(NamedTuple):
    """The result of a command."""

    status: int
    stdout: str
    stderr: str

    def values(self):
        """Return the JSON values at the start of stdout."""
        found, rest = [], self.stdout.strip()
        while rest.startswith(("{", "[")):
            value, end = json.JSONDecoder().raw_decode(rest)
            found.append(value)
            rest = rest[end:].strip()
        return found


class Cluster(ProcessCluster):
    """The cluster that a tree's `raftstore init` creates from these arguments. The `with` block cleans it up."""

    def __init__(self, tree, *init_arguments):
        self.enter = {}  # for each node, the command prefix that runs it on another host
        with contextlib.ExitStack() as cleanup:
            self.directory = temporary_directory()
            cleanup.callback(shutil.rmtree, self.directory)
            self.base_port = cleanup.enter_context(_port_block())
            self.run(tree, "init", ".", "--base-port", self.base_port, *init_arguments)
            self._cleanup = cleanup.pop_all()
        self.config = self.directory / "cluster.conf"
        written = tomllib.loads(self.config.read_text())
        if "timing" not in written:
            self.config.write_text(self.config.read_text() + SETTINGS)
        self.is_sticky = written["strategy"] == "sticky"
        self.ids = [node["id"] for node in written["node"]]
        self.owners = [node["id"] for node in written["node"] if node.get("role") != WITNESS]
        super().__init__(self.ids, self.directory)
        self.api = {node_id: Api(node_id, f"{self.directory}/run/{node_id}.sock") for node_id in self.ids}

    def __enter__(self):
        return self

    def __exit__(self, _kind, problem, _traceback):
        with self._cleanup:
            self.kill(*self.processes)
            if problem is not None:
                for node_id in self.processes:  # pytest shows this if the test fails
                    print(f"The log of {node_id} ends with:\n{self.log(node_id)[-LOG_SHOWN_CHARS:]}")

    # --- commands ----------------------------------------------------------------------------------------------------
    def run(self, tree, *arguments):
        """Run a command that has to succeed, and return its stdout."""
        ended = tree.raftstore(*arguments, cwd=self.directory)
        line = " ".join(map(str, arguments))
        assert ended.returncode == 0, f"`raftstore {line}` of {tree.name} fails:\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def type(self, tree, lines):
        """Run these command lines, and return the result of each."""
        return [Ending(*ending) for ending in tree.ask("typed_commands.py", lines, cwd=self.directory)]

    def use_short_lease(self, tree):
        """Enable the short lease, which needs protocol level 3."""
        self.run(tree, "config", "set", "timing.short_lease_ms", SHORT_LEASE_MS)

    def write_gateways_conf(self):
        """Write gateways.conf, with which `raftstore wireguard` keeps its clients in nodes that are not gateways."""
        (self.directory / "server.key").write_text(new_key())
        (self.directory / "gateways.conf").write_text(self.config.read_text() + WIREGUARD)

    # --- processes ---------------------------------------------------------------------------------------------------
    def start(self, tree, *node_ids, hold=None):
        """Start these nodes, and return before they are ready. `hold` is a protocol level to hold them at."""
        variables = [] if hold is None else ["env", f"{HOLD_VARIABLE}={hold}"]
        for node_id in node_ids:
            self.spawn(node_id, [*variables, *tree.command("raftstore", "run", "--node", node_id)])

    def replace(self, tree, *node_ids, hold=None):
        """Kill each of these nodes in turn, and wait until it is ready again with the code of this tree."""
        for node_id in node_ids:
            self.kill(node_id)
            self.start(tree, node_id, hold=hold)
            self.wait_ready(node_id)

    def spawn(self, node_id, command):
        """Start a process for this node. Unlike with `start_process`, this checkout is not on its path."""
        in_directory = ["env", "--chdir", self.directory]  # Entering a host changes the working directory.
        command = [*self.enter.get(node_id, ()), *in_directory, *command]
        self.processes[node_id] = ChildProcess(command, log=self.log_path(node_id), env=environment())

    def begin(self, tree, hold=None):
        """Start all nodes of a new cluster, and wait until they are ready."""
        self.start(tree, *self.ids, hold=hold)
        self.bootstrap()

    def bootstrap(self):
        """Bootstrap a new cluster whose nodes have been started, and wait until they are ready."""
        self.wait_for("/livez", *self.ids)
        if not self.is_sticky:
            answer = self.api[self.ids[0]].decided("POST", "/v1/bootstrap", {})
            assert answer.status in (200, 404), f"the bootstrap fails: {answer.text}"  # A release may need none.
        self.wait_ready(*self.owners)

    def stop(self, *node_ids):
        """Shut these nodes down gracefully."""
        for node_id in node_ids:
            self.processes[node_id].terminate()
        for node_id in node_ids:
            assert self.processes[node_id].wait(PATIENCE_S) == 0, f"{node_id} fails: {self.last_words(node_id)}"

    # --- polling and waiting -----------------------------------------------------------------------------------------
    def last_words(self, node_id):
        return self.log(node_id).strip().rpartition("\n")[2]

    def check_running(self, *node_ids):
        for node_id in node_ids:
            assert self.is_running(node_id), f"{node_id} has ended: {self.last_words(node_id)}"

    def wait_for(self, path, *node_ids):
        """Wait until these nodes answer a health check with 200. Fail immediately if one of them exits."""

        def all_answer():
            self.check_running(*node_ids)
            return all(self.api[node_id].call("GET", path).status == 200 for node_id in node_ids)

        until(all_answer, f"{path} of {', '.join(node_ids)} answers 200")

    def wait_ready(self, *node_ids):
        self.wait_for("/readyz", *node_ids)

    def level(self):
        """Return the protocol level at the first node, which is 0 for a release without levels."""
        return self.api[self.ids[0]].must("GET", "/v1/status").get("level", 0)

    def wait_level(self, level, *node_ids):
        """Wait until these nodes, or else all, have applied this protocol level."""
        apis = [self.api[node_id] for node_id in node_ids or self.ids]
        until(lambda: all(api.status().get("level") == level for api in apis), f"the protocol level is {level}")

    def remarks(self, tree):
        """Return the notes of `raftstore status` as one text."""
        return "\n".join(json.loads(tree.raftstore("status", "-o", "json", cwd=self.directory).stdout)["notes"])

    def make_leader(self, node_id):
        """Transfer the leadership to this node, and wait until all nodes are ready."""
        self.transfer_leadership(node_id)
        self.wait_ready(*self.ids)

    def transfer_leadership(self, node_id):
        """Return when this node leads."""

        def leads():
            self.check_running(node_id)
            leader = self.api[node_id].status().get("leader")
            if leader not in (None, node_id):
                self.api[leader].call("POST", "/v1/leader/transfer", {"to": node_id})
            return leader == node_id

        until(leads, f"{node_id} leads")


@contextlib.contextmanager
def _port_block():
    """Yield the first of several consecutive free ports, as `init` needs. The block's last port marks it as taken."""
    for first in random.sample(PORT_BLOCKS, len(PORT_BLOCKS)):
        *ports, mark = range(first, first + PORT_BLOCKS.step)
        try:
            held = socket.create_server(("127.0.0.1", mark))
        except OSError:
            continue
        with held:
            if all(map(_is_free, ports)):
                yield first
                return
    raise OSError(f"no ports are free in {PORT_BLOCKS}")


def _is_free(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0
