"""The sockets that a real node opens for workers: who gets in, with which role, and what they cannot crowd out."""

import asyncio
import dataclasses
import grp
import json
import os
import pwd
import shutil
import socket
import stat
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftstore import Binding, InvalidArgument, Unavailable, WorkerHost
from raftstore.client import Client, Forbidden
from raftstore.local import LocalNode
from raftstore.node.http import callers, openapi, server, workers
from raftstore.testing.files import free_ports, node_tables, temporary_directory, write_cluster
from raftstore.testing.waiting import until
from tests.support.fake_cluster import cli

PHONE = Binding("tunnel-1", "udp", "198.51.100.7:51820")
OWN_GROUP = str(os.getegid())
MEMBER, OUTSIDER = "daemon", "nobody"  # The first has a group of the same name.
SLOTS = 8
SHORT_DEADLINE = {"lease_ttl_ms": 10_000, "loop_stall_max_ms": 2_000}  # A node waits this long for a crashed worker.
UPGRADE = b"GET /v1/worker HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: raftstore-worker/1\r\n\r\n"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@asynccontextmanager
async def running(*, others=(), is_tcp=False, prepare=lambda directory: None, **settings):
    """Yield vpn-1, with its API. `prepare` gets its directory before the API starts."""
    table = {"api": f"tcp:127.0.0.1:{free_ports(1)[0]}"} if is_tcp else {}
    timing = {"lease_ttl_ms": 10_000, "loop_stall_max_ms": 5_000}
    directory = temporary_directory()
    async with AsyncExitStack() as stops:
        stops.callback(shutil.rmtree, directory)
        tables = node_tables({"vpn-1": table} | {name: {} for name in others})
        config = write_cluster(directory, tables, **{"timing": timing} | settings)
        directory.chmod(0o755)
        prepare(directory)
        nodes = [LocalNode(config, node_id) for node_id in config.node_ids]
        for node in nodes:
            stops.push_async_callback(node.stop)
        await asyncio.gather(*(node.start() for node in nodes))
        yield nodes[0]


def path_in(node, directory):
    return node.config.base_dir / directory / "vpn-1.sock"


async def command(node, *words):
    return await asyncio.to_thread(cli, *words, "--config", str(node.config.base_dir / "cluster.conf"))


async def as_user(user, path):
    """Return the pid of a worker under this user, and what it has printed."""
    program = Path(__file__).with_name("other_user.py")
    child = await asyncio.create_subprocess_exec(sys.executable, program, user, path, stdout=asyncio.subprocess.PIPE)
    printed, _ = await child.communicate()
    return child.pid, json.loads(printed)


def identity(path):
    found = path.lstat()
    return found.st_ino, found.st_mode, found.st_uid, found.st_gid, found.st_ctime_ns


@contextmanager
def bound(path, *, listens):
    path.parent.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        if listens:
            other.listen()
        yield


# --- beside a TCP port


async def test_a_node_with_a_tcp_api_accepts_workers():
    async with running(is_tcp=True) as node:
        path = path_in(node, "run")
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert node.config.node("vpn-1").worker_socket == path
        async with WorkerHost(path) as host:
            assert await host.login("alice", binding=PHONE, timeout_ms=30_000)
        assert not path_in(node, "run-workers").parent.exists()
        assert node.status()["worker_group_problem"] is None
        await node.stop()
        assert not path.exists()


async def test_a_worker_takes_a_unix_api_and_explains_a_tcp_one():
    async with running() as node, WorkerHost(node.config.node("vpn-1").api):
        assert node.status()["workers_connected"] == 1
    async with running(is_tcp=True) as node:
        with pytest.raises(InvalidArgument, match=r"also listens on run/ID\.sock.*worker_socket"):
            WorkerHost(node.config.node("vpn-1").api)


