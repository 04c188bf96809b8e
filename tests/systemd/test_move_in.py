"""Follows docs/run/move-in.md from a running `wg-quick` server to a cluster and back, without touching any client."""

import asyncio
import contextlib
import re
import socket
from base64 import b64decode

from jepsen_like.tunnel.user import ARRIVES_S, udp
from raftstore.manage import Cluster
from raftstore.system.programs import run
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import public_key
from tests.systemd.machines import until
from tests.systemd.office import GUIDE, NODES, OLD_ADDRESS, PUBLIC, WEB, Guide, blocks_below
from tests.systemd.old_vpn import (
    KEYS,
    PRESHARED,
    clients_dial_again,
    make_the_new_address_last,
    questions_get_answers,
    start_old_vpn,
    statuses,
    wait_for_gateways,
)
from tests.wireguard.example_network import Download

USE_IT = "## 3. Use it"
RECOVERY = GUIDE.parents[1] / "operate/recovery.md"
WITH_DEBUG_LOG = "[Service]\nExecStart=\nExecStart=/opt/raftstore/bin/raftstore run --node %i --log-level debug\n"


@contextlib.contextmanager
def conversation(client, host, address):
    """Open a TCP connection, and yield a function that makes one round trip over it."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(host.inside(lambda: socket.create_server((address, 22))))
        near = stack.enter_context(client.inside(lambda: socket.create_connection((address, 22), ARRIVES_S)))
        far = stack.enter_context(listener.accept()[0])
        far.settimeout(ARRIVES_S)

        def talk():
            near.sendall(b"!")
            far.sendall(far.recv(1))
            assert near.recv(1) == b"!"

        yield talk


def phone_downloads(office):
    with (
        office.hosts["web"].inside(lambda: socket.create_server((WEB, 0))) as listener,
        office["phone"].host.inside(lambda: socket.create_connection(listener.getsockname(), ARRIVES_S)) as reader,
        listener.accept()[0] as writer,
    ):
        download = Download(reader, writer)
        download.go_on()
    assert download.source == PUBLIC, "it went past the tunnel"


def phone_logs_in_at(office, *names):
    """The phone can reach the office only through its tunnel."""
    for name in names:
        log_in = f"ssh -o ConnectTimeout=5 {NODES[name]} hostname"
        until(lambda name=name, log_in=log_in: office["phone"].attempt(log_in).stdout == f"{name}\n", log_in)


def follow_the_advice_of_doctor(server):
    """The firewall is its only complaint."""
    done = server.attempt("raftstore doctor --replacing /etc/wireguard/wg0.conf")
    complaints = re.findall(r"^(?:problem|warning) +\b(?!clock|disk).*", done.stdout, re.MULTILINE)
    assert len(complaints) == 1, done.stdout
    [complaint] = complaints
    assert done.returncode == 1 and "without the server of /etc/wireguard/wg0.conf, the firewall" in complaint
    server.type("\n".join(re.findall("`(.*?)`", complaint)))


def check_preshared_keys_are_secret(office, keys):
    """Search everything that the `read` role can get, a backup, and the files and logs of all nodes."""
    machine = office["vpn-1"]
    machine.type("(cd /root/gw; raftstore snapshot save /root/backup; raftstore cert client reader /root/ --role read)")
    reader = Cluster(
        machine.path("/etc/raftstore/cluster.conf"),
        cert_path=machine.path("/root/reader.pem"),
        key_path=machine.path("/root/reader.key"),
    )

    async def read():
        async with reader.connect() as client:
            return await client.read_table(), await client.list_sessions(), await reader.ask_all()

    table, *others = machine.host.inside(lambda: asyncio.run(read()))
    found = {"the role read": b"".join(table.entries.values()) + repr(others).encode()}
    found["the backup"] = machine.path("/root/backup").read_bytes()
    for name in NODES:
        found[f"{name}: the journal"] = office[name].journal().encode()
        directories = (office[name].path("/etc/raftstore"), office[name].path("/var/lib/raftstore"))
        for path in (path for directory in directories for path in directory.rglob("*")):
            with contextlib.suppress(FileNotFoundError):  # The running node renames its files.
                found[f"{name}: {path}"] = path.read_bytes() if path.is_file() else b""
    forms = [form for key in keys for form in (key.encode(), b64decode(key), b64decode(key).hex().encode())]
    assert [where for where, content in found.items() if any(form in content for form in forms)] == []

    sealed = ClientEntry.read(table.entries[CLIENTS + "phone"]).sealed_key.encode()
    with_entry = " ".join(where for where, content in found.items() if sealed in content)
    for place in ("the role read", "the backup", "witness: "):
        assert place in with_entry, "this search would not find a key there either"
    assert not any(KEYS["server"].encode() in content for where, content in found.items() if "witness: " in where)


def test_a_server_moves_in_survives_a_power_off_and_moves_out(office):
    guide = Guide(office)
    server = office["vpn-1"]
    office["vpn-2"].write("/etc/systemd/system/raftstore@.service.d/debug.conf", WITH_DEBUG_LOG)  # for the search below
    server.type("iptables -P FORWARD DROP")
    start_old_vpn(office)
    questions_get_answers(office, "vpn-1")

    assert "3 to add, 0 to leave out" in guide.follow("--dry-run")
    guide.follow("promote_secondaries")
    follow_the_advice_of_doctor(server)
    guide.follow("doctor --replacing")
    questions_get_answers(office, "vpn-1")
    phone_logs_in_at(office, "vpn-2", "witness")
    guide.follow("disable --now wg-quick@wg0")
    # A client starts a new handshake 15 seconds after its first lost packet. Start that timer now.
    for name in ("phone", "site"):
        with udp(office[name].host, "0.0.0.0") as sender:
            sender.sendto(b"?", ("10.8.0.1", 53))
    assert "3 added" in guide.follow("bootstrap")
    guide.repeat("raftstore status")
    make_the_new_address_last(server)

    guide.skip_to(USE_IT)
    guide.follow("wireguard add laptop")
    guide.repeat("wireguard move")
    laptop = server.path("/root/laptop.conf").read_text()
    office["laptop"].power_on()
    office["laptop"].start_wg_quick(laptop)
    everybody = ("phone", "laptop")
    questions_get_answers(office, "vpn-1", everybody)
    phone_logs_in_at(office, *NODES)
    site = re.compile(r"^north-office .* 192.168.7.0/24 +vpn-1 .* connected +[1-9].* north office", re.MULTILINE)
    until(lambda: site.search(server.attempt("raftstore wireguard list").stdout), "the list shows the site's traffic")
    assert re.search(r"^lost .* disabled ", server.type("raftstore wireguard list"), re.MULTILINE)

    with conversation(office["phone"].host, office.hosts["web"], WEB) as talk:
        talk()
        server.power_off()
        questions_get_answers(office, "vpn-2", everybody)
        server.power_on()
        talk()
    wait_for_gateways(office)
    phone_logs_in_at(office, *NODES)
    check_preshared_keys_are_secret(office, [*PRESHARED.values(), re.search("PresharedKey = (.*)", laptop)[1]])

    guide.repeat("raftstore wireguard export")
    guide.follow("enable --now wg-quick@wg0")
    questions_get_answers(office, "vpn-1", everybody)
    phone_downloads(office)
    assert public_key(KEYS["lost"]) not in server.type("wg show wg0 peers")
    assert guide.blocks == []


def wait_for_verdict(machine, words):
    until(lambda: words in machine.attempt("raftstore status").stdout.splitlines()[-1], f"the verdict is '{words}'")


def bring_the_address_to_vpn_2(office):
    """This makes the router learn a new MAC address when vpn-1 becomes a plain server."""
    wait_for_gateways(office)
    move = "raftstore wireguard move --address --to vpn-2"
    until(lambda: office["vpn-1"].succeeds(move), move)
    clients_dial_again(office)
    questions_get_answers(office, "vpn-2")


def check_the_plain_server_serves(office):
    neighbour = run("ip", "neighbour", "show", OLD_ADDRESS, within=office.hosts["router"].enter)
    assert neighbour.split()[4] in office["vpn-1"].type("ip link show eth0")
    clients_dial_again(office)
    questions_get_answers(office, "vpn-1")
    phone_downloads(office)
    assert public_key(KEYS["lost"]) not in office["vpn-1"].type("wg show wg0 peers")


def test_a_switch_is_rolled_back_and_later_two_machines_are_down(office):
    """The survivor becomes a plain server, returns, and is recovered. Then the other two are powered on again."""
    guide = Guide(office)
    survivor = office["vpn-1"]
    lost = (office["vpn-2"], office["witness"])
    start_old_vpn(office)
    guide.follow("bootstrap")
    bring_the_address_to_vpn_2(office)

    guide.skip_to("### Roll back")
    guide.follow("enable --now wg-quick@wg0")
    check_the_plain_server_serves(office)
    guide.follow("install vpn-2.bundle")
    bring_the_address_to_vpn_2(office)

    for machine in lost:
        machine.power_off()
    wait_for_verdict(
        survivor,
        "the VPN is down and the cluster refuses all changes. "
        "One more node is enough: start or reconnect vpn-2 or witness",
    )

    guide = Guide(office, RECOVERY)
    assert "It may be old" in guide.follow("export --local")
    check_the_plain_server_serves(office)

    guide.follow("raftstore install")
    assert "Start it: systemctl start raftstore@vpn-1" in guide.follow("raftstore recover")
    until(lambda: statuses(office).get("vpn-1", {}).get("address"), "vpn-1 holds the virtual IP")
    clients_dial_again(office)
    questions_get_answers(office, "vpn-1")

    for machine in lost:
        machine.power_on()
    for machine in lost:
        machine.wait_state("failed")
        assert "CLUSTER_REPLACED" in machine.journal()
    wait_for_verdict(survivor, "Start it with an empty data directory")
    questions_get_answers(office, "vpn-1")

    guide.follow("witness.former")
    until(lambda: statuses(office).get("vpn-1", {}).get("voters") == sorted(NODES), "all nodes vote")
    wait_for_gateways(office)
    until(lambda: statuses(office).get("vpn-1", {}).get("not_rejoined") == [], "no node is missed")
    assert len(guide.blocks) == blocks_below("## Restore", RECOVERY)  # test_change_vpn.py follows the rest.
