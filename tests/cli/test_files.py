"""Commands that work on files, such as init and wal verify, and `run`, which writes most of these files."""

import asyncio
import json
import os
import shutil
import signal
import socket
import stat
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import Result

from raftstore.cli.main import main
from raftstore.client import Client, Unreachable
from raftstore.config import ClusterConfig
from raftstore.errors import StorageError, TransportError
from raftstore.service.process import LATE_POLLS, _notify_when_ready, serve
from raftstore.storage.store import Store
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from raftstore.transport.tls import TlsFiles, check_files
from tests.cli.command_tree import commands
from tests.support.effort import SMALL_LOG
from tests.support.fake_cluster import cli

WAIT_S = 30.0  # Upper bound on any wait. It is generous, because machines are shared.
VALUE = b"the key of a session"


# ---- help


@pytest.mark.parametrize(("path", "command"), [pytest.param(*found, id=" ".join(found[0])) for found in commands(main)])
def test_every_command_explains_itself(path: tuple[str, ...], command: click.Command) -> None:
    """The help says what the command does and what each option is for."""
    result = cli(*path, "--help")
    assert result.exit_code == 0
    assert result.stdout.startswith(f"Usage: {' '.join(['raftstore', *path])}")
    assert command.help
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, parameter.name


def test_the_top_level_help_explains_usage(tmp_path: Path) -> None:
    """The help says how to start, shows an example of a change, and lists every exit status."""
    text = cli("--help").stdout
    for part in ("raftstore init", "session migrate", *(f"\n    {status}  " for status in range(6))):
        assert part in text


# ---- init and config check


def test_init_creates_a_cluster_that_can_run(tmp_path: Path) -> None:
    """The configuration is valid, each node has its certificate, and only the owner can read the keys."""
    directory = tmp_path / "c"
    result = cli("init", str(directory), "--cluster", "prod", "--base-port", "9000")
    assert result.exit_code == 0, result.output
    assert f"raftstore run --config {directory}/cluster.conf --node vpn-3" in result.stdout
    config = ClusterConfig.load(directory / "cluster.conf")
    assert (config.cluster, [str(n.peer) for n in config.nodes]) == (
        "prod",
        ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"],
    )
    for node in config.nodes:
        check_files(TlsFiles(config.ca_path, node.cert, node.key), "prod", node.id)
        assert stat.S_IMODE(node.key.stat().st_mode) == 0o600
    assert stat.S_IMODE((directory / "ca.key").stat().st_mode) == 0o600
    result = cli("config", "check", "-c", str(directory / "cluster.conf"), "--node", "vpn-1", "-o", "json")
    found = json.loads(result.stdout)
    assert (result.exit_code, found["strategy"]) == (0, "shared")
    assert [node["certificate"] for node in found["nodes"]] == ["good"] * 3


def test_init_spreads_nodes_over_hosts(tmp_path: Path) -> None:
    """Every node gets the same ports on its own host, API included. The output lists the files that each host needs."""
    hosts = [part for host in ("10.0.0.1", "vpn.example", "::1") for part in ("--host", host)]
    result = cli("init", str(tmp_path), *hosts)
    assert (
        "copy cluster.conf, ca.pem and the node's own two files to each machine. Where you want to run" in result.stdout
    )
    tables = tomllib.loads((tmp_path / "cluster.conf").read_text())["node"]
    assert [t["peer"] for t in tables] == ["10.0.0.1:7400", "vpn.example:7400", "[::1]:7400"]
    assert [t["api"] for t in tables] == ["tcp:10.0.0.1:7500", "tcp:vpn.example:7500", "tcp:[::1]:7500"]