@pytest.mark.parametrize("directory", ["run", "run-workers"])
@pytest.mark.parametrize(
    "obstacle", ["file", "symlink", "listener", "file as directory", pytest.param("foreign socket", marks=as_root)]
)
async def test_a_socket_for_workers_leaves_alone_what_is_in_its_way(directory, obstacle, caplog):
    found = {}

    def prepare(base):
        path = base / directory / "vpn-1.sock"
        if obstacle == "file as directory":
            path = path.parent
        path.parent.mkdir(0o755, exist_ok=True)
        if obstacle == "symlink":
            path.symlink_to("elsewhere")
        elif obstacle.startswith("file"):
            path.write_text("mine")
        else:
            stack.enter_context(bound(path, listens=obstacle == "listener"))
        if obstacle == "foreign socket":
            os.chown(path, pwd.getpwnam(OUTSIDER).pw_uid, -1)
        found[path] = identity(path)

    with ExitStack() as stack:
        async with running(is_tcp=True, prepare=prepare, worker_group=OWN_GROUP) as node:
            assert node.status()["ready"]
            assert bool(node.status()["worker_group_problem"]) == (directory == "run-workers")
            [(path, before)] = found.items()
            assert [str(path) in text for text in node.status()["link_problems"]] == [True] * (directory == "run")
            await node.stop()
            assert identity(path) == before
    assert [record.levelname for record in caplog.records if str(path) in record.getMessage()] == ["WARNING"]


async def test_a_dead_socket_is_replaced_and_a_successor_is_kept():
    def prepare(base):
        with bound(base / "run/vpn-1.sock", listens=False):
            pass

    async with running(is_tcp=True, prepare=prepare) as node:
        path = path_in(node, "run")
        async with WorkerHost(path):
            path.unlink()
        with bound(path, listens=True):
            await node.stop()
            assert path.exists()


async def test_a_path_that_is_too_long_only_warns(monkeypatch, caplog):
    """Without /proc, nothing can shorten it."""
    monkeypatch.setattr("raftstore.system.socket_paths.UNIX_PATH_BYTES_MAX", 10)
    monkeypatch.setattr("raftstore.system.platform.sys", SimpleNamespace(**vars(sys) | {"platform": "other"}))
    async with running(is_tcp=True) as node:
        assert node.status()["ready"]
        assert "no local socket for workers" in " ".join((await command(node, "status")).output.split())
    assert "runs without a local socket for workers" in caplog.text and "File name too long" in caplog.text


# --- the group


@pytest.mark.parametrize("directory", ["run", "run-workers"])
async def test_a_socket_for_workers_refuses_every_route_of_operators(directory):
    """Even the node's own user gets no more than the role gateway there."""
    routes = [
        (method.upper(), path)
        for path, methods in openapi.document()["paths"].items()
        for method, operation in methods.items()
        if operation["x-role"] == "operator" and "debug" not in path
    ]
    assert {("GET", "/v1/snapshot"), ("POST", "/v1/map"), ("POST", "/v1/table")} < set(routes)
    async with (
        running(is_tcp=True, worker_group=OWN_GROUP) as node,
        Client(f"unix:{path_in(node, directory)}") as client,
    ):
        for method, path in routes:
            status, answer = await client._transport.call(method, path, {} if method == "POST" else None)
            assert status == 403 and "a socket for workers gives the role gateway" in answer["problem"], path
        session = await client.create("alice")
        with pytest.raises(Forbidden):
            await client.terminate("alice", expected_version=session.state_version, operator=True)


@pytest.mark.real_clock
@as_root
async def test_a_member_of_the_group_is_a_worker_under_its_own_name(caplog):
    previous_umask = os.umask(0o077)  # as in the unit
    try:
        async with running(worker_group=MEMBER, timing=SHORT_DEADLINE) as node:
            path = node.config.node("vpn-1").worker_socket
            assert (stat.S_IMODE(path.stat().st_mode), path.group()) == (0o660, MEMBER)
            assert stat.S_IMODE(path.parent.stat().st_mode) == 0o711
            pid, printed = await as_user(MEMBER, path)
            assert printed == {"is_live": True}
            login = await anext(event async for event in node.events(0) if event.get("session_id") == "alice")
            assert login["asked_by"] == f"local:{MEMBER}"
            await until(lambda: any(str(pid) in message for message in caplog.messages))
            assert (await command(node, "status")).exit_code == 0
    finally:
        os.umask(previous_umask)


