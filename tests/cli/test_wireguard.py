"""`raftstore wireguard`: what operators see, and that no two clients ever get the same address."""

import re
import stat
import time
from collections.abc import Mapping
from functools import partial
from ipaddress import ip_interface
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import segno
from click.testing import CliRunner

from raftstore.cli import output
from raftstore.cli.main import main
from raftstore.config import ClusterConfig
from raftstore.config.timings import BUSY
from raftstore.errors import Rejected
from raftstore.manage.wireguard import clients as wireguard
from raftstore.manage.wireguard import listing, moves
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.types import Binding, Reason, Session, SessionState
from raftstore.wireguard.clients import keys
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry
from raftstore.wireguard.clients.keys import PresharedKeySeal, check_key, new_key, new_preshared_key, public_key
from raftstore.wireguard.kernel import state as kernel
from tests.cli.wireguard_rig import OTHER_KEY, SERVER, SERVER_KEY, edit_table, entries, without_retired
from tests.support.fake_cluster import cli
from tests.support.statuses import address_status

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


def serve(cluster: FakeCluster, name: str, owner: str = "vpn-1") -> None:
    """Make a gateway serve the client."""
    remote = Binding("wg0", "udp", "203.0.113.9:4500")
    for node in cluster.nodes.values():
        cluster.on_loop(node.create(name, binding=remote))
        node.sessions[name] = node.sessions[name]._replace(owner=owner)


def test_a_new_client_gets_everything_it_needs(gateways: FakeCluster) -> None:
    """The cluster knows the public key only."""
    text = gateways.run("wireguard", "add", "alice").stdout
    private = re.findall("PrivateKey = (.*)", text)[0]
    assert entries(gateways) == {"alice": ClientEntry(public_key(private), ("10.0.0.9",), SERVER)}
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


def test_an_unreadable_entry_is_reported(gateways: FakeCluster) -> None:
    """Other programs may write into the table, too."""
    gateways.on_loop(gateways.nodes["vpn-1"].change_table(0, {CLIENTS + "bob": b"10.0.0.9"}))
    for command in (("add", "alice"), ("list",)):
        result = gateways.run("wireguard", *command)
        assert result.exit_code == 1 and "run `raftstore wireguard remove bob`" in result.stderr
    assert gateways.run("wireguard", "remove", "bob").exit_code == 0
    assert gateways.run("wireguard", "add", "alice").exit_code == 0


def test_the_gateway_key_is_refused_as_a_client_key(gateways: FakeCluster) -> None:
    """It is easily mixed up with the client's. WireGuard would silently ignore such a client."""
    result = gateways.run("wireguard", "add", "alice", "--public-key", public_key(SERVER_KEY))
    assert result.exit_code == 1 and "is the gateways' key" in result.stderr
    assert not entries(gateways)


