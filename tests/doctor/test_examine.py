"""`examine` and `raftstore doctor` on machines with one fault each. All nodes are on loopback."""

import asyncio
import json
import logging
import os
import shutil
import socket
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raftstore import ClusterConfig, Node
from raftstore.cli.main import main
from raftstore.doctor import Check, Report, Verdict, clock, examine, tcp_ports
from raftstore.doctor.certificates import check_certificate
from raftstore.storage.identity import Identity, write_identity
from raftstore.storage.markers import write_replaced_mark
from raftstore.system import mounts
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports, temporary_directory, write_cluster
from raftstore.testing.namespace import Namespace
from raftstore.testing.waiting import until
from raftstore.transport import certs
from raftstore.transport.certs import LEAF_LIFE, Issued, issue_node
from tests.doctor.rig import problems, saying


@pytest.fixture
def directory() -> Iterator[Path]:
    made = temporary_directory()
    yield made
    shutil.rmtree(made)


def cluster(directory: Path, **settings) -> ClusterConfig:
    numbers = iter(free_ports(6))
    nodes = {
        f"vpn-{n}": {"peer": f"127.0.0.1:{next(numbers)}", "api": f"tcp:127.0.0.1:{next(numbers)}"} for n in (1, 2, 3)
    }
    return write_cluster(directory, nodes, **settings)


def reissue(config: ClusterConfig, days_left: int) -> None:
    ca, node = Issued.read(config.ca_path, config.base_dir / "ca.key"), config.node("vpn-1")
    issued_at = datetime.now(UTC) - LEAF_LIFE + timedelta(days=days_left)
    issue_node(ca, config.cluster, node.id, now=issued_at).write(node.cert, node.key, overwrite=True)


def test_a_new_cluster_has_no_problem_and_no_file_is_created(directory: Path) -> None:
    config = cluster(directory)
    before = {path: path.stat().st_mtime_ns for path in (directory, *directory.rglob("*"))}
    report = examine(config)
    assert report.node_ids == config.node_ids and not problems(report)
    assert {check.name for check in report.checks} == {
        *("node", "address", "certificate", "key", "disk", "data", "clock", "port")
    }
    assert before == {path: path.stat().st_mtime_ns for path in (directory, *directory.rglob("*"))}


@pytest.mark.parametrize("has_key", [True, False])
def test_running_nodes_are_not_disturbed(directory: Path, caplog: pytest.LogCaptureFixture, has_key: bool) -> None:
    config = cluster(directory)

    async def work() -> Report:
        nodes = [Node(config, node_id) for node_id in ("vpn-1", "vpn-2")]
        for node in nodes:
            await node.start(wait_ms=None)
        try:
            await until(lambda: all(node._runtime.links.current for node in nodes))
            caplog.clear()  # Nodes that dial each other simultaneously may abort a handshake too.
            if not has_key:
                config.node("vpn-3").key.unlink()
            return await asyncio.to_thread(examine, config, "vpn-3", timeout_s=60)
        finally:
            for node in nodes:
                await node.stop()

    caplog.set_level(logging.INFO)
    report = asyncio.run(work())
    assert saying(report, "peer of vpn-2").verdict is Verdict.OK
    assert ("its identity was not checked" in saying(report, "peer of vpn-2").detail) != has_key
    about_doctor = [record for record in caplog.records if "connection from" in record.message]
    assert {record.levelno for record in about_doctor} <= (set() if has_key else {logging.INFO})


def test_a_busy_port_is_reported_with_its_owner(directory: Path) -> None:
    config = cluster(directory)
    first, second, third = (node.peer for node in config.nodes)
    path = directory / "mixed.conf"
    text = Path(config.source).read_text()
    path.write_text(text.replace(str(second), "SECOND").replace(str(third), str(second)).replace("SECOND", str(third)))

    async def work() -> tuple[Report, Report]:
        node = Node(config, "vpn-2")
        await node.start(wait_ms=None)
        try:
            async with await asyncio.start_server(lambda _, writer: writer.close(), first.host, first.port):
                mixed = await asyncio.to_thread(examine, ClusterConfig.load(path), "vpn-1", timeout_s=60)
                return mixed, await asyncio.to_thread(examine, config, "vpn-2", timeout_s=60)
        finally:
            await node.stop()

    mixed, running = asyncio.run(work())
    assert saying(mixed, f"{first}, is open, but no node of this cluster answers").verdict is Verdict.PROBLEM
    assert saying(mixed, f"peer of vpn-3, {second}, leads to vpn-2").verdict is Verdict.PROBLEM
    assert saying(mixed, f"peer of vpn-2, {third}, refuses connections").verdict is Verdict.WARNING
    assert saying(running, f"peer of vpn-2, {second}, answers").verdict is Verdict.OK


