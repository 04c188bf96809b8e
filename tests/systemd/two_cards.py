"""Gateways with two interfaces in `shared` mode, between a `wg-quick` client and an inside host.

client ---- eth0   vpn-1, vpn-2, ...   eth1 ---- inside host
"""

import subprocess

from tests.systemd.machines import Network, until

VIRTUAL_IP, CLIENT_ENDPOINT = "198.51.100.10", "198.51.100.77"
INSIDE = ("10.0.0.100", "fd00::100")
CLIENT = ("10.0.0.129", "fd00::8:1")  # in the tunnel
GATEWAY_OPTIONS = (
    f"--wireguard --address {VIRTUAL_IP} "
    "--clients 10.0.0.128/25 --clients fd00::8:0/112 --network 10.0.0.0/24 --network fd00::/64"
)


class TwoCards(Network):
    def __init__(self, stack, directory, gateways):
        super().__init__(stack, directory, "outer", "inner")
        self.inside = self.add_host("inside", inner=f"{INSIDE[0]}/24 {INSIDE[1]}/64")
        self.client = self.add_machine("client", outer=f"{CLIENT_ENDPOINT}/24")
        self.gateways = [
            self.add_machine(
                f"vpn-{i}", via="198.51.100.254", outer=f"198.51.100.{i}/24", inner=f"10.0.0.{i}/24 fd00::{i}/64"
            )
            for i in range(1, gateways + 1)
        ]

    def reaches(self, host, address):
        """Return whether a ping is answered. The inside host has to resolve the client's address again."""
        self.inside.ip("neighbour flush all")
        return subprocess.run([*host.enter, "ping", "-c1", "-W1", address], capture_output=True).returncode == 0

    def wait_for_packets(self):
        """Wait until packets pass in both directions, over IPv4 and IPv6."""
        for inside, client in zip(INSIDE, CLIENT, strict=True):
            until(lambda inside=inside: self.reaches(self.client.host, inside), f"the client reaches {inside}")
            until(lambda client=client: self.reaches(self.inside, client), f"the inside host reaches {client}")
