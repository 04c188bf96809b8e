"""A cloud in network namespaces, with real gateways. It has no route out.

    client ---- the provider's router, which is also the server and the API ---- one link to each interface

The machines share no layer 2. The router answers all ARP, translates a public address one to one, and has a source
check: it drops a packet unless it would route the reply over the same link.
"""

import asyncio
import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

from raftstore import deploy
from raftstore.testing.devices import make_device
from tests.places.apis import PUBLIC
from tests.support.effort import BUSY_TIMING
from tests.support.fake_cluster import cli
from tests.wireguard.documented import ROOT, blocks
from tests.wireguard.rig import sh
from tests.wireguard.running_network import Nodes, RunningNetwork

PAGE = ROOT / "docs/run/clouds.md"
SERVER = "10.0.9.50"
API = "192.0.2.53"


def install_program(name, directory):
    """Do what the page does, and return the program's path."""
    program = directory / "announce"
    program.write_text(deploy.text(name))
    program.chmod(0o755)
    (directory / "announce.check").symlink_to("announce")
    return program


def recipe_settings(heading):
    [lines] = blocks(heading, "ini", PAGE)
    settings = dict(line.split("=") for line in lines.splitlines())
    return settings | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}  # for a python3 with boto3


def runner(host, program, environment):
    def run(suffix="", address=PUBLIC, **changed):
        """Return the program's complaint, which is empty if it has succeeded."""
        command = [*host.enter, f"{program}{suffix}", address, "vpn-1", *([] if suffix else ["1"])]
        done = subprocess.run(command, env=environment | changed, capture_output=True, text=True)
        assert (done.returncode != 0) == bool(done.stderr) and "Traceback" not in done.stderr, done.stderr
        assert not done.stdout
        return done.stderr

    return run


def give_interface(host, interface):
    """Give a bare host an interface that leads nowhere."""
    host.ip(f"link add eth0 address {interface.mac} type veth", f"address add {interface.address}/32 dev eth0")


class Cloud(RunningNetwork):
    """The machines of the recipe under this heading. A link has the name of its machine, unless it is a second one."""

    def __init__(self, stack, directory, heading):
        super().__init__(stack, directory, gateways=0)
        [command] = blocks(heading, "sh", PAGE)
        _, init, _, *options = shlex.split(command.replace("\\\n", " "))
        assert cli(init, str(directory / "gw"), *options).exit_code == 0
        config = tomllib.loads((directory / "gw" / "cluster.conf").read_text())
        self.table = config["wireguard"]
        self.addresses = {node["id"]: node["peer"].partition(":")[0] for node in config["node"]}
        self.hosts = {name: self._host() for name in self.addresses}
        self.machines = {name: host for name, host in self.hosts.items() if name != "witness"}
        for host in self.machines.values():  # A gateway's `wireguard-go` outlives its node, and exits with its device.
            stack.callback(sh, host, "ip link delete wg0 || true")
        self.own = {}  # the address at the machine's end of each link
        sh(self.router, f"ip address flush dev eth0; ip address add {SERVER} dev lo; ip address add {API} dev lo")
        sh(self.router, "sysctl -q net.ipv4.conf.all.rp_filter=0")
        has_two_links = self.table["inner"] != self.table["outer"]
        for number, (name, host) in enumerate(self.hosts.items(), 1):
            if has_two_links:
                self._plug(host, name, "eth0", f"203.0.113.2{number}/32", via="172.31.1.1")
                self._plug(
                    host, f"{name}-in", self.table["inner"], f"{self.addresses[name]}/32", "10.0.0.1", "10.0.0.0/16"
                )
            else:
                self._plug(
                    host, name, "eth0", f"{self.addresses[name]}/24", via=re.sub(r"\d+$", "1", self.addresses[name])
                )

    def _plug(self, host, link, device, address, via, to="default"):
        self.own[link] = address.partition("/")[0]
        sh(
            self.router,
            f"""ip link add {link} up type veth peer name {device} netns {host.pid}; ip address replace {via} dev lo
            sysctl -q net.ipv4.conf.{link}.proxy_arp=1 net.ipv4.neigh.{link}.proxy_delay=0
            sysctl -q net.ipv4.conf.{link}.rp_filter=1; ip route add {self.own[link]} dev {link} src {via}""",
        )
        sh(
            host,
            f"""sysctl -q net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=2
            ip address add {address} dev {device}; ip link set {device} up
            ip route add {via} dev {device}; ip route add {to} via {via}""",
        )

    # --- what the provider does
    def route(self, destination, link):
        sh(self.router, f"ip route replace {destination} via {self.own[link]} dev {link} onlink")

    def translate(self, private):
        """Map the public address to this private one. No other private address reaches the client."""
        rules = f"""flush ruleset
            table ip cloud {{
                chain inward {{ type filter hook prerouting priority raw; ip daddr {PUBLIC} ip daddr set {private}; }}
                chain outward {{
                    type filter hook postrouting priority 0
                    oifname "wan" ip saddr {private} ip saddr set {PUBLIC}
                    oifname "wan" ip saddr 10.0.0.0/8 drop
                }}
            }}\n"""
        self.router.run("nft", "-f", "-", text=rules)

    def disable_source_check(self):
        sh(self.router, "sysctl -q " + " ".join(f"net.ipv4.conf.{name}.rp_filter=0" for name in self.machines))

    def power_off(self, name):
        """The machine's links stay up, and it cannot say goodbye."""
        chains = (
            f"chain {hook} {{ type filter hook {hook} priority -400; policy drop; }}"
            for hook in ("prerouting", "postrouting")
        )
        self.hosts[name].run("nft", "-f", "-", text="table inet off {{\n{}\n}}\n".format("\n".join(chains)))
        self.nodes.kill(name)

    # --- what the operator does
    def run(self, program, environments, **keys):
        """Start the cluster. The gateways that have an environment get the program."""
        self.nodes = Nodes(self.hosts, BUSY_TIMING, self.table | keys, self.addresses)
        self._stack.callback(self.nodes.close)
        self.nodes.more_options = {name: ["--announce", str(program)] for name in environments}
        for name in self.hosts:
            self.nodes.start(name, env=environments.get(name))
        asyncio.run(self.nodes.bootstrap())

    def connect_client(self):
        """Add a stock client, and return its download from the server."""
        added = self.wait(lambda: self.command("wireguard", "add", "alice").stdout)
        make_device(self.client).connect(added)
        self.key = sh(self.client, "wg show wg0 public-key").strip()
        self.wait(self.is_served)
        return self.download(re.search("Address = (.*)", added)[1], SERVER)

    def is_served(self):
        return "1 received" in sh(self.client, f"ping -c 1 -W 1 {SERVER} || true")

    def wait_until_served_by(self, name):
        """Wait for the client's handshake there. After a move, the previous holder still answers pings for a while."""

        def has_shaken_hands():
            times = dict(line.split() for line in sh(self.hosts[name], "wg show wg0 latest-handshakes").splitlines())
            return times.get(self.key, "0") != "0"

        self.wait(has_shaken_hands)
        self.wait(self.is_served)
