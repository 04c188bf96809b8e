"""Follows docs/run/openvpn.md with Debian's units of OpenVPN and keepalived.

laptop -- "Internet" -- vpn-1, vpn-2, vpn-3 -- LAN -- server
"""

import contextlib
import json
import re

import pytest

from tests.systemd.machines import Network, until
from tests.systemd.office import GUIDE, blocks_below

PAGE = GUIDE.with_name("openvpn.md")
GATEWAYS = {"vpn-1": 1, "vpn-2": 2, "vpn-3": 3}
SERVER, VIRTUAL_IP = "10.0.0.50", "203.0.113.10"
CERTIFICATES = """
issue() { openssl req -x509 -newkey ed25519 -nodes -subj /CN=$1 -keyout $1.key -out $1.crt "${@:2}"; }
issue ca
issue alice -CA ca.crt -CAkey ca.key
issue server -CA ca.crt -CAkey ca.key -addext keyUsage=digitalSignature -addext extendedKeyUsage=serverAuth
"""


def printed(beginning):
    """Return the page's only file or output that begins with these words."""
    [text] = re.findall(rf"```text\n({beginning}.*?)```", PAGE.read_text(), re.DOTALL)
    return text


class Site(Network):
    """What "Before you begin" asks for, and a reader who types the page's blocks in order."""

    def __init__(self, stack, directory):
        super().__init__(stack, directory, "internet", "lan")
        self.blocks = re.findall(r"```sh\n# on (.*?)\n(.*?)```", PAGE.read_text(), re.DOTALL)
        server = self.add_host("server", lan=f"{SERVER}/24")
        self.laptop = self.add_machine("laptop", internet="203.0.113.20/24")
        for name, number in GATEWAYS.items():
            self.add_machine(name, internet=f"203.0.113.{number}/24", lan=f"10.0.0.{number}/24")
            server.ip(f"route add 10.8.{number}.0/24 via 10.0.0.{number}")
        self.laptop.write("/etc/hosts", "".join(f"203.0.113.{n} {name}.example.org\n" for name, n in GATEWAYS.items()))
        self.power_on()
        self.laptop.type(CERTIFICATES)
        for name in GATEWAYS:
            for file in ("ca.crt", "server.crt", "server.key"):
                self[name].write(f"/etc/openvpn/{file}", self.laptop.path(f"/root/{file}").read_text(), 0o600)

    def follow(self, up_to):
        """Type every block up to the one that contains these words, and return that block's output."""
        while True:
            where, commands = self.blocks.pop(0)
            outputs = [self[name].type(commands) for name in (GATEWAYS if where == "each gateway" else [where])]
            print(commands, *outputs, sep="\n")
            if up_to in commands:
                return outputs[-1]

    def repeat(self, words):
        """Type the next block, which contains these words, until it succeeds."""
        where, commands = self.blocks.pop(0)
        assert words in commands
        until(lambda: self[where].succeeds(commands), commands)

    def set_up_gateways(self, more=""):
        """Follow steps 1 to 5, with these further lines for the servers."""
        for name, number in GATEWAYS.items():
            settings = printed("dev tun0").replace("vpn-1", name).replace("10.8.1.0", f"10.8.{number}.0")
            self[name].write("/etc/openvpn/server/vpn.conf", settings + more)
        self.follow("systemctl enable --now openvpn-server@vpn")
        self.repeat("raftstore status")

    def wait_served(self, but=None):
        """Wait until the laptop reaches the LAN through a gateway other than `but`, and return that gateway."""

        def gateway():
            pool = re.search(r"src 10\.8\.(\d)\.", self.laptop.attempt(f"ip route get {SERVER}").stdout)
            name = pool and f"vpn-{pool[1]}"
            return name != but and self.laptop.succeeds(f"ping -c 1 -W 1 {SERVER}") and name

        name = until(gateway, f"the laptop is served, and not by {but}")
        session = json.loads(self[name].type("raftstore session get alice -o json"))["session"]
        assert (session["state"], session["owner"]) == ("ATTACHED", name)
        return name

    def wait_healthy(self):
        until(lambda: self["vpn-1"].succeeds("raftstore status"), "the status reports no problem")

    def holders(self):
        return [name for name in GATEWAYS if f" {VIRTUAL_IP}/" in self[name].type("ip address show eth0")]


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_the_steps_lead_to_a_client_that_survives_failovers(site):
    site.set_up_gateways()
    status, shown = site["vpn-1"].type("raftstore status"), printed("NODE")
    assert status.splitlines()[0].split() == shown.splitlines()[0].split()
    assert status.count("yes: not probed") == shown.count("yes: not probed")
    site.laptop.write("/root/alice.conf", printed("client\n"))
    site.follow("openvpn --config")
    site.repeat("ping")
    assert site.wait_served() == "vpn-1"

    site.follow("raftstore drain")
    second = site.wait_served(but="vpn-1")
    listed = site.follow("raftstore session list")
    assert listed.split()[:6] == printed("SESSION").split()[:6]
    assert re.search(rf"^alice +ATTACHED +{second} ", listed, re.MULTILINE)

    site[second].power_off()
    third = site.wait_served(but=second)
    assert "Inactivity timeout (--ping-restart)" in site.laptop.type("journalctl --identifier openvpn")

    site[second].power_on()  # Its device, OpenVPN and node must come back on their own.
    site.wait_healthy()
    for name in sorted(GATEWAYS.keys() - {second}, key=lambda name: name == third):
        site["vpn-1"].type(f"raftstore drain --node {name}")
    assert site.wait_served(but=third) == second