@pytest.mark.parametrize(
    ("arguments", "peers"),
    [
        ("--host a --host b --host c --host d --host e", "a:7400 b:7400 c:7400 d:7400 e:7400"),
        ("--host a,b,c,d --witness e", "a:7400 b:7400 c:7400 d:7400 e:7400"),
        ("--host [::1]", "[::1]:7400 [::1]:7401 [::1]:7402"),
        ("--host ::1 --witness [0::1]", "[::1]:7400 [::1]:7401 [::1]:7402"),
    ],
)
def test_init_takes_hosts_as_people_type_them(tmp_path: Path, arguments: str, peers: str) -> None:
    assert cli("init", str(tmp_path), *arguments.split()).exit_code == 0
    assert [str(node.peer) for node in ClusterConfig.load(tmp_path / "cluster.conf").nodes] == peers.split()


def test_init_creates_a_sticky_cluster_of_any_size(tmp_path: Path) -> None:
    """`--strategy sticky` is written to the file and allows any number of nodes."""
    path = tmp_path / "cluster.conf"
    result = cli("init", str(tmp_path), "--strategy", "sticky", "--nodes", "4")
    assert result.exit_code == 0, result.output
    assert "4 nodes, cluster vpn, strategy sticky" in result.stdout
    assert tomllib.loads(path.read_text())["strategy"] == "sticky"
    config = ClusterConfig.load(path)
    assert (config.strategy, len(config.nodes)) == ("sticky", 4)
    for node in config.nodes:
        check_files(TlsFiles(config.ca_path, node.cert, node.key), "vpn", node.id)


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
def test_config_check_shows_the_strategy(tmp_path: Path, strategy: str) -> None:
    """Users and programs can see the strategy of a file before they start anything."""
    cli("init", str(tmp_path), "--strategy", strategy, "--nodes", "1")
    path = tmp_path / "cluster.conf"
    result = cli("config", "check", str(path))
    assert result.exit_code == 0, result.output
    shown = [line.split() for line in result.stdout.splitlines()]
    assert ["strategy", strategy] in shown
    assert json.loads(cli("config", "check", str(path), "-o", "json").stdout)["strategy"] == strategy
    path.write_text(path.read_text().replace(f'strategy = "{strategy}"', 'strategy = "stick"'))
    result = cli("config", "check", str(path))
    assert result.exit_code == 2
    assert f"{path}: line 9: strategy: the value 'stick' is not allowed" in result.stderr


def test_init_overwrites_nothing(tmp_path: Path) -> None:
    """If one of the files exists, `init` refuses before it writes anything."""
    (tmp_path / "vpn-2.key").write_text("precious")
    result = cli("init", str(tmp_path))
    assert (result.exit_code, os.listdir(tmp_path)) == (1, ["vpn-2.key"])
    assert "vpn-2.key already exists" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--nodes", "2"], "2 voting nodes survive no more failures than 1"),
        (["--nodes", "0"], "is not in the range"),
        (["--nodes", "4", "--strategy", "shared"], "4 voting nodes survive no more failures than 3"),
        (["--nodes", "65", "--strategy", "sticky"], "65 nodes are too many. Use at most 64."),
        (["--strategy", "other"], "'other' is not one of 'shared', 'sticky'"),
        (["--cluster", "a b"], "cluster: the value 'a b' is not allowed"),
        (["--host", "a+b"], "is not a host name"),
        (["--host", "a", "--host", "b"], "2 voting nodes survive no more failures than 1"),
        (["--host", "a", "--host", "b"], "`raftstore init --witness HOST` adds a node that only votes"),
        (["--nodes", "3", "--host", "a", "--host", "b"], "2 hosts for 3 nodes"),
        (["--host", "10.0.0.256"], "an IPv4 address has four numbers from 0 to 255"),
        (["--witness", "10.0.0.256"], "an IPv4 address has four numbers from 0 to 255"),
        (["--host", "10.0.0.1:7400"], "Write 10.0.0.1, and use --base-port."),
        (["--base-port", "70000"], "is not in the range"),
    ],
)
def test_init_refuses_an_invalid_configuration(tmp_path: Path, arguments: list[str], problem: str) -> None:
    """`init` checks the whole configuration before it writes anything."""
    result = cli("init", str(tmp_path / "c"), *arguments)
    assert result.exit_code == 2
    assert problem in " ".join(result.stderr.split())
    assert not (tmp_path / "c").exists()