def test_two_operators_never_assign_the_same_address(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bob's operator commits first, after the other operator has chosen the same address for Alice."""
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


def test_the_command_gives_up_on_a_constantly_changing_table(
    gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its retries are bounded, like every wait."""

    async def overtaken(expected_version, changes):
        raise Rejected(Reason.VERSION_MISMATCH)

    monkeypatch.setattr(gateways.nodes["vpn-1"], "change_table", overtaken)
    monkeypatch.setattr(wireguard, "CHANGE_ATTEMPTS_MAX", 3)
    assert gateways.run("wireguard", "add", "alice").exit_code == 4


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["add", "alice"], "alice already exists. Choose another name, or remove the client first."),
        (["add", "a b"], "name: use 1 to 48 letters"),
        (["add", "bob", "--public-key", "secret"], "key: it has 6 characters, but a key has 44"),
        (["add", "bob", "--public-key", OTHER_KEY], "alice already has this key. Each client needs its own."),
        (["add", "bob", "--address", "10.0.0.1"], "address: 10.0.0.1 is outside 10.0.0.8/29"),
        (["add", "bob", "--address", "10.0.0.9"], "address: 10.0.0.9 is taken"),
        (["add", "bob", "--qr", "--public-key", OTHER_KEY], "use either --qr or --public-key"),
        (["move", "bob", "--to", "vpn-2"], "there is no client bob. `raftstore wireguard list` shows all clients."),
        (["move", "alice", "--to", "vpn-2"], "no gateway serves alice now"),
        (["move", "alice", "--to", "vpn-9"], "there is no node 'vpn-9'. Use one of: vpn-1, vpn-2, vpn-3"),
        (["remove", "bob"], "there is no client bob. `raftstore wireguard list` shows all clients."),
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


def test_a_full_range_is_reported(gateways: FakeCluster) -> None:
    for number in range(6):
        assert gateways.run("wireguard", "add", f"c{number}").exit_code == 0
    result = gateways.run("wireguard", "add", "alice")
    assert (result.exit_code, result.stderr.count("\n")) == (2, 1)
    assert "all IPv4 addresses are taken; remove a client, or add a range to [wireguard]" in result.stderr


def test_a_missing_part_is_reported(cluster: FakeCluster, gateways: FakeCluster, tmp_path: Path) -> None:
    """Each message says what to do."""
    with_table = cluster.path.read_text()
    cluster.path.write_text(with_table.partition("[wireguard]")[0])
    result = cluster.run("wireguard", "list")
    assert (result.exit_code, "has no [wireguard] table" in result.stderr) == (2, True)
    cluster.path.write_text(with_table)
    (tmp_path / "server.key").write_text("secret")
    result = cluster.run("wireguard", "add", "alice")
    assert "server.key: line 1: not a WireGuard key: it has 6 characters" in result.stderr
    assert "`wg genkey` prints one." in result.stderr
    (tmp_path / "server.key").unlink()
    assert "server.key: No such file or directory" in cluster.run("wireguard", "add", "alice").stderr


def test_the_list_combines_cluster_and_gateway_data(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A gateway that reports nothing about a client leaves the last columns empty."""
    for name, owner in (("alice", "vpn-2"), ("bob", "vpn-3"), ("new", None)):
        gateways.run("wireguard", "add", name)
        if owner is not None:
            serve(gateways, name, owner)
    now = time.time()
    seen = {"last_handshake": now - 30, "arrived_at": now - 7300, "silent_s": 2}
    seen |= {"received_bytes": 1536, "sent_bytes": 300 << 20}
    gateways.nodes["vpn-2"].extra_status = {"clients": {"alice": seen}}
    gateways.stop("vpn-3")
    monkeypatch.setattr(listing, "PAGE", 1)
    lines = gateways.run("wireguard", "list").stdout.splitlines()
    rows = [re.split("  +", line.strip()) for line in lines]
    assert [row[7:] for row in rows] == [
        ["STATE", "RECEIVED", "SENT", "LABEL"],
        ["connected", "1.5 KiB", "300 MiB", "-"],
        ["unknown", "-", "-", "-"],
        ["waiting", "-", "-", "-"],
    ]
    assert [row[:7] for row in rows] == [
        ["CLIENT", "ADDRESS", "GATEWAY", "EPOCH", "ENDPOINT", "LAST HANDSHAKE", "LAST MOVE"],
        ["alice", "10.0.0.9", "vpn-2", "1", "203.0.113.9:4500", "30 s ago", "2 h ago, answered within 3 s"],
        ["bob", "10.0.0.10", "vpn-3", "1", "203.0.113.9:4500", "-", "-"],
        ["new", "10.0.0.11", "-", "-", "-", "-", "-"],
    ]
    found = gateways.json("wireguard", "list")["clients"]
    assert found[0] == found[0] | seen | {"client": "alice", "gateway": "vpn-2", "addresses": ["10.0.0.9"]}
    assert found[2]["gateway"] is None
    gateways.nodes["vpn-2"].extra_status = {"clients": {"alice": {"problem": "the key is damaged"}}}
    assert "cannot be served: the key is damaged" in gateways.run("wireguard", "list").stdout
    assert gateways.json("wireguard", "list")["clients"][0]["state"] == "refused"
    gateways.nodes["vpn-2"].extra_status = {"clients": {"alice": {}}}
    assert gateways.json("wireguard", "list")["clients"][0]["state"] == "idle"
    sessions = gateways.nodes["vpn-1"].sessions
    sessions["alice"] = sessions["alice"]._replace(binding=NOWHERE)
    assert gateways.json("wireguard", "list")["clients"][0]["state"] == "never_seen"


def test_a_client_moves_from_its_current_gateway(gateways: FakeCluster) -> None:
    """Only the owner can move a session, so the command asks the owner."""
    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice", "vpn-3")
    assert gateways.run("wireguard", "move", "alice", "--to", "vpn-2").stdout == "vpn-2 serves alice from now on.\n"
    assert [call[0] for call in gateways.nodes["vpn-3"].calls][-1] == "migrate"
    result = gateways.run("wireguard", "move", "alice", "--to", "vpn-3")
    assert (result.exit_code, "vpn-3 already serves alice" in result.stderr) == (0, True)


@pytest.mark.parametrize(("gone", "why"), [({"vpn-3"}, "is down or unreachable"), (set(), "has no lease")])
def test_a_refused_move_names_the_gateway_that_is_down(gateways, monkeypatch, gone, why):
    async def refuse(*_arguments, **_options):
        raise Rejected(Reason.NODE_NOT_LIVE, owner.sessions["alice"])

    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    owner = gateways.nodes["vpn-1"]
    owner.gone = gone
    monkeypatch.setattr(owner, "migrate", refuse)
    result = gateways.run("wireguard", "move", "alice", "--to", "vpn-3")
    assert result.exit_code == 4
    assert result.stderr == (
        f"raftstore: rejected: NODE_NOT_LIVE. vpn-3 {why}, so nothing was moved. See `raftstore status`.\n"
    )


def test_a_client_is_not_moved_to_a_witness(gateways: FakeCluster) -> None:
    """The cluster would refuse that too, but the client would be interrupted, and the refusal would blame a lease."""
    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    *others, last = gateways.maps[-1].members
    gateways.maps.append(gateways.maps[-1]._replace(members=(*others, last._replace(role="witness"))))
    result = gateways.run("wireguard", "move", "alice", "--to", "vpn-3")
    assert (result.exit_code, "vpn-3 is a witness" in result.stderr) == (1, True)
    assert "migrate" not in [call[0] for call in gateways.nodes["vpn-1"].calls]


def test_an_expired_session_is_polled_at_intervals(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends on its own within a second. Each refusal until then is an event in the audit trail."""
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


def test_a_removed_client_is_no_longer_served(gateways: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The session ends after the client has left the table, or a gateway would recreate it.

    The client's gateway ends the session too, and may get there first.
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
    again = gateways.run("wireguard", "remove", "alice")
    assert (again.exit_code, again.stderr) == (0, "alice was already removed.\n")
    gateways.run("wireguard", "add", "new")
    assert gateways.json("wireguard", "remove", "new") == {"removed": "new"}


def test_init_creates_gateways_with_one_key(tmp_path: Path) -> None:
    """Two gateways and a witness are enough. Only the owner of the files can read the key."""
    hosts = ["--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9"]
    ranges = ["--clients", "10.0.0.128/25", "--clients", "fd00::8:0/112", "--network", "10.0.0.0/24"]
    result = cli("init", str(tmp_path), "--wireguard", *hosts, "--address", "198.51.100.10", *ranges)
    assert result.exit_code == 0, result.output
    assert f"ssh 10.0.0.2 env '$(command -v sudo)' raftstore install - < {tmp_path}/vpn-2.bundle" in result.stdout
    assert f"raftstore bootstrap --config {tmp_path}/cluster.conf" in result.stdout
    config = ClusterConfig.load(tmp_path / "cluster.conf")
    assert [(n.id, str(n.peer), n.role, n.weight) for n in config.nodes] == [
        ("vpn-1", "10.0.0.1:7400", "voter", 1),
        ("vpn-2", "10.0.0.2:7400", "voter", 1),
        ("witness", "10.0.0.9:7400", "witness", 0),
    ]
    assert {key: getattr(config.timing, key) for key in BUSY.keys} == BUSY.keys
    made = config.wireguard
    assert made is not None
    assert (made.address, made.networks) == ("198.51.100.10", ("10.0.0.0/24",))
    assert made.clients == ("10.0.0.128/25", "fd00::8:0/112")
    key = Path(made.key)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    check_key(key.read_text().strip())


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
        (["--wireguard"], "Gateways need --address and --clients"),
        (["--address", "1.2.3.4", "--clients", "10.0.0.0/24"], "either --lan SUBNET, if they share one LAN, or"),
        (
            ["--wireguard", "--address", "x", "--clients", "10.0.0.0/24", "--network", "10.1.0.0/24"],
            "wireguard.address: 'x' cannot be used",
        ),
        (
            ["--host", "a", "--host", "b", "--host", "c", "--witness", "d", "--nodes", "3"],
            "3 hosts for 2 nodes besides the witness",
        ),
        (["--strategy", "sticky", "--witness", "d"], 'it is "witness", but with the strategy "sticky"'),
    ],
)
def test_init_refuses_invalid_gateway_settings(tmp_path: Path, arguments: list[str], problem: str) -> None:
    result = cli("init", str(tmp_path / "c"), *arguments)
    assert (result.exit_code, problem in result.stderr) == (2, True), result.stderr
    assert not (tmp_path / "c").exists()


@pytest.mark.parametrize("reason", [Reason.VERSION_MISMATCH, Reason.NODE_NOT_LIVE])
def test_a_removal_returns_when_the_session_cannot_be_ended(gateways, monkeypatch, reason):
    """The client is out of the table by then, and the message reports that."""

    async def refuse(*_, **__):
        raise Rejected(reason)

    gateways.run("wireguard", "add", "alice")
    serve(gateways, "alice")
    monkeypatch.setattr(gateways.nodes["vpn-1"], "terminate", refuse)
    result = gateways.run("wireguard", "remove", "alice", "--timeout", "2")
    assert result.exit_code == 1
    assert "alice is removed, but its session has not ended yet" in result.stderr
    assert reason.name in result.stderr
    assert entries(gateways) == {}


@pytest.mark.parametrize("typed", ["10.0.0.12/32", " 10.0.0.12 "])
def test_an_address_may_be_given_in_wireguard_syntax(gateways, typed):
    assert gateways.json("wireguard", "add", "alice", "--address", typed)["addresses"] == ["10.0.0.12"]


def test_a_network_is_not_an_address(gateways):
    result = gateways.run("wireguard", "add", "alice", "--address", "10.0.0.12/30")
    assert "10.0.0.12/30 is a network" in result.stderr
    assert entries(gateways) == {}


def test_add_says_how_long_a_client_may_wait_if_the_logged_lease_is_long(gateways):
    assert "within" not in gateways.run("wireguard", "add", "alice").stderr
    timing = {"timing.short_lease_ms": 500, "timing.lease_ttl_ms": 6_000}
    gateways.maps.append(gateways.maps[-1].with_settings(timing))
    wait = "The gateways accept bob within 6 s. WireGuard retries every 5 s, so connecting can take up to 11 s."
    assert wait in gateways.run("wireguard", "add", "bob").stderr


def test_a_site_gets_everything_it_needs(gateways, addresses):
    edit_table(gateways, 'endpoint = "gateway.example"\ndns = ["10.0.0.9", "corp.example"]\nmtu = 1380')
    edit_table(gateways, 'tunnel_addresses = ["10.0.0.9"]')
    gateways.run("wireguard", "add", "north", "--network", "192.168.1.0/24")
    options = "--preshared-key --network 192.168.2.1/24,192.168.3.0/24 --endpoint south.example.org:4500 --keepalive 20"
    text = gateways.run("wireguard", "add", "south", "--label", "Süd, 2nd floor", *options.split()).stdout
    entry = entries(gateways)["south"]
    secret = PresharedKeySeal(SERVER_KEY).open(entry.sealed_key, entry.key)
    networks = ("192.168.2.0/24", "192.168.3.0/24")
    assert entry[3:] == ("Süd, 2nd floor", entry.sealed_key, networks, "south.example.org:4500", 20, ())
    shown = gateways.run("wireguard", "show", "south").stdout
    assert shown == re.sub("PrivateKey = .*", "PrivateKey = YOUR-PRIVATE-KEY", text)
    assert shown.splitlines()[2:] == [
        "Address = 10.0.0.11",
        "ListenPort = 4500",
        "DNS = 10.0.0.9, corp.example",
        "MTU = 1380",
        "",
        "[Peer]",
        f"PublicKey = {SERVER}",
        f"PresharedKey = {secret}",
        "Endpoint = gateway.example:51820",
        "AllowedIPs = 10.0.0.8/29, 10.0.0.0/24, 192.168.1.0/24",
        "PersistentKeepalive = 25",
    ]


def test_a_preshared_key_comes_from_a_file_or_from_stdin(gateways, tmp_path):
    secret, file = new_preshared_key(), tmp_path / "alice.psk"
    file.write_bytes(f"\ufeff{secret}\r\n".encode())
    assert secret in gateways.run("wireguard", "add", "alice", "--preshared-key-file", str(file)).stdout
    arguments = ["wireguard", "add", "bob", "--preshared-key-file", "-", "--config", str(gateways.path)]
    for wrong, advice in ((b"", "wg genpsk"), (b"\xff" * 44, "as UTF-8"), (secret[1:].encode(), "wg genpsk")):
        result = CliRunner().invoke(main, arguments, input=wrong)
        assert (result.exit_code, advice in result.stderr, secret[1:] in result.output) == (2, True, False)
    assert secret in CliRunner().invoke(main, arguments, input=secret).stdout


def test_show_needs_the_gateway_key_only_for_a_preshared_key(gateways, tmp_path):
    gateways.run("wireguard", "add", "alice", "--preshared-key")
    gateways.run("wireguard", "add", "bob")
    (tmp_path / "server.key").write_text(new_key())
    assert "cannot be decrypted" in gateways.run("wireguard", "show", "alice").stderr
    (tmp_path / "server.key").unlink()
    result = gateways.run("wireguard", "show", "alice")
    assert (result.exit_code, result.stdout, "server.key decrypts" in result.stderr) == (1, "", True)
    assert f"PublicKey = {SERVER}" in gateways.json("wireguard", "show", "bob")["configuration"]


@pytest.mark.parametrize("option", ["--preshared-key", "--network=172.16.0.0/24", "--endpoint=a:1", "--keepalive=9"])
def test_a_client_is_added_whole_before_the_level_has_risen(gateways, option):
    """The nodes of the last release serve such a cluster, and their gateways read every field at any level."""
    gateways.maps.append(gateways.maps[-1]._replace(level=1))
    assert gateways.run("wireguard", "add", "alice", option).exit_code == 0
    alice = entries(gateways)["alice"]
    assert alice.sealed_key or alice.networks or alice.endpoint or alice.keepalive


def test_a_disabled_client_keeps_its_place(gateways):
    node = gateways.nodes["vpn-1"]
    newer = ClientEntry(OTHER_KEY, ("10.0.0.9",), SERVER).pack()[:-1] + b',"more":1}'
    gateways.on_loop(node.change_table(0, {CLIENTS + "alice": newer}))
    serve(gateways, "alice")
    for _ in range(2):
        assert gateways.run("wireguard", "disable", "alice").stdout == "alice is disabled.\n"
        assert node.shared_table == (2, {DISABLED + "alice": newer})
    assert node.sessions["alice"].state is SessionState.TERMINATED
    assert gateways.json("wireguard", "list")["clients"][0]["state"] == "disabled"
    assert "Address = 10.0.0.9" in gateways.run("wireguard", "show", "alice").stdout
    assert "alice is disabled" in gateways.run("wireguard", "move", "alice", "--to", "vpn-2").stderr
    assert gateways.json("wireguard", "add", "bob")["addresses"] == ["10.0.0.10"]
    for _ in range(2):
        assert gateways.json("wireguard", "enable", "alice") == {"enabled": "alice"}
        assert (node.shared_table.version, DISABLED + "alice" in node.shared_table.entries) == (4, False)
    again = node.shared_table.entries[CLIENTS + "alice"]
    assert again != newer, "a gateway that was cut off would notice nothing"
    assert (ClientEntry.read(again), b'"more":1' in again) == (ClientEntry.read(newer), True)
    gateways.run("wireguard", "disable", "alice")
    gateways.run("wireguard", "remove", "alice")
    assert list(without_retired(node.shared_table.entries)) == [CLIENTS + "bob"]
    for command in ("disable", "enable", "show"):
        assert "there is no client alice" in gateways.run("wireguard", command, "alice").stderr


def test_a_client_stays_disabled_if_its_address_is_gone(gateways):
    """A stored table may have given the address of a disabled client to another one."""
    alice, bob = (ClientEntry(new_key(), ("10.0.0.9",), SERVER).pack() for _ in range(2))
    gateways.on_loop(gateways.nodes["vpn-1"].change_table(0, {DISABLED + "alice": alice, CLIENTS + "bob": bob}))
    assert "alice stays disabled: 10.0.0.9 is taken by bob" in gateways.run("wireguard", "enable", "alice").stderr
    assert list(entries(gateways)) == ["bob"]


@pytest.mark.parametrize("width", [80, 100, 120])
def test_the_list_fits_a_terminal_without_wrapping_an_address(gateways, monkeypatch, width):
    label = "Zoë's \x1b[2Jlaptop in the [red]north office, second floor"
    gateways.run("wireguard", "add", "alice-laptop", "--label", label, "--network", "192.168.100.0/24")
    gateways.run("wireguard", "add", "bob")
    serve(gateways, "alice-laptop")
    serve(gateways, "bob")
    seen = {"last_handshake": 1, "arrived_at": 1, "silent_s": 2, "received_bytes": 1023 << 20, "sent_bytes": 5}
    gateways.nodes["vpn-1"].extra_status = {"clients": {"alice-laptop": seen, "bob": {"problem": "it is damaged"}}}
    monkeypatch.setattr(output, "PIPED_WIDTH", width)
    text = gateways.run("wireguard", "list").stdout
    assert max(map(len, text.splitlines())) <= width
    for whole in ("alice-laptop", "192.168.100.0/24", "LAST HANDSHAKE", "idle", "\\x1b[2Jlaptop", "[red]north"):
        assert whole in text
    assert ("vpn-1" in text) == ("1023 MiB" in text) == (width >= 100)
    assert "\nbob cannot be served: it is damaged\nWith `| less -S` you also see EPOCH" in text
    assert gateways.json("wireguard", "list")["clients"][0]["label"] == label


def test_the_list_says_why_packets_were_dropped(gateways, monkeypatch):
    causes = {"a": "networks", "b": "access_list", "c": "metadata", "d": "of a later release"}
    seen = {}
    for number, (name, cause) in enumerate(causes.items()):
        gateways.run("wireguard", "add", name)
        serve(gateways, name)
        last = {"at": int(time.time()) - 7_200 * (4 - number), "destination": "192.0.2.1:22/tcp", "cause": cause}
        seen[name] = {"dropped_packets": 1 + 1_000 * number, "last_dropped": last}
    assert "DROPPED" not in gateways.run("wireguard", "list").stdout
    gateways.nodes["vpn-1"].extra_status = {"clients": seen}
    piped = gateways.run("wireguard", "list").stdout
    assert "1 packet 8 h ago to 192.0.2.1:22/tcp, which `networks` does not allow" in piped
    assert "1,001 packets, the last 6 h ago to 192.0.2.1:22/tcp, which its access list does not allow" in piped
    first = gateways.json("wireguard", "list")["clients"][0]
    assert first == first | seen["a"]

    monkeypatch.setattr(output, "PIPED_WIDTH", 80)
    monkeypatch.setattr("raftstore.cli.wireguard.table.DROPPING_CLIENTS_SHOWN_MAX", 2)
    text = gateways.run("wireguard", "list").stdout
    assert re.findall(r"^Dropped from (\w+): ", text, re.MULTILINE) == ["d", "c"]
    assert "what was dropped from 2 more" in text
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("name", ["accounting-laptop-2", "n" * 48])
def test_the_list_never_folds_a_name_and_keeps_the_last_handshake(gateways, monkeypatch, name):
    gateways.run("wireguard", "add", name, "--label", "Accounting, second floor")
    gateways.run("wireguard", "add", "reception-phone", "--expires", "90d")
    serve(gateways, name)
    gateways.nodes["vpn-1"].extra_status = {"clients": {name: {"last_handshake": int(time.time()) - 7_200}}}
    monkeypatch.setattr(output, "PIPED_WIDTH", 80)
    lines = gateways.run("wireguard", "list").stdout.splitlines()
    assert any(line.startswith(f"{name} ") and " ago " in line for line in lines)
    assert max(map(len, lines)) <= 80


def test_a_qr_code_has_its_own_colors_and_its_quiet_zone_even_in_a_pipe(gateways, monkeypatch):
    """This reads the modules back as a terminal of any theme shows them, and compares them with the expected ones."""
    monkeypatch.setattr(keys, "new_key", partial(str, new_key()))
    rows = []
    for line in gateways.run("wireguard", "add", "phone", "--qr").stdout.splitlines():
        blocks = re.fullmatch("\x1b\\[38;5;231m\x1b\\[48;5;232m(.*)\x1b\\[0m", line)[1]  # white on black
        rows += [[block not in white for block in blocks] for white in ("█▀", "█▄")]
    text = gateways.run("wireguard", "show", "phone").stdout.replace("YOUR-PRIVATE-KEY", keys.new_key())
    right = [list(map(bool, row)) for row in segno.make(text, error="l").matrix_iter(border=4)]
    assert rows[: len(right)] == right
    assert len(right) <= 80


def test_a_configuration_too_large_for_a_qr_code_is_not_lost(gateways):
    networks = ", ".join(f'"fd00:1234:5678:{number}::/64"' for number in range(200))
    gateways.path.write_text(gateways.path.read_text().replace('"10.0.0.0/24"', networks))
    result = gateways.run("wireguard", "add", "phone", "--qr")
    assert (result.exit_code, "PrivateKey" in result.stdout, "follows as text" in result.stderr) == (0, True, True)


@pytest.mark.parametrize(
    ("mode", "what", "advice"),
    [
        ("floating", ["alice"], "move --to NODE"),
        ("balanced", ["alice"], "raftstore drain"),
        ("balanced", ["--address"], 'only in "floating" mode'),
        ("shared", ["--address"], 'only in "floating" mode'),
        ("floating", ["--address"], "no gateway holds the virtual IP now"),
        ("floating", ["--address", "198.51.100.10"], "--address without a value"),
        ("floating", [], "no gateway holds the virtual IP now"),
        ("floating", ["alice", "--address"], "Name either a client"),
        ("shared", [], "Name either a client"),
    ],
)
def test_each_mode_says_what_can_be_moved(gateways, mode, what, advice):
    edit_table(gateways, f'mode = "{mode}"')
    result = gateways.run("wireguard", "move", *what, "--to", "vpn-2")
    assert (result.exit_code in (1, 2), advice in result.stderr) == (True, True)


def test_a_client_file_is_private_and_never_overwritten(gateways, tmp_path):
    path = tmp_path / "alice.conf"
    result = gateways.run("wireguard", "add", "alice", "--file", str(path), "-o", "json")
    [private] = re.findall("PrivateKey = (.*)", path.read_text())
    assert stat.S_IMODE(path.stat().st_mode) == 0o600 and private not in result.output
    for words in (("add", "bob"), ("set", "alice", "--new-key")):
        for taken, message in ((path, "already exists"), (tmp_path / "missing/file", "Cannot create")):
            result = gateways.run("wireguard", *words, "--file", str(taken))
            assert (result.exit_code, message in result.stderr) == (2, True)
    assert [entry.key for entry in entries(gateways).values()] == [public_key(private)] and private in path.read_text()

    renewed = tmp_path / "renewed.conf"
    assert gateways.run("wireguard", "add", "alice", "--file", str(renewed)).exit_code == 1  # The name is taken.
    assert gateways.run("wireguard", "set", "alice", "--label", "x", "--file", str(renewed)).exit_code == 2
    assert gateways.run("wireguard", "set", "alice", "--new-key", "--file", str(renewed)).exit_code == 0
    assert entries(gateways)["alice"].key == public_key(re.findall("PrivateKey = (.*)", renewed.read_text())[0])


@pytest.mark.parametrize(("own", "words"), [("198.51.100.2/24", "dev ens3"), ("192.0.2.2/24", 'Replace "auto"')])
def test_an_export_fills_in_the_interface_or_asks_for_it(gateways, monkeypatch, own, words):
    link = kernel.Link("ens3", 2, "", "", 1500, True, True, False, (ip_interface(own),))
    monkeypatch.setattr(kernel, "links", lambda: {"ens3": link})
    edit_table(gateways, 'inner = "auto"')
    gateways.run("wireguard", "add", "alice")
    assert words in gateways.run("wireguard", "export").stdout


def move_address(gateways, monkeypatch, reports):
    """Move the address to vpn-2, whose status reports these states in turn."""
    edit_table(gateways, 'mode = "floating"')
    serve(gateways, ADDRESS)
    holder = gateways.nodes["vpn-2"]
    status, reports = holder.status, iter(reports)
    monkeypatch.setattr(holder, "status", lambda: status() | {"address": next(reports)})
    monkeypatch.setattr(moves, "POLL_S", 0.001)
    return gateways.run("wireguard", "move", "--address", "--to", "vpn-2")


FAILED = address_status("failed", epoch=2, problem="the cloud says no")
ANNOUNCED = address_status(epoch=2)


def test_the_address_has_moved_when_it_is_announced_under_its_new_epoch(gateways, monkeypatch):
    reports = iter([ANNOUNCED | {"epoch": 1}, FAILED, ANNOUNCED])
    assert "vpn-2 holds the virtual IP, and has announced it" in move_address(gateways, monkeypatch, reports).stdout
    assert list(reports) == []


def test_an_address_that_is_not_announced_in_time_is_a_failure(gateways, monkeypatch):
    monkeypatch.setattr(moves, "ADDRESS_GRACE_S", 0.05)
    edit_table(gateways, "announce_timeout_ms = 1000")
    result = move_address(gateways, monkeypatch, repeat(FAILED))
    assert (result.exit_code, "within 1.05 s: the cloud says no" in result.stderr) == (1, True)


def test_an_address_that_was_passed_on_is_a_failure(gateways, monkeypatch):
    def reports():
        yield FAILED
        sessions = gateways.nodes["vpn-1"].sessions
        sessions[ADDRESS] = sessions[ADDRESS]._replace(owner="vpn-3")
        yield None

    result = move_address(gateways, monkeypatch, reports())
    assert (result.exit_code, "the cloud says no. Now vpn-3 has it" in result.stderr) == (1, True)


def test_the_address_moves_although_its_holder_has_just_updated_the_session(gateways, monkeypatch):
    holder = gateways.nodes["vpn-1"]
    attempts = []

    async def updated_first(op, session_id, arguments):
        if op == "migrate":
            attempts.append(arguments["expected_version"])
            holder.sessions[ADDRESS] = holder.sessions[ADDRESS]._replace(state_version=7)

    monkeypatch.setattr(holder, "_op", updated_first)
    assert "vpn-2 holds the virtual IP" in move_address(gateways, monkeypatch, repeat(ANNOUNCED)).stdout
    assert attempts == [1, 7]


@pytest.mark.parametrize(("home", "is_reset"), [("vpn-2", True), ("vpn-1", False)])
def test_a_move_to_the_holder_makes_it_the_home(gateways, monkeypatch, home, is_reset):
    edit_table(gateways, 'mode = "floating"')
    serve(gateways, ADDRESS)
    holder = gateways.nodes["vpn-1"]
    status = holder.status
    monkeypatch.setattr(holder, "status", lambda: status() | {"address": ANNOUNCED | {"epoch": 1, "home": home}})
    assert gateways.run("wireguard", "move", "--address", "--to", "vpn-1").exit_code == 0
    assert any(call[0] == "set_value" for call in holder.calls) is is_reset


@pytest.mark.parametrize(("name", "message"), [("clients/", "names a directory"), ("--qr", "looks like an option")])
def test_a_file_name_that_is_a_mistake_adds_no_client(gateways, tmp_path, monkeypatch, name, message):
    monkeypatch.chdir(tmp_path)
    result = gateways.run("wireguard", "add", "alice", "--file", name)
    assert (result.exit_code, message in result.stderr, entries(gateways)) == (2, True, {})


@pytest.mark.parametrize(("name", "is_refused"), [("alice-macbook.conf", False), ("alice-macbook-air.conf", True)])
def test_a_file_name_that_wg_quick_refuses_gets_a_warning(gateways, tmp_path, name, is_refused):
    result = gateways.run("wireguard", "add", "alice", "--file", str(tmp_path / name))
    assert (result.exit_code, "wg-quick" in result.stderr) == (0, is_refused)
