"""Follows docs/move-in.md from a running `wg-quick` server to a cluster and back. No client is touched on the way."""

import asyncio
import contextlib
import re
import socket
import time
from base64 import b64decode
from pathlib import Path

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, received, udp, why_no_laboratory
from raftstore.manage import Cluster
from raftstore.manage.views import answers
from raftstore.system.programs import which
from raftstore.testing.waiting import WaitFailed, wait_until
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, new_preshared_key, public_key
from tests.wireguard.office import NODES, PRINTER, PUBLIC, ROUTER, WEB, Office

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs" / "move-in.md"
TWO_ARE_DOWN = "## Two machines are down"
POLL_S = 0.2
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
PostDown = iptables -t nat -D {NAT}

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


class Guide:
    """The blocks of commands in the guide, in their order. The first line of each says where it is typed."""

    def __init__(self, office):
        self._office = office
        self.blocks = re.findall(r"```sh\n# on (.*?)\n(.*?)```", GUIDE.read_text(), re.DOTALL)
        assert len(self.blocks) == GUIDE.read_text().count("```") / 2

    def skip_to(self, heading):
        """Go on with the first block below this heading."""
        del self.blocks[: len(self.blocks) - blocks_below(heading)]

    def follow(self, until):
        """Type all up to the block with these words, and return what that one prints."""
        while True:
            where, commands = self.blocks.pop(0)
            printed = self._office[where].type(commands)
            if until in commands:
                return printed


def blocks_below(heading):
    return GUIDE.read_text().split(f"\n{heading}\n")[1].count("```sh")


def questions_get_answers(office, server, clients=("phone",)):
    """Wait until all paths work. `server` is the machine that must answer at the address in the tunnel."""
    paths = [(client, server, "10.8.0.1", 53) for client in clients]
    paths += [(client, "web", WEB, 443) for client in clients]
    paths += [("phone", "printer", PRINTER, 631), ("printer", "router", ROUTER, 123)]
    senders = {}
    with contextlib.ExitStack() as stack:
        targets = {path[1:] for path in paths}
        listeners = {target: stack.enter_context(udp(office[target[0]].host, *target[1:])) for target in targets}
        askers = {path: stack.enter_context(udp(office[path[0]].host, "0.0.0.0")) for path in paths}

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
            wait_until(all_are_answered)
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
    office["vpn-1"].write_wireguard_file(OLD_SERVER)
    for name, address, allowed in (("phone", "10.8.0.2/32", "0.0.0.0/0"), ("site", "10.8.0.3/24", SITE_REACHES)):
        keys = {"private": KEYS[name], "server": public_key(KEYS["server"]), "preshared": PRESHARED[name]}
        office[name].write_wireguard_file(OLD_CLIENT.format(address=address, allowed=allowed, public=PUBLIC, **keys))
    for name in ("vpn-1", "phone", "site"):
        office[name].type("systemctl enable --now wg-quick@wg0")


def statuses(office, asked_on="vpn-2"):
    """Return what the nodes that answer say about themselves."""
    machine = office[asked_on]
    cluster = Cluster(machine.root / "etc/raftstore/cluster.conf")
    time.sleep(POLL_S)
    return answers(machine.host.inside(lambda: asyncio.run(cluster.ask_all())))


def gateways_are_ready(office):
    return {name for name, status in statuses(office).items() if status["ready"]} >= {"vpn-1", "vpn-2"}


def check_preshared_keys_are_secret(office, keys):
    """Look at all that the role `read` can get, at a backup, and at the files and logs of all nodes."""
    machine = office["vpn-1"]
    machine.type("raftstore snapshot save /root/backup\nraftstore cert client reader /root/ -c /root/gw/cluster.conf")
    config = machine.root / "etc/raftstore/cluster.conf"
    reader = Cluster(config, cert_path=machine.root / "root/reader.pem", key_path=machine.root / "root/reader.key")

    async def read():
        async with reader.connect() as client:
            return await client.read_table(), await client.list_sessions(), await reader.ask_all()

    table, *others = machine.host.inside(lambda: asyncio.run(read()))
    files = [machine.root / "root/backup", *(office[name].log for name in NODES)]
    files += [path for name in NODES for path in (office[name].root / "etc/raftstore").rglob("*") if path.is_file()]
    found = {str(path): path.read_bytes() for path in files}
    found["the role read"] = b"".join(table.entries.values()) + repr(others).encode()
    forms = [form for key in keys for form in (key.encode(), b64decode(key), b64decode(key).hex().encode())]
    assert [where for where, content in found.items() if any(form in content for form in forms)] == []

    sealed = ClientEntry.read(table.entries[CLIENTS + "phone"]).sealed_key.encode()
    with_entry = " ".join(where for where, content in found.items() if sealed in content)
    for place in ("the role read", "root/backup", "witness/etc"):
        assert place in with_entry, "this search would not find a key there either"
    assert not any(KEYS["server"].encode() in content for where, content in found.items() if "/witness/" in where)


@pytest.fixture
def office(tmp_path):
    if why := why_no_laboratory() or ("" if which("iptables") else "type `apt install iptables` first"):
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        made = Office(stack, tmp_path)
        yield made
        for name in NODES:
            if made[name].log.exists():
                print(f"--- {name}\n{made[name].log.read_text()[-5_000:]}")


