"""Follows docs/move-in.md from a running `wg-quick` server to a cluster and back. No client is touched on the way."""

import asyncio
import contextlib
import re
import socket
from base64 import b64decode

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, received, udp
from raftstore.manage import Cluster
from raftstore.manage.views import answers
from raftstore.system.programs import run
from raftstore.testing.waiting import WaitFailed, wait_until
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, new_preshared_key, public_key
from tests.systemd.machines import PATIENCE_S, until
from tests.systemd.office import NODES, OLD_ADDRESS, PRINTER, PUBLIC, ROUTER, WEB, Guide, Office, blocks_below

USE_IT = "## 3. Use it"
TWO_ARE_DOWN = "## Two machines are down"
WITH_DEBUG_LOG = "[Service]\nExecStart=\nExecStart=/opt/raftstore/bin/raftstore run --node %i --log-level debug\n"
KEYS = {name: new_key() for name in ("server", "phone", "site", "lost")}
PRESHARED = {name: new_preshared_key() for name in ("phone", "site", "lost")}
SITE_REACHES = "10.8.0.0/24, 10.0.0.0/24"
NAT = "POSTROUTING -s 10.8.0.0/24,192.168.7.0/24 -o eth0 -j MASQUERADE"
OLD_SERVER = f"""\
[Interface]
PrivateKey = {KEYS["server"]}
Address = 10.8.0.1/24
ListenPort = 51820
PostUp = sysctl -q net.ipv4.ip_forward=1; iptables -t nat -A {NAT}
PostUp = iptables -A FORWARD -i %i -j ACCEPT; iptables -A FORWARD -o %i -j ACCEPT
PostDown = iptables -t nat -D {NAT}
PostDown = iptables -D FORWARD -i %i -j ACCEPT; iptables -D FORWARD -o %i -j ACCEPT

### begin phone ###
[Peer]
PublicKey = {public_key(KEYS["phone"])}
PresharedKey = {PRESHARED["phone"]}
AllowedIPs = 10.8.0.2/32
### end phone ###

### begin lost ###
#[disabled] [Peer]
#[disabled] PublicKey = {public_key(KEYS["lost"])}
#[disabled] PresharedKey = {PRESHARED["lost"]}
#[disabled] AllowedIPs = 10.8.0.4/32
### end lost ###

[Peer]
# north office
PublicKey = {public_key(KEYS["site"])}
PresharedKey = {PRESHARED["site"]}
AllowedIPs = 10.8.0.3/32, 192.168.7.0/24
"""
OLD_CLIENT = """\
[Interface]
PrivateKey = {private}
Address = {address}
DNS = 10.8.0.1

[Peer]
PublicKey = {server}
PresharedKey = {preshared}
Endpoint = {public}:51820
AllowedIPs = {allowed}
PersistentKeepalive = 25
"""


def questions_get_answers(office, server, clients=("phone",)):
    """Wait until all paths work. `server` is the machine that must answer at the address in the tunnel."""
    paths = [(client, server, "10.8.0.1", 53) for client in clients]
    paths += [(client, "web", WEB, 443) for client in clients]
    paths += [("phone", "printer", PRINTER, 631), ("printer", "router", ROUTER, 123)]
    senders = {}
    with contextlib.ExitStack() as stack:
        targets = {path[1:] for path in paths}
        listeners = {one: stack.enter_context(udp(office.network_of(one[0]), *one[1:])) for one in targets}
        askers = {path: stack.enter_context(udp(office.network_of(path[0]), "0.0.0.0")) for path in paths}

        def all_are_answered():
            for path in askers.keys() - senders.keys():
                askers[path].sendto(b"?", path[2:])
                listener = listeners[path[1:]]
                for _, sender in received(listener):
                    listener.sendto(sender[0].encode(), sender)
                for answer, _ in received(askers[path]):
                    senders[path] = answer.decode()
            return len(senders) == len(paths)

        with contextlib.suppress(WaitFailed):
            wait_until(all_are_answered, within_s=PATIENCE_S)
    assert set(paths) - senders.keys() == set()
    seen_as = {path[:2]: sender for path, sender in senders.items()}
    assert [seen_as[client, "web"] for client in clients] == [PUBLIC] * len(clients), "it went past the tunnel"
    assert seen_as["phone", server] == seen_as["phone", "printer"] == "10.8.0.2"


@contextlib.contextmanager
def conversation(client, host, address):
    """Open a TCP connection, and yield a function that sends something there and back."""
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