def test_keepalived_moves_the_address_away_from_a_gateway_that_admits_nobody(site):
    site.set_up_gateways()
    start_client = next(commands for _, commands in site.blocks if "openvpn --config" in commands)
    del site.blocks[: -blocks_below("### keepalived", PAGE)]
    site.follow("RAFTSTORE_HEALTH_PORT")
    for name in GATEWAYS:
        site[name].write("/etc/keepalived/keepalived.conf", printed("global_defs"))
    site.follow("keepalived")
    assert site.blocks == []
    site.laptop.write("/root/alice.conf", re.sub(r"(remote .*\n)+", f"remote {VIRTUAL_IP} 1194\n", printed("client\n")))
    site.laptop.type(start_client)

    as_operator = "ssh 10.0.0.1 raftstore {} --config gw/cluster.conf --node $(cat /etc/hostname)"
    faults = {
        as_operator.format("drain"): as_operator.format("undrain"),
        "systemctl kill --signal STOP 'raftstore@*'": "systemctl kill --signal CONT 'raftstore@*'",
        "systemctl stop openvpn-server@vpn": "systemctl start openvpn-server@vpn",
    }
    holder = site.wait_served()
    for fault, repair in faults.items():
        site.wait_healthy()
        previous = holder
        site[previous].type(fault)
        holder = site.wait_served(but=previous)
        assert site.holders() == [holder], fault
        site[previous].type(repair)


def test_a_client_that_openvpn_renames_is_reported_and_closes_no_gateway(site):
    if "override-username" not in site["vpn-1"].attempt("openvpn --help").stdout:
        pytest.skip("this needs OpenVPN 2.7, which tests/systemd/run --backports has")
    for name in GATEWAYS:
        site[name].write("/etc/openvpn/clients/carol", "override-username carol.smith\n")
    checked = 'auth-user-pass-verify "/etc/raftstore/check-password /bin/true" via-file\n'
    site.set_up_gateways(f"{checked}username-as-common-name\nclient-config-dir /etc/openvpn/clients\n")
    site.laptop.write("/root/password", "carol\nsecret\n")
    only_first = re.sub(r"remote vpn-[23].*\n", "", printed("client\n"))
    site.laptop.write("/root/alice.conf", f"{only_first}auth-user-pass password\n")
    site.follow("openvpn --config")

    def log():
        return site["vpn-1"].type(f"journalctl --unit {site['vpn-1'].unit}")

    until(lambda: log().count("has renamed 'carol'") >= 3, "vpn-1 has released the renamed client three times")
    said = " ".join(site["vpn-1"].attempt("raftstore status").stdout.split())
    assert "has renamed 'carol' after its login, and has served 'carol.smith'" in said
    assert "without asking" not in log() and "gives up" not in log()