def test_config_check_finds_mismatched_certificates(tmp_path: Path) -> None:
    """A wrong certificate is always found. A missing one matters only if `--node` asks for that node."""
    cli("init", str(tmp_path))
    path = str(tmp_path / "cluster.conf")
    shutil.copy(tmp_path / "vpn-2.pem", tmp_path / "vpn-1.pem")
    shutil.copy(tmp_path / "vpn-2.key", tmp_path / "vpn-1.key")
    result = cli("config", "check", path)
    assert result.exit_code == 1
    assert "vpn-1.pem: this certificate names raftstore://vpn/vpn-2" in result.stderr
    (tmp_path / "vpn-1.pem").unlink()
    assert cli("config", "check", path).exit_code == 0
    assert cli("config", "check", path, "--node", "vpn-1").exit_code == 1


# ---- run, and what it leaves on disk


def one_node(directory: Path) -> ClusterConfig:
    cli("init", str(directory), "--nodes", "1", "--base-port", str(free_ports(1)[0]))
    path = directory / "cluster.conf"
    path.write_text(path.read_text() + 'api = "unix:api.sock"\n[storage]\nwal_segment_bytes = 4194304\n')
    return ClusterConfig.load(path)


async def begin(client: Client) -> None:
    """Bootstrap the cluster as soon as the node responds."""

    async def has_begun() -> bool:
        await client.bootstrap()
        return True

    await until(has_begun, "the node answers", forgiven=(Unreachable,))


async def run_for_a_while(config: ClusterConfig) -> list[str]:
    """Run a node, create two sessions and stop it with SIGTERM. Return what the service manager received."""
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    manager.setblocking(False)
    manager.bind(os.environ["NOTIFY_SOCKET"])
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(WAIT_S):
            running = asyncio.create_task(serve(config, "vpn-1"))
            async with Client(f"unix:{config.node('vpn-1').api.path}") as client:
                await begin(client)
                notifications = [(await loop.sock_recv(manager, 100)).decode() for _ in range(2)]
                await client.create("a")
                await client.create("b", value=VALUE)
                assert (await client.status())["sessions_total"] == 2
            os.kill(os.getpid(), signal.SIGTERM)
            # The second signal arrives if both the process group and the process itself are signalled. It must not
            # matter.
            os.kill(os.getpid(), signal.SIGTERM)
            assert await running is None
            notifications.append((await loop.sock_recv(manager, 100)).decode())
            return notifications
    finally:
        manager.close()