@as_root
async def test_everyone_else_is_told_how_to_get_in():
    async with running(worker_group=MEMBER) as node:
        _, outsider = await as_user(OUTSIDER, path_in(node, "run-workers"))
        assert f"is not in the node's worker_group (gid {grp.getgrnam(MEMBER).gr_gid})" in outsider["refusal"]
        _, member = await as_user(MEMBER, path_in(node, "run"))
        assert "needs worker_group in cluster.conf, the socket run-workers/ID.sock" in member["refusal"]


def open_to_all(base):
    (base / "run-workers").mkdir()
    (base / "run-workers").chmod(0o777)


@pytest.mark.parametrize(
    ("group", "prepare", "why"),
    [
        ("no-such-group", lambda base: None, "this machine has no such group"),
        (OWN_GROUP, open_to_all, "other users can write to"),
        (OWN_GROUP, lambda base: base.chmod(0o700), "it cannot enter"),
    ],
)
async def test_status_exits_with_6_if_the_group_is_not_admitted(group, prepare, why):
    async with running(worker_group=group, prepare=prepare) as node:
        status = await command(node, "status")
        assert status.exit_code == 6
        assert f"vpn-1 cannot admit the group of its workers: {why}" in " ".join(status.output.split())


@pytest.mark.real_clock
@as_root
async def test_a_worker_that_gets_in_refutes_a_closed_directory():
    async with running(worker_group=MEMBER, timing=SHORT_DEADLINE, prepare=lambda base: base.chmod(0o700)) as node:
        assert "chmod o+x" in node.status()["worker_group_problem"]
        node.config.base_dir.chmod(0o701)
        await as_user(MEMBER, path_in(node, "run-workers"))
        assert node.status()["worker_group_problem"] is None


# --- leaked connections


async def leak(path, request, then=b""):
    """Return a connection that has sent these bytes, and the first line of its response."""
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(request)
    head = await reader.readuntil(b"\r\n\r\n") if request else b""
    if then and b" 101 " in head:
        writer.write(then)
        assert b"incarnation" in await reader.readline()
    return reader, writer, head


@pytest.mark.parametrize("directory", ["run", "run-workers"])
@pytest.mark.parametrize(
    ("request_bytes", "then"),
    [
        pytest.param(b"", b"", id="silent"),
        pytest.param(UPGRADE.replace(b"worker/1", b"worker/0"), b"", id="never upgraded"),
        pytest.param(UPGRADE, b"", id="before hello"),
        pytest.param(UPGRADE, b'{"op":"hello","id":1}\n', id="after hello"),
    ],
)
async def test_leaked_connections_do_not_lock_out_the_operator(directory, request_bytes, then, tmp_path):
    async with running(
        others=("vpn-2", "vpn-3"), worker_group=OWN_GROUP, limits={"api_connections_max": SLOTS}
    ) as node:
        leaked = [await leak(path_in(node, directory), request_bytes, then) for _ in range(3 * SLOTS)]
        assert sum(b" 503 " in head for _, _, head in leaked) == (2 * SLOTS if request_bytes else 0)
        for words in (("snapshot", "save", str(tmp_path / "monday.snap")), ("drain", "--node", "vpn-1")):
            done = await command(node, *words)
            assert done.exit_code == 0, done.output
        for _, writer, _ in leaked:
            writer.close()


