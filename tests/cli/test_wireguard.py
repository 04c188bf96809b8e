"""`raftstore wireguard`: what operators see, and that no two clients ever get one address."""

from __future__ import annotations

import re
import stat
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from raftstore.cli import output
from raftstore.cli.main import main
from raftstore.config import GATEWAY_LEASE_MS, ClusterConfig
from raftstore.errors import Rejected
from raftstore.manage import wireguard
from raftstore.types import Binding, Reason, Session, SessionState
from raftstore.wireguard import clients
from raftstore.wireguard.clients import CLIENTS, ClientEntry, clients_in
from tests.support.fake_cluster import cli
from tests.support.fake_node import first_map

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

SERVER_KEY = clients.new_key()
SERVER = clients.public_key(SERVER_KEY)
OTHER_KEY = clients.public_key(clients.new_key())


@pytest.fixture
def gateways(cluster: FakeCluster) -> FakeCluster:
    """A cluster with room for six clients."""
    table = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.8/29"]\nnetworks = ["10.0.0.0/24"]\n'
    cluster.path.write_text(cluster.path.read_text() + table)
    (cluster.path.parent / "server.key").write_text(SERVER_KEY + "\n")
    cluster.maps.append(first_map())
    return cluster


def entries(cluster: FakeCluster) -> dict[str, ClientEntry]:
    return clients_in(cluster.nodes["vpn-1"].shared_table.entries)


def serve(cluster: FakeCluster, name: str, owner: str = "vpn-1") -> None:
    """Let a gateway serve the client."""
    remote = Binding("wg0", "udp", "203.0.113.9:4500")
    for node in cluster.nodes.values():
        cluster.on_loop(node.create(name, binding=remote))
        node.sessions[name] = node.sessions[name]._replace(owner=owner)


def test_a_new_client_gets_all_that_it_needs(gateways: FakeCluster) -> None:
    """The cluster knows the public key only."""
    text = gateways.run("wireguard", "add", "alice").stdout
    private = re.findall("PrivateKey = (.*)", text)[0]
    assert entries(gateways) == {"alice": ClientEntry(clients.public_key(private), ("10.0.0.9",), SERVER)}
    assert private.encode() not in gateways.nodes["vpn-1"].shared_table.entries[CLIENTS + "alice"]
    for line in (
        "Address = 10.0.0.9",
        f"PublicKey = {SERVER}",
        "Endpoint = 198.51.100.10:51820",
        "AllowedIPs = 10.0.0.8/29, 10.0.0.0/24",
    ):
        assert f"{line}\n" in text
    assert "\u2584" in gateways.run("wireguard", "add", "phone", "--qr").stdout


def test_a_client_may_keep_its_private_key(gateways: FakeCluster) -> None:
    found = gateways.json("wireguard", "add", "alice", "--public-key", OTHER_KEY, "--address", "10.0.0.14")
    assert entries(gateways) == {"alice": ClientEntry(OTHER_KEY, ("10.0.0.14",), SERVER)}
    assert (found["client"], found["public_key"], found["addresses"]) == ("alice", OTHER_KEY, ["10.0.0.14"])
    assert "PrivateKey = YOUR-PRIVATE-KEY\n" in found["configuration"]


def test_an_entry_that_nobody_can_read_is_named(gateways: FakeCluster) -> None:
    """Other programs may write into the table, too."""
    gateways.on_loop(gateways.nodes["vpn-1"].change_table(0, {CLIENTS + "bob": b"10.0.0.9"}))
    for command in (("add", "alice"), ("list",)):
        result = gateways.run("wireguard", *command)
        assert result.exit_code == 1 and "type `raftstore wireguard remove bob`" in result.stderr
    assert gateways.run("wireguard", "remove", "bob").exit_code == 0
    assert gateways.run("wireguard", "add", "alice").exit_code == 0


def test_the_key_of_the_gateways_is_no_client_s_key(gateways: FakeCluster) -> None:
    """It is easily mixed up with the client's. WireGuard would ignore such a client without a word."""
    result = gateways.run("wireguard", "add", "alice", "--public-key", clients.public_key(SERVER_KEY))
    assert result.exit_code == 1 and "is the key of the gateways" in result.stderr
    assert not entries(gateways)