def test_a_server_moves_in_survives_a_power_off_and_moves_out(office):
    guide = Guide(office)
    start_old_vpn(office)
    questions_get_answers(office, "vpn-1")

    assert "3 to add, 0 to leave out" in guide.follow("--dry-run")
    guide.follow("promote_secondaries")
    questions_get_answers(office, "vpn-1")
    guide.follow("disable --now wg-quick@wg0")
    office["vpn-1"].addresses = {"office": NODES["vpn-1"]}  # The guide says in words to make the new address last.
    # A client makes a new handshake 15 seconds after its first lost packet. Let these seconds begin now.
    for name in ("phone", "site"):
        with udp(office[name].host, "0.0.0.0") as sender:
            sender.sendto(b"?", ("10.8.0.1", 53))
    wait_until(lambda: len(statuses(office)) == len(NODES))
    assert "3 added" in guide.follow("bootstrap")
    wait_until(lambda: gateways_are_ready(office))
    guide.follow("move --address")
    laptop = (office["vpn-1"].root / "root/laptop.conf").read_text()
    office["laptop"].write_wireguard_file(laptop)
    check_preshared_keys_are_secret(office, [*PRESHARED.values(), re.search("PresharedKey = (.*)", laptop)[1]])
    office["laptop"].type("systemctl enable --now wg-quick@wg0")
    everybody = ("phone", "laptop")
    questions_get_answers(office, "vpn-1", everybody)
    wait_until(lambda: statuses(office)["vpn-1"]["client_counts"]["connected"] == 3)
    listed = office["vpn-1"].type("raftstore wireguard list")
    assert re.search(r"^lost .* disabled ", listed, re.MULTILINE)
    assert re.search(r"^north-office .* 192.168.7.0/24 +vpn-1 .* connected +[1-9].* north office", listed, re.MULTILINE)

    with conversation(office["phone"].host, office["web"].host, WEB) as talk:
        talk()
        office["vpn-1"].power_off()
        questions_get_answers(office, "vpn-2", everybody)
        office["vpn-1"].boot()
        talk()

    wait_until(lambda: gateways_are_ready(office))
    guide.follow("enable --now wg-quick@wg0")
    questions_get_answers(office, "vpn-1", everybody)
    assert public_key(KEYS["lost"]) not in office["vpn-1"].type("wg show wg0 peers")
    assert len(guide.blocks) == blocks_below(TWO_ARE_DOWN)


def clients_dial_again(office):
    """They would do that by themselves after 15 seconds."""
    for name in ("phone", "site"):
        office[name].type("systemctl disable --now wg-quick@wg0\nsystemctl enable --now wg-quick@wg0")


def verdict_at(machine):
    return machine.type("raftstore status || true").splitlines()[-1]


def test_two_machines_are_down(office):
    """The survivor becomes a plain server, returns, and is recovered. Then the other two get their power back."""
    guide = Guide(office)
    survivor = office["vpn-1"]
    lost = (office["vpn-2"], office["witness"])
    start_old_vpn(office)
    guide.follow("disable --now wg-quick@wg0")
    wait_until(lambda: len(statuses(office)) == len(NODES))
    guide.follow("bootstrap")
    wait_until(lambda: gateways_are_ready(office))
    survivor.type("raftstore wireguard move --address --to vpn-2")  # So the router has to learn another MAC address.
    clients_dial_again(office)
    questions_get_answers(office, "vpn-2")

    for machine in lost:
        machine.power_off()
    advice = "the VPN is down and the cluster refuses all changes. One more node is enough: start vpn-2 or witness"
    wait_until(lambda: advice in verdict_at(survivor))

    guide.skip_to(TWO_ARE_DOWN)
    assert "It may be old" in guide.follow("export --local")
    assert office["router"].type("ip neighbour show 10.0.0.10").split()[4] in survivor.type("ip link show eth0")
    clients_dial_again(office)
    questions_get_answers(office, "vpn-1")
    assert public_key(KEYS["lost"]) not in survivor.type("wg show wg0 peers")

    guide.follow("raftstore install")
    wait_until(lambda: "vpn-1" in statuses(office, "vpn-1"))
    assert "Start it: systemctl start raftstore@vpn-1" in guide.follow("raftstore recover")
    wait_until(lambda: statuses(office, "vpn-1").get("vpn-1", {}).get("address"))
    clients_dial_again(office)
    questions_get_answers(office, "vpn-1")

    for machine in lost:
        machine.boot()
    wait_until(lambda: not any(machine.runs_node for machine in lost))
    assert all("CLUSTER_REPLACED" in machine.log.read_text() for machine in lost)
    assert "Start it with an empty data directory" in verdict_at(survivor)
    questions_get_answers(office, "vpn-1")

    guide.follow("witness.former")
    wait_until(lambda: statuses(office, "vpn-1")["vpn-1"]["voters"] == sorted(NODES) and gateways_are_ready(office))
    assert statuses(office, "vpn-1")["vpn-1"]["not_rejoined"] == []
    assert guide.blocks == []