@pytest.mark.parametrize(("offset_s", "words"), [(0, "agrees"), (-600, "s ahead of"), (600, "s behind")])
def test_the_clock_is_compared_with_that_of_other_nodes(directory: Path, monkeypatch, offset_s, words) -> None:
    config = cluster(directory)
    other = config.node("vpn-2")
    assert other.api.address is not None
    monkeypatch.setattr(tcp_ports, "time", SimpleNamespace(time=lambda: time.time() + offset_s))

    async def work() -> list[Check]:
        node = Node(config, "vpn-2")
        await node.start(wait_ms=None)
        try:
            port = tcp_ports.Port(other, "api", other.api.address, [(socket.AF_INET, other.api.address)], is_own=False)
            tls = tcp_ports.probing_context(config, [config.node("vpn-1")])
            return await asyncio.to_thread(list, tcp_ports.check_port(config.cluster, port, tls, 60))
        finally:
            await node.stop()

    _, offset = asyncio.run(work())
    assert words in offset.detail and (offset.verdict is Verdict.WARNING) == bool(offset_s)


@pytest.mark.parametrize(("state", "verdict"), [(0, Verdict.OK), (5, Verdict.WARNING), (-1, Verdict.UNCHECKED)])
def test_the_kernel_reports_whether_the_clock_is_synchronized(monkeypatch, state: int, verdict: Verdict) -> None:
    monkeypatch.setattr(clock.ctypes, "CDLL", lambda *_, **__: SimpleNamespace(adjtimex=lambda request: state))
    assert [check.verdict for check in clock.check_clock()] == [verdict]


def test_a_name_that_resolves_to_loopback_is_a_problem(directory: Path, addresses: list[str]) -> None:
    [port] = free_ports(1)
    nodes = {"vpn-1": {"peer": f"gateway.example:{port}"}, "vpn-2": {"peer": "127.0.0.2:1"}}
    config = write_cluster(directory, nodes)
    assert "does not resolve" in problems(examine(config, "vpn-1"))[0].detail
    addresses.append("127.0.1.1")
    [problem] = problems(examine(config, "vpn-1"))
    assert "loopback address 127.0.1.1" in problem.detail and "/etc/hosts" in problem.remedy


@pytest.mark.parametrize(("days_left", "verdict"), [(10, Verdict.WARNING), (-1, Verdict.PROBLEM)])
def test_an_expiring_certificate_is_reported(directory: Path, days_left: int, verdict: Verdict) -> None:
    config = cluster(directory)
    reissue(config, days_left)
    check = saying(examine(config, "vpn-1"), "expire")
    assert check.verdict is verdict and "cert renew vpn-1" in check.detail + check.remedy


@pytest.mark.parametrize(("ca_days_left", "remedy"), [(100, ""), (10, "cert rotate-ca")])
def test_a_new_one_day_certificate_is_fine_unless_its_ca_is_due(
    directory: Path, monkeypatch: pytest.MonkeyPatch, ca_days_left: int, remedy: str
) -> None:
    config = cluster(directory)
    node = config.node("vpn-1")
    ca = certs.create_ca(config.cluster, now=datetime.now(UTC) - certs.CA_LIFE + timedelta(days=ca_days_left))
    ca.write(config.ca_path, directory / "ca.key", overwrite=True)
    monkeypatch.setattr(certs, "LEAF_LIFE", timedelta(days=1))
    issue_node(ca, config.cluster, node.id).write(node.cert, node.key, overwrite=True)
    check = check_certificate(config, node)
    assert check.verdict is (Verdict.WARNING if remedy else Verdict.OK) and remedy in check.remedy


def test_the_machine_of_another_node_is_named(bare_host: Namespace, directory: Path) -> None:
    """Somebody has installed the wrong bundle. Adding the missing address would take it from its machine."""
    bare_host.ip("link set lo up", "address add 10.20.0.1 dev lo")
    config = write_cluster(directory, {f"vpn-{n}": {"peer": f"10.20.0.{n}:7400"} for n in (1, 2, 3)})
    check = saying(bare_host.inside(lambda: examine(config, "vpn-2", timeout_s=60)), "peer of vpn-2")
    assert check.verdict is Verdict.PROBLEM and "but this machine has the address of vpn-1" in check.detail
    assert check.remedy == "Run vpn-1 here, from its own bundle, or correct peer."


def test_a_node_that_shares_its_machine_gets_the_advice_about_nat(bare_host: Namespace, directory: Path) -> None:
    bare_host.ip("link set lo up", "address add 10.20.0.1 dev lo")
    nodes = {f"vpn-{n}": {"peer": f"10.20.0.1:740{n}", "api": f"tcp:203.0.113.1:750{n}"} for n in (1, 2, 3)}
    config = write_cluster(directory, nodes)
    check = saying(bare_host.inside(lambda: examine(config, "vpn-2", timeout_s=60)), "api of vpn-2")
    assert check.verdict is Verdict.PROBLEM and "Behind NAT, set api_bind" in check.remedy