async def test_a_spare_slot_serves_one_request(monkeypatch):
    """So it can neither be leaked nor become a worker's connection."""
    monkeypatch.setattr(callers, "COMMANDS_MAX", 1)
    async with running(limits={"api_connections_max": SLOTS}) as node:
        path = path_in(node, "run")
        connections = [await leak(path, UPGRADE) for _ in range(SLOTS)]
        for _ in range(3):
            connections.append(await leak(path, b"GET /v1/map HTTP/1.1\r\nHost: x\r\n\r\n" + UPGRADE))
            reader, _, head = connections[-1]
            assert b" 200 " in head and b"HTTP/1.1" not in await reader.read()
        for _, writer, _ in connections:
            writer.close()


async def test_a_connection_without_hello_is_closed(monkeypatch):
    monkeypatch.setattr(workers, "HELLO_TIMEOUT_S", 1.0)
    async with running() as node:
        greeted, to_node, _ = await leak(path_in(node, "run"), UPGRADE, b'{"op":"hello","id":1}\n')
        silent, unused, _ = await leak(path_in(node, "run"), UPGRADE)
        assert b"there was no hello" in await silent.read()
        to_node.write(b'{"op":"deadline","id":2}\n')
        assert b"valid_ms" in await greeted.readline()
        to_node.close()
        unused.close()


@pytest.fixture
def quick_checks(monkeypatch):
    limits = dataclasses.replace(server.LOCAL_LIMITS, check_address_ms=20, resolve_again_ms=20)
    monkeypatch.setattr(server, "LOCAL_LIMITS", limits)


@pytest.mark.parametrize("with_directory", [False, True])
@pytest.mark.parametrize(("directory", "is_tcp"), [("run", False), ("run", True), ("run-workers", True)])
async def test_a_deleted_socket_comes_back(directory, is_tcp, with_directory, quick_checks):
    async with running(is_tcp=is_tcp, worker_group=OWN_GROUP) as node:
        path = path_in(node, directory)
        modes = path.lstat().st_mode, path.parent.lstat().st_mode
        async with WorkerHost(path) as connected:
            handle = await connected.login("alice", binding=PHONE)
            if with_directory:
                path.parent.rename(path.parent.with_name("gone"))
            else:
                path.unlink()
            async with WorkerHost(path) as later:
                assert handle and await later.login("bob", binding=PHONE)
        assert (path.lstat().st_mode, path.parent.lstat().st_mode) == modes
        assert not node.status()["link_problems"] and node.status()["worker_group_problem"] is None


@pytest.mark.parametrize("directory", ["run", "run-workers"])
async def test_the_status_warns_while_something_else_has_taken_the_place_of_a_socket(directory, quick_checks):
    async with running(is_tcp=True, worker_group=OWN_GROUP) as node:
        path = path_in(node, directory)
        path.with_name("other").write_text("mine")
        path.with_name("other").replace(path)
        await until(lambda: node.status()["link_problems"] != [])
        assert "is not a socket" in " ".join((await command(node, "status")).output.split())
        assert path.read_text() == "mine"

        path.unlink()
        await until(lambda: not node.status()["link_problems"] and not node.status()["worker_group_problem"])


@pytest.mark.parametrize("is_tcp", [False, True])
@pytest.mark.parametrize("limit", ["limits.api_connections_max", "ulimit -n"])
async def test_a_worker_beyond_the_limit_is_told_which_limit(is_tcp, limit, monkeypatch):
    if limit == "ulimit -n":
        monkeypatch.setattr(server.resource, "getrlimit", lambda _: (32, 32))
    slots = {"ulimit -n": 2 if is_tcp else 8}.get(limit, SLOTS)
    limits = {"api_connections_max": 100 if limit == "ulimit -n" else SLOTS}
    async with running(is_tcp=is_tcp, limits=limits) as node, AsyncExitStack() as stack:
        for _ in range(slots):
            await stack.enter_async_context(WorkerHost(path_in(node, "run")))
        surplus = WorkerHost(path_in(node, "run"))
        stack.push_async_callback(surplus.stop)
        with pytest.raises(Unavailable, match=f"OVERLOADED: .*{slots} connections.*{limit}"):
            await surplus.get("alice")