def test_two_operators_never_give_out_one_address(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bob's operator is faster, after the other one has chosen the same address for Alice."""
    node = gateways.nodes["vpn-1"]
    change = node.change_table

    async def overtaken(expected_version: int, changes: Mapping[str, bytes | None]) -> int:
        monkeypatch.setattr(node, "change_table", change)
        bob = ClientEntry(OTHER_KEY, ("10.0.0.9",), SERVER)
        await change(expected_version, {CLIENTS + "bob": bob.pack()})
        return await change(expected_version, changes)

    monkeypatch.setattr(node, "change_table", overtaken)
    assert "Address = 10.0.0.10\n" in gateways.run("wireguard", "add", "alice").stdout
    assert [entry.addresses for entry in entries(gateways).values()] == [("10.0.0.9",), ("10.0.0.10",)]


def test_a_table_that_changes_all_the_time_ends_the_command(
    gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has a bound like every wait."""

    async def overtaken(expected_version, changes):
        raise Rejected(Reason.VERSION_MISMATCH)

    monkeypatch.setattr(gateways.nodes["vpn-1"], "change_table", overtaken)
    monkeypatch.setattr(wireguard, "CHANGE_ATTEMPTS_MAX", 3)
    assert gateways.run("wireguard", "add", "alice").exit_code == 4


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["add", "alice"], "alice is a client already. Choose another name, or remove the client first."),
        (["add", "a b"], "name: use 1 to 48 letters"),
        (["add", "bob", "--public-key", "secret"], "key: a WireGuard key has 44 characters"),
        (["add", "bob", "--public-key", OTHER_KEY], "alice has this key already. Each client needs its own."),
        (["add", "bob", "--address", "10.0.0.1"], "address: 10.0.0.1 is outside of 10.0.0.8/29"),
        (["add", "bob", "--address", "10.0.0.9"], "address: 10.0.0.9 is taken"),
        (["add", "bob", "--qr", "--public-key", OTHER_KEY], "use either --qr or --public-key"),
        (["move", "bob", "--to", "vpn-2"], "there is no client bob. `raftstore wireguard list` shows all."),
        (["move", "alice", "--to", "vpn-2"], "no gateway serves alice now"),
        (["move", "alice", "--to", "vpn-9"], "there is no node 'vpn-9'. Use one of: vpn-1, vpn-2, vpn-3"),
        (["remove", "bob"], "there is no client bob. `raftstore wireguard list` shows all."),
    ],
)
def test_a_bad_request_is_refused_in_one_line(gateways: FakeCluster, arguments: list[str], problem: str) -> None:
    gateways.run("wireguard", "add", "alice", "--public-key", OTHER_KEY)
    before = gateways.nodes["vpn-1"].shared_table
    result = gateways.run("wireguard", *arguments)
    assert result.exit_code in (1, 2)
    assert problem in result.stderr
    assert (result.stdout, len(re.findall("^(?!Usage|Try|$)", result.stderr, re.MULTILINE))) == ("", 1)
    assert gateways.nodes["vpn-1"].shared_table == before


def test_a_full_range_is_named(gateways: FakeCluster) -> None:
    for number in range(6):
        assert gateways.run("wireguard", "add", f"c{number}").exit_code == 0
    result = gateways.run("wireguard", "add", "alice")
    assert (result.exit_code, result.stderr.count("\n")) == (2, 1)
    assert "all IPv4 addresses are taken; remove a client, or add a range to [wireguard]" in result.stderr


def test_a_missing_part_is_named(cluster: FakeCluster, gateways: FakeCluster, tmp_path: Path) -> None:
    """Each message says what to do."""
    with_table = cluster.path.read_text()
    cluster.path.write_text(with_table.partition("[wireguard]")[0])
    result = cluster.run("wireguard", "list")
    assert (result.exit_code, "Add a table [wireguard]" in result.stderr) == (2, True)
    cluster.path.write_text(with_table)
    (tmp_path / "server.key").write_text("secret")
    result = cluster.run("wireguard", "add", "alice")
    assert "server.key: this is no WireGuard key. `wg genkey` prints one." in result.stderr
    (tmp_path / "server.key").unlink()
    assert "server.key: No such file or directory" in cluster.run("wireguard", "add", "alice").stderr


def test_the_list_joins_what_cluster_and_gateways_know(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A gateway that says nothing about a client leaves the last columns empty."""
    for name, owner in (("alice", "vpn-2"), ("bob", "vpn-3"), ("new", None)):
        gateways.run("wireguard", "add", name)
        if owner is not None:
            serve(gateways, name, owner)
    now = time.time()
    seen = {"last_handshake": now - 30, "arrived_at": now - 7300, "silent_s": 2}
    gateways.nodes["vpn-2"].extra_status = {"clients": {"alice": seen}}
    gateways.stop("vpn-3")
    monkeypatch.setattr(wireguard, "PAGE", 1)
    lines = gateways.run("wireguard", "list").stdout.splitlines()
    assert [re.split("  +", line.strip()) for line in lines] == [
        ["CLIENT", "ADDRESS", "GATEWAY", "EPOCH", "ENDPOINT", "LAST HANDSHAKE", "LAST MOVE"],
        ["alice", "10.0.0.9", "vpn-2", "1", "203.0.113.9:4500", "30 s ago", "2 h ago, silent for less than 3 s"],
        ["bob", "10.0.0.10", "vpn-3", "1", "203.0.113.9:4500", "-", "-"],
        ["new", "10.0.0.11", "-", "-", "-", "-", "-"],
    ]
    found = gateways.json("wireguard", "list")["clients"]
    assert found[0] == found[0] | seen | {"client": "alice", "gateway": "vpn-2", "addresses": ["10.0.0.9"]}
    assert found[2]["gateway"] is None
    gateways.nodes["vpn-2"].extra_status = {"clients": {"alice": {"problem": "the key is damaged"}}}
    assert "cannot be served: the key is damaged" in gateways.run("wireguard", "list").stdout
    monkeypatch.setattr(output, "PIPED_WIDTH", 60)
    narrow = gateways.run("wireguard", "list").stdout
    assert max(map(len, narrow.splitlines())) <= 60
    assert "alice" in narrow


def test_a_client_moves_from_its_present_gateway(gateways: FakeCluster) -> None:
    """Only the owner can move a session, so the command asks the owner."""
    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice", "vpn-3")
    assert gateways.run("wireguard", "move", "alice", "--to", "vpn-2").stdout == "vpn-2 serves alice from now on.\n"
    assert [call[0] for call in gateways.nodes["vpn-3"].calls][-1] == "migrate"
    result = gateways.run("wireguard", "move", "alice", "--to", "vpn-3")
    assert (result.exit_code, "vpn-3 serves alice already" in result.stderr) == (1, True)


def test_a_client_is_not_moved_to_a_witness(gateways: FakeCluster) -> None:
    """The cluster would refuse that too. But the client would be interrupted, and the refusal would blame a lease."""
    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    *others, last = gateways.maps[-1].members
    gateways.maps.append(gateways.maps[-1]._replace(members=(*others, last._replace(role="witness"))))
    result = gateways.run("wireguard", "move", "alice", "--to", "vpn-3")
    assert (result.exit_code, "vpn-3 is a witness" in result.stderr) == (1, True)
    assert "migrate" not in [call[0] for call in gateways.nodes["vpn-1"].calls]


def test_an_expired_session_is_asked_about_now_and_then(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends by itself within a second. Each refusal until then is an event in the audit trail."""
    node = gateways.nodes["vpn-1"]
    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    carry_out, refused = node._do, list[float]()

    async def expired(*arguments: Any) -> Session:
        refused.append(time.monotonic())
        if refused[-1] > refused[0] + 0.3:
            return await carry_out(*arguments)
        raise Rejected(Reason.SESSION_EXPIRED, node.sessions["alice"])

    monkeypatch.setattr(node, "_do", expired)
    assert gateways.run("wireguard", "remove", "alice").exit_code == 0
    assert len(refused) <= 5


def test_a_removed_client_is_served_no_more(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The session ends after the client has left the table, or a gateway would begin it again.

    The client's gateway ends the session too, and may be faster.
    """
    node = gateways.nodes["vpn-1"]
    for name in ("alice", "bob"):
        gateways.run("wireguard", "add", name)
        serve(gateways, name)
    carry_out = node._do
    clients_then: list[str] = []

    async def overtaken(*arguments: Any) -> Session:
        clients_then.extend(entries(gateways))
        monkeypatch.setattr(node, "_do", carry_out)
        node.sessions["alice"] = node.sessions["alice"]._replace(state_version=7)
        return await carry_out(*arguments)

    monkeypatch.setattr(node, "_do", overtaken)
    assert gateways.run("wireguard", "remove", "alice").stdout == "alice is removed.\n"
    assert (node.sessions["alice"].state, node.sessions["alice"].reason) == (SessionState.TERMINATED, "REMOVED")
    assert (clients_then, list(entries(gateways))) == (["bob"], ["bob"])
    assert node.sessions["bob"].state is SessionState.ATTACHED
    gateways.run("wireguard", "add", "new")
    assert gateways.json("wireguard", "remove", "new") == {"removed": "new"}


def test_init_makes_gateways_with_one_key(tmp_path: Path) -> None:
    """Two gateways and a witness are enough. Only the owner of the files can read the key."""
    hosts = ["--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9"]
    ranges = ["--clients", "10.0.0.128/25", "--clients", "fd00::8:0/112", "--network", "10.0.0.0/24"]
    result = cli("init", str(tmp_path), "--wireguard", *hosts, "--address", "198.51.100.10", *ranges)
    assert result.exit_code == 0, result.output
    assert "Each gateway also needs server.key." in result.stdout
    config = ClusterConfig.load(tmp_path / "cluster.conf")
    assert [(n.id, str(n.peer), n.role, n.weight) for n in config.nodes] == [
        ("vpn-1", "10.0.0.1:7400", "voter", 1),
        ("vpn-2", "10.0.0.2:7400", "voter", 1),
        ("witness", "10.0.0.9:7400", "witness", 0),
    ]
    assert config.timing.lease_ttl_ms == GATEWAY_LEASE_MS
    made = config.wireguard
    assert made is not None
    assert (made.address, made.networks) == ("198.51.100.10", ("10.0.0.0/24",))
    assert made.clients == ("10.0.0.128/25", "fd00::8:0/112")
    key = Path(made.key)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    clients.check_key(key.read_text().strip())


def test_a_witness_needs_no_wireguard(tmp_path: Path) -> None:
    """On one host each node has its own port."""
    assert cli("init", str(tmp_path), "--witness", "127.0.0.1").exit_code == 0
    config = ClusterConfig.load(tmp_path / "cluster.conf")
    assert [(n.id, n.peer.port, n.role) for n in config.nodes] == [
        ("vpn-1", 7400, "voter"),
        ("vpn-2", 7401, "voter"),
        ("witness", 7402, "witness"),
    ]
    assert config.wireguard is None


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--wireguard"], "Use --wireguard, --address and --clients together, or none of them."),
        (["--address", "1.2.3.4", "--clients", "10.0.0.0/24"], "Use --wireguard, --address and --clients together"),
        (["--wireguard", "--address", "x", "--clients", "10.0.0.0/24"], "wireguard.address: 'x' cannot be used"),
        (["--host", "a", "--host", "b", "--host", "c", "--witness", "d"], "3 hosts for 2 nodes beside the witness"),
        (["--strategy", "sticky", "--witness", "d"], 'it is "witness", but with the strategy "sticky"'),
    ],
)
def test_init_refuses_what_makes_no_gateways(tmp_path: Path, arguments: list[str], problem: str) -> None:
    result = cli("init", str(tmp_path / "c"), *arguments)
    assert (result.exit_code, problem in result.stderr) == (2, True), result.stderr
    assert not (tmp_path / "c").exists()


@pytest.mark.parametrize("reason", [Reason.VERSION_MISMATCH, Reason.NODE_NOT_LIVE])
def test_a_removal_ends_when_the_session_cannot_be_ended(gateways, monkeypatch, reason):
    """The client is out of the table by then, and the message says so."""

    async def refuse(*_, **__):
        raise Rejected(reason)

    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    monkeypatch.setattr(gateways.nodes["vpn-1"], "terminate", refuse)
    result = gateways.run("wireguard", "remove", "alice", "--timeout", "2")
    assert result.exit_code == 1
    assert "alice is no client any more, but its session has not ended yet" in result.stderr
    assert reason.name in result.stderr
    assert entries(gateways) == {}


@pytest.mark.parametrize("typed", ["10.0.0.12/32", " 10.0.0.12 "])
def test_an_address_may_be_typed_as_in_the_files_of_wireguard(gateways, typed):
    assert gateways.json("wireguard", "add", "alice", "--address", typed)["addresses"] == ["10.0.0.12"]


def test_a_network_behind_a_client_is_refused_by_name(gateways):
    result = gateways.run("wireguard", "add", "alice", "--address", "10.0.0.12/30")
    assert "10.0.0.12/30 is a network" in result.stderr
    assert entries(gateways) == {}


def test_a_qr_code_is_white_on_black_on_every_terminal(gateways):
    arguments = ["wireguard", "add", "phone", "--qr", "--config", str(gateways.path)]
    lines = CliRunner().invoke(main, arguments, color=True).stdout.splitlines()
    assert len(lines) > 20
    assert all(line.startswith("\x1b[97m\x1b[40m") and line.endswith("\x1b[0m") for line in lines)