def start_old_vpn(office):
    office["vpn-1"].start_wg_quick(OLD_SERVER)
    for name, address, allowed in (("phone", "10.8.0.2/32", "0.0.0.0/0"), ("site", "10.8.0.3/24", SITE_REACHES)):
        keys = {"private": KEYS[name], "server": public_key(KEYS["server"]), "preshared": PRESHARED[name]}
        office[name].start_wg_quick(OLD_CLIENT.format(address=address, allowed=allowed, public=PUBLIC, **keys))


def phone_logs_in_at(office, *names):
    """The phone has no way into the office but its tunnel."""
    for name in names:
        log_in = f"ssh -o ConnectTimeout=5 {NODES[name]} hostname"
        until(lambda name=name, log_in=log_in: office["phone"].attempt(log_in).stdout == f"{name}\n", log_in)


def statuses(office):
    """Return what the nodes that answer say about themselves."""
    machine = office["vpn-1"]
    cluster = Cluster(machine.path("/etc/raftstore/cluster.conf"))
    return answers(machine.host.inside(lambda: asyncio.run(cluster.ask_all())))


def wait_for_gateways(office):
    def are_ready():
        return {name for name, status in statuses(office).items() if status["ready"]} >= {"vpn-1", "vpn-2"}

    until(are_ready, "both gateways are ready")


def follow_the_advice_of_doctor(server):
    """The firewall is all that it objects to."""
    done = server.attempt("raftstore doctor --replacing /etc/wireguard/wg0.conf")
    complaints = re.findall(r"^(?:problem|warning) +\b(?!clock|disk).*", done.stdout, re.MULTILINE)
    assert len(complaints) == 1, done.stdout
    [complaint] = complaints
    assert done.returncode == 1 and "without the server of /etc/wireguard/wg0.conf, the firewall" in complaint
    server.type("\n".join(re.findall("`(.*?)`", complaint)))


def make_the_new_address_last(server):
    """The guide says this in words."""
    server.type(f"sed -i 's#={OLD_ADDRESS}/#={NODES['vpn-1']}/#' /etc/systemd/network/eth0.network")


def check_preshared_keys_are_secret(office, keys):
    """Look at all that the role `read` can get, at a backup, and at the files and logs of all nodes."""
    machine = office["vpn-1"]
    machine.type("(cd /root/gw; raftstore snapshot save /root/backup; raftstore cert client reader /root/)")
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
            with contextlib.suppress(FileNotFoundError):  # The node runs, and renames its files.
                found[f"{name}: {path}"] = path.read_bytes() if path.is_file() else b""
    forms = [form for key in keys for form in (key.encode(), b64decode(key), b64decode(key).hex().encode())]
    assert [where for where, content in found.items() if any(form in content for form in forms)] == []

    sealed = ClientEntry.read(table.entries[CLIENTS + "phone"]).sealed_key.encode()
    with_entry = " ".join(where for where, content in found.items() if sealed in content)
    for place in ("the role read", "the backup", "witness: "):
        assert place in with_entry, "this search would not find a key there either"
    assert not any(KEYS["server"].encode() in content for where, content in found.items() if "witness: " in where)


@pytest.fixture
def office(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Office(stack, tmp_path)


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
    # A client makes a new handshake 15 seconds after its first lost packet. Let these seconds begin now.
    for name in ("phone", "site"):
        with udp(office[name].host, "0.0.0.0") as sender:
            sender.sendto(b"?", ("10.8.0.1", 53))
    assert "3 added" in guide.follow("bootstrap")
    guide.repeat("raftstore status")
    make_the_new_address_last(server)

    guide.skip_to(USE_IT)
    guide.follow("wireguard add laptop")
    guide.repeat("move --address")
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
    assert public_key(KEYS["lost"]) not in server.type("wg show wg0 peers")
    assert len(guide.blocks) == blocks_below(TWO_ARE_DOWN)


def clients_dial_again(office):
    """They would do that by themselves after 15 seconds."""
    for name in ("phone", "site"):
        office[name].type("systemctl restart wg-quick@wg0")


def wait_for_verdict(machine, words):
    until(lambda: words in machine.attempt("raftstore status").stdout.splitlines()[-1], f"the verdict is '{words}'")


def bring_the_address_to_vpn_2(office):
    """So the router has to learn another MAC address when vpn-1 becomes a plain server."""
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
    assert public_key(KEYS["lost"]) not in office["vpn-1"].type("wg show wg0 peers")


def test_a_switch_is_rolled_back_and_later_two_machines_are_down(office):
    """The survivor becomes a plain server, returns, and is recovered. Then the other two get their power back."""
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
        survivor, "the VPN is down and the cluster refuses all changes. One more node is enough: start vpn-2 or witness"
    )

    guide.skip_to(TWO_ARE_DOWN)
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
    assert guide.blocks == []