def test_wrong_certificate_files_are_reported(directory: Path) -> None:
    config = cluster(directory)
    (directory / "revoked").write_text("vpn-1\n")
    shutil.copy(directory / "vpn-1.key", directory / "vpn-2.key")
    (directory / "vpn-3.key").chmod(0o644)
    report = examine(config)
    assert saying(report, "vpn-1.pem is revoked: the file `revoked` refuses all").verdict is Verdict.PROBLEM
    assert saying(report, "vpn-2.key: this file must contain the private key").verdict is Verdict.PROBLEM
    assert saying(report, "other users can read").verdict is Verdict.WARNING


def test_a_full_disk_and_the_data_of_another_node_are_problems(directory: Path, monkeypatch) -> None:
    config = cluster(directory, storage={"disk_free_min_bytes": 1 << 28})
    data = config.node("vpn-1").data_dir
    data.mkdir(parents=True)
    write_identity(OsDisk(), str(data), Identity(config.cluster, "vpn-2", 0, "shared", 7))
    full = SimpleNamespace(f_flag=0, f_bavail=100, f_frsize=1 << 20)
    monkeypatch.setattr(os, "statvfs", lambda path: full)
    space, owner = problems(examine(config, "vpn-1"))
    assert "has 100 MiB free, and the node needs 256 MiB" in space.detail
    assert "belongs to node 'vpn-2'" in owner.detail


def test_a_link_to_a_missing_data_directory_gets_a_warning(directory: Path) -> None:
    """Its volume may still be mounted before the node starts."""
    config = cluster(directory)
    link = config.node("vpn-1").data_dir.parent
    link.symlink_to(directory / "volume")
    check = saying(examine(config, "vpn-1"), f"{link} is a link to {directory}/volume, which does not exist")
    assert check.verdict is Verdict.WARNING


def test_data_in_memory_gets_a_warning(directory: Path, monkeypatch) -> None:
    config = cluster(directory)
    (directory / "mounts").write_text(f"/dev/sda1 / ext4 rw 0 0\ntmpfs {directory} tmpfs rw 0 0\n")
    monkeypatch.setattr(mounts, "MOUNTS", directory / "mounts")
    assert saying(examine(config, "vpn-1"), "is on tmpfs").verdict is Verdict.WARNING


def test_a_hung_check_is_reported_as_unchecked(directory: Path, monkeypatch) -> None:
    config, over = cluster(directory), threading.Event()

    def hang(*_: object, **__: object) -> None:
        over.wait()
        raise OSError

    monkeypatch.setattr(os, "statvfs", hang)
    monkeypatch.setattr(socket, "getaddrinfo", hang)
    try:
        report = examine(config, "vpn-1", timeout_s=2)
    finally:
        over.set()
    [check] = [check for check in report.checks if check.name == "disk"]
    assert check.verdict is Verdict.UNCHECKED and "did not finish within 2 s" in check.detail
    assert "no answer in time" in saying(report, "peer of vpn-2").detail


def test_the_command_prints_a_line_for_each_check_and_reports_problems_by_its_exit_status(directory: Path) -> None:
    config = cluster(directory)

    def doctor(*options: str):
        return CliRunner().invoke(main, ["doctor", "-c", config.source, *options])

    assert doctor().exit_code == 0
    assert doctor("--node", "vpn-9").exit_code == 2
    config.node("vpn-2").cert.unlink()
    for_people, for_programs = doctor(), doctor("-o", "json")
    assert for_people.exit_code == for_programs.exit_code == 1
    answer, (*lines, summary) = json.loads(for_programs.stdout), for_people.stdout.splitlines()
    assert answer["nodes"] == ["vpn-1", "vpn-2", "vpn-3"] and answer["has_problems"]
    assert [line.split()[:2] for line in lines] == [[check["verdict"], check["name"]] for check in answer["checks"]]
    [line] = [line for line in lines if line.startswith("problem")]
    assert "vpn-2.pem: no such file" in line and "Copy ca.pem" in line
    assert summary.startswith("Problems: 1.")


def test_the_data_of_a_replaced_cluster_is_a_problem(directory: Path) -> None:
    config = cluster(directory)
    data = config.node("vpn-1").data_dir
    data.mkdir(parents=True)
    write_identity(OsDisk(), str(data), Identity(config.cluster, "vpn-1", 0, "shared", 7))
    assert not problems(examine(config, "vpn-1"))
    write_replaced_mark(OsDisk(), str(data), "vpn-2 has told so")
    [problem] = problems(examine(config, "vpn-1"))
    assert problem.name == "data" and "CLUSTER_REPLACED" in problem.detail
