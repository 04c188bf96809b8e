"""On systems other than Linux, the operator's commands work, and anything that needs a node refuses in one line.

No Mac runs these tests. They simulate one: `sys.platform` says "darwin", and Python lacks the names that only Linux
has.
"""

import asyncio
import errno
import fcntl
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftstore.system import platform
from raftstore.system.atomic_files import write_atomically
from raftstore.system.disk import OsDisk
from raftstore.testing.child import python_environment
from raftstore.testing.processes import LocalProcesses

IMITATION = """
import asyncio, ctypes, os, socket, sys, sysconfig, time, urllib.request, uuid, zoneinfo
sysconfig.get_config_vars()
for module, names in (
    (time, "CLOCK_BOOTTIME"),
    (os, "fdatasync posix_fallocate posix_fadvise memfd_create pidfd_open pipe2 O_PATH O_TMPFILE sched_getaffinity"),
    (socket, "TCP_KEEPIDLE SO_PEERCRED SO_BINDTODEVICE SOCK_NONBLOCK SOCK_CLOEXEC AF_PACKET AF_NETLINK NETLINK_ROUTE"),
    (socket, "PACKET_OTHERHOST PACKET_OUTGOING"),
):
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count
sys.platform = "darwin"
"""
WITHOUT_GIL = "import sys; sys._is_gil_enabled = lambda: False; "
COMMAND = "from raftstore.__main__ import run; run()"
NODE = "from raftstore import ClusterConfig, Node; Node(ClusterConfig.load('cluster.conf'), 'vpn-1')"
WORKER = "from raftstore import WorkerHost; WorkerHost('none.sock')"
F_FULLFSYNC = 51


def python(code, *arguments, cwd, **variables):
    command = [sys.executable, "-c", code, *arguments]
    environment = python_environment() | variables
    return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=120)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The directory that `init` has written on the simulated Mac. The paths of its sockets are too long to bind."""
    directory = tmp_path_factory.mktemp("mac") / ("deep" * 25)
    done = python(IMITATION + COMMAND, "init", directory, cwd=directory.parent)
    assert done.returncode == 0, done.stderr
    return directory


def test_all_commands_and_public_names_can_be_imported(tmp_path):
    code = "from raftstore import *; from raftstore.cli.main import COMMANDS; [each.load() for each in COMMANDS]"
    assert python(IMITATION + code, cwd=tmp_path).stderr == ""


def test_an_operator_writes_bundles(tmp_path):
    hosts = [word for number in "123" for word in ("--host", f"192.0.2.{number}")]
    assert python(IMITATION + COMMAND, "init", "gw", *hosts, cwd=tmp_path).returncode == 0
    (tmp_path / "gw" / "vpn-2.bundle").unlink()
    (only_line,) = python(IMITATION + COMMAND, "bundle", cwd=tmp_path / "gw").stderr.splitlines()
    assert "update your second copy" in only_line
    assert (tmp_path / "gw" / "vpn-2.bundle").exists()


@pytest.mark.real_clock
async def test_an_operator_saves_a_snapshot_of_a_node_on_linux(tmp_path):
    async with LocalProcesses(1) as nodes:
        for command in ("session create alice --ttl 1h --node vpn-1", f"snapshot save {tmp_path}/a.snap"):
            done = await asyncio.to_thread(python, IMITATION + COMMAND, *command.split(), cwd=nodes.directory)
            assert done.returncode == 0, done.stderr
    assert python(IMITATION + COMMAND, "snapshot", "inspect", "a.snap", cwd=tmp_path).returncode == 0


def test_a_socket_with_a_long_path_is_only_unreachable(cluster):
    done = python(IMITATION + COMMAND, "session", "get", "alice", "--node", "vpn-1", cwd=cluster)
    assert done.returncode == 1 and "Nothing was sent" in done.stderr and "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "command", ["run --node vpn-1", "demo", "doctor", "install --dry-run missing.bundle", "uninstall --dry-run"]
)
def test_a_command_for_a_nodes_machine_refuses_in_one_line(cluster, command):
    done = python(IMITATION + COMMAND, *command.split(), cwd=cluster)
    [line] = done.stderr.splitlines()
    assert line.startswith("raftstore: a node needs Linux, and this system is darwin")
    assert (done.returncode, done.stdout) == (2, "")


def test_an_embedded_node_refuses(cluster):
    assert "a node needs Linux" in python(IMITATION + NODE, cwd=cluster).stderr.splitlines()[-1]


def test_a_node_refuses_msgpack_in_pure_python(cluster):
    """Threads share packers, so the nodes of one process would diverge."""
    last_line = python(NODE, cwd=cluster, MSGPACK_PUREPYTHON="1").stderr.splitlines()[-1]
    assert "C extension of msgpack" in last_line and "MSGPACK_PUREPYTHON" in last_line


@pytest.mark.parametrize("program", [NODE, WORKER], ids=["node", "worker"])
def test_nothing_serves_without_the_gil(cluster, program):
    last_line = python(WITHOUT_GIL + program, cwd=cluster).stderr.splitlines()[-1]
    assert "needs the GIL" in last_line and "PYTHON_GIL=1" in last_line


def test_a_gil_that_only_an_import_has_enabled_is_not_enough(monkeypatch):
    free_threaded = SimpleNamespace(_is_gil_enabled=lambda: True, flags=SimpleNamespace(gil=None))
    monkeypatch.setattr(platform, "sys", free_threaded)
    with pytest.raises(platform.PlatformError, match="needs the GIL"):
        platform.require_node_platform()


@pytest.mark.parametrize("statement", ["from raftstore import Node", "from raftstore.client import Client"])
def test_a_lazy_import_shows_its_real_error(tmp_path, statement):
    """`from ... import` would mistake an AttributeError for a missing name, and drop it."""
    for library in ("msgpack", "aiohttp"):
        (tmp_path / f"{library}.py").write_text("import os; os.only_elsewhere")
    last_line = python(statement, cwd=tmp_path).stderr.splitlines()[-1]
    assert last_line.startswith("ImportError") and "only_elsewhere" in last_line


@pytest.fixture
def full_syncs(monkeypatch):
    """The errors for the next F_FULLFSYNC calls, and a list of all syncs."""
    errors, calls = [], []

    def control(descriptor, command):
        calls.append(command)
        if errors:
            raise OSError(errors.pop(), "as the test says")

    monkeypatch.setattr(platform, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
    return errors, calls


def test_a_mac_is_asked_to_flush_its_drive(tmp_path, full_syncs):
    _, calls = full_syncs
    write_atomically(tmp_path / "key", b"secret", 0o600)
    assert calls == [F_FULLFSYNC, F_FULLFSYNC]  # the file and its directory


def test_only_a_file_system_without_full_syncs_gets_a_plain_one(tmp_path, full_syncs):
    errors, calls = full_syncs
    errors.append(errno.ENOTSUP)
    OsDisk().sync_dir(str(tmp_path))
    errors.append(errno.EIO)
    with pytest.raises(OSError, match="as the test says"):
        OsDisk().sync_dir(str(tmp_path))
    assert calls == [F_FULLFSYNC, "fsync", F_FULLFSYNC]