@pytest.fixture(scope="module")
def ran(tmp_path_factory: pytest.TempPathFactory) -> ClusterConfig:
    """The configuration of a node that has run and shut down gracefully."""
    directory = tmp_path_factory.mktemp("ran")
    config = one_node(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NOTIFY_SOCKET", str(directory / "notify"))
        patch.setenv("WATCHDOG_USEC", "7200000000")  # two hours, so that only the first message arrives
        notifications = asyncio.run(run_for_a_while(config))
    assert notifications == ["WATCHDOG=1", "READY=1", "STOPPING=1"]
    return config


def copied(config: ClusterConfig, directory: Path) -> Path:
    shutil.copytree(config.node("vpn-1").data_dir, directory / "data")
    return directory / "data"


def test_run_serves_until_a_signal_and_notifies_the_service_manager(ran: ClusterConfig) -> None:
    """The fixture checks the notifications. No socket is left behind."""
    path = ran.node("vpn-1").api.path
    assert path is not None
    assert not path.exists()


async def test_run_serves_operators_over_tcp(tmp_path: Path) -> None:
    """With the operator's certificate that `init` created, all commands work over TCP. Without it none do."""
    config = one_node(tmp_path)
    path = tmp_path / "cluster.conf"
    path.write_text(path.read_text().replace("unix:api.sock", f"tcp:127.0.0.1:{free_ports(1)[0]}"))
    config = ClusterConfig.load(path)
    loop = asyncio.get_running_loop()

    async def typed(*arguments: str) -> Result:
        return await loop.run_in_executor(None, lambda: cli(*arguments, "-c", str(path)))

    async def succeeds(*arguments: str) -> bool:
        return (await typed(*arguments)).exit_code == 0

    async with asyncio.timeout(WAIT_S):
        running = asyncio.create_task(serve(config, "vpn-1"))
        await until(lambda: succeeds("bootstrap"), "the node answers")
        await until(lambda: succeeds("session", "create", "s"), "the node has a lease")
        assert (await typed("status")).exit_code == 0
        assert (await typed("session", "create", "s")).exit_code == 4
        path.write_text(path.read_text() + "[sessions]\nsessions_max = 77\n")
        assert "sessions.sessions_max is 2000000, and not 77" in (await typed("config", "check")).stderr
        (tmp_path / "operator.pem").unlink()
        result = await typed("session", "get", "s")
        assert (result.exit_code, "operator.pem: no such file" in result.stderr) == (1, True)
        os.kill(os.getpid(), signal.SIGTERM)
        assert await running is None


def test_run_says_in_one_line_why_it_cannot_start(tmp_path: Path) -> None:
    """A missing certificate and an unknown node each produce one line and no traceback."""
    config = one_node(tmp_path)
    config.node("vpn-1").key.unlink()
    result = cli("run", "-c", config.source, "--node", "vpn-1", "--log-level", "error")
    assert result.exit_code == 1
    assert "vpn-1.key: no such file" in result.stderr
    result = cli("run", "-c", config.source, "--node", "vpn-2")
    assert (result.exit_code, "no node 'vpn-2'" in result.stderr) == (2, True)
    with pytest.raises(TransportError):
        asyncio.run(serve(config, "vpn-1"))


@pytest.mark.parametrize(("before", "after"), [("shared", "sticky"), ("sticky", "shared")])
def test_run_refuses_the_data_of_the_other_strategy(tmp_path: Path, before: str, after: str) -> None:
    """Editing cluster.conf does not switch a cluster. The node refuses to start and says how to do it."""
    one_node(tmp_path)
    path = tmp_path / "cluster.conf"
    path.write_text(path.read_text().replace('strategy = "shared"', f'strategy = "{after}"'))
    config = ClusterConfig.load(path)
    data = config.node("vpn-1").data_dir
    Store.open(OsDisk(), str(data), cluster="vpn", node_id="vpn-1", strategy=before, limits=SMALL_LOG)[0].close()

    async def start() -> None:
        async with asyncio.timeout(WAIT_S):
            await serve(config, "vpn-1")

    with pytest.raises(StorageError, match=f"belongs to strategy '{before}', but cluster.conf says '{after}'"):
        asyncio.run(start())
    result = cli("run", "-c", config.source, "--node", "vpn-1", "--log-level", "error")
    assert result.exit_code == 1
    lines = [line for line in result.stderr.splitlines() if "belongs to strategy" in line]
    assert len(lines) == 1
    assert str(data) in lines[0]
    assert "give every node an empty data directory" in lines[0]
    Store.open(OsDisk(), str(data), cluster="vpn", node_id="vpn-1", strategy=before, limits=SMALL_LOG)[0].close()


def test_wal_commands_show_an_intact_log(ran: ClusterConfig) -> None:
    """`verify` finds every part of the directory intact, and `dump` shows operations by name."""
    directory = str(ran.node("vpn-1").data_dir)
    result = cli("wal", "verify", directory)
    assert result.exit_code == 0, result.output
    assert "BAD" not in result.stdout
    assert all(
        finding["level"] != "bad" for finding in json.loads(cli("wal", "verify", directory, "-o", "json").stdout)
    )
    dumped = cli("wal", "dump", directory).stdout
    assert "vpn-1 create a" in dumped
    lines = cli("wal", "dump", directory, "--first", "2", "--last", "3", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["at"] for line in lines] == [2, 3]


def test_wal_dump_shows_values_only_when_asked(ran: ClusterConfig) -> None:
    """Without --values they are zeros, and all other bytes are as in the log."""
    dump = ("wal", "dump", str(ran.node("vpn-1").data_dir), "-o", "json")
    hidden = [json.loads(line) for line in cli(*dump).stdout.splitlines()]
    assert not any(VALUE.hex() in record["payload"] for record in hidden)
    whole = [json.loads(line)["payload"] for line in cli(*dump, "--values").stdout.splitlines()]
    assert [each["payload"] for each in hidden] == [each.replace(VALUE.hex(), "00" * len(VALUE)) for each in whole]
    assert [each["redacted"] for each in hidden] == [VALUE.hex() in each for each in whole]
    assert any(each["redacted"] for each in hidden)


def test_wal_verify_finds_a_changed_byte(ran: ClusterConfig, tmp_path: Path) -> None:
    """This lets an operator find damage before the node refuses to start."""
    data = copied(ran, tmp_path)
    segment = next((data / "wal").iterdir())
    raw = bytearray(segment.read_bytes())
    raw[4096 + 60] ^= 1
    segment.write_bytes(raw)
    result = cli("wal", "verify", str(data))
    assert result.exit_code == 1
    assert "BAD" in result.stdout
    assert "raftstore: " in result.stderr


@pytest.mark.parametrize("command", ["verify", "dump"])
def test_wal_commands_need_a_directory(tmp_path: Path, command: str) -> None:
    """A path that does not exist is refused."""
    result = cli("wal", command, str(tmp_path / "none"))
    assert (result.exit_code, "No such file or directory" in result.output) == (1, True)


def test_audit_verify_proves_the_chain(ran: ClusterConfig) -> None:
    """The configuration, the directory and the single files all yield the same complete trail."""
    directory = ran.node("vpn-1").audit_dir
    for arguments in (["-c", ran.source], [str(directory)], [str(p) for p in directory.iterdir()]):
        result = cli("audit", "verify", *arguments, "-o", "json")
        assert result.exit_code == 0, result.output
        trail = json.loads(result.stdout)["trails"][0]
        assert (trail["node"], trail["problems"], trail["first"]) == ("vpn-1", [], 1)
        assert trail["last"] >= 4
    assert "whole" in cli("audit", "verify", "-c", ran.source).stdout


def test_audit_verify_finds_a_changed_event(ran: ClusterConfig, tmp_path: Path) -> None:
    """The output names the file with the changed line."""
    data = copied(ran, tmp_path)
    file = min((data / "audit").iterdir())
    file.write_text(file.read_text().replace(',"a",', ',"x",'))
    result = cli("audit", "verify", str(data / "audit"))
    assert result.exit_code == 1
    assert "DAMAGED" in result.stdout
    assert file.name in result.stdout


def test_audit_verify_of_nothing_is_an_error(tmp_path: Path) -> None:
    """If there is nothing to verify, the command must not report success."""
    cli("init", str(tmp_path))
    result = cli("audit", "verify", "-c", str(tmp_path / "cluster.conf"))
    assert (result.exit_code, "vpn-1 has no audit files here" in result.stderr) == (1, True)
    assert cli("audit", "verify", str(tmp_path)).exit_code == 1
    assert cli("audit", "verify", str(tmp_path / "none.jsonl")).exit_code == 1


async def test_a_node_that_is_slow_to_become_ready_logs_why(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise the log of a node that waits for `raftstore bootstrap` or for other nodes would be silent."""

    monkeypatch.setattr("raftstore.service.process.READY_POLL_S", 0)
    caplog.set_level("INFO")
    waits = {"ready": False, "not_ready": "it waits for others", "is_witness": False}
    answers = [waits] * LATE_POLLS + [{"ready": True}]
    node: Any = SimpleNamespace(node_id="vpn-1", status=lambda: answers.pop(0))
    await asyncio.wait_for(_notify_when_ready(node), WAIT_S)
    assert "vpn-1 is not ready yet: it waits for others" in caplog.text
