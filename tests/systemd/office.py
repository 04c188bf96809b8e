"""The office of docs/run/move-in.md with its clients, and a reader that types the page's commands there.

    phone, laptop -- home router --+                          +-- vpn-1, which is the old server
    printer -- site ---------------+-- "Internet" -- router --+-- vpn-2
    web ---------------------------+                          +-- witness

Both routers do NAT. The office router forwards WireGuard's port to 10.0.0.10, and has no route to the clients.
"""

import re
from pathlib import Path

from tests.systemd.machines import Network, until

GUIDE = Path(__file__).parents[2] / "docs/run/move-in.md"
PUBLIC, WEB, PRINTER, ROUTER = "203.0.113.1", "203.0.113.80", "192.168.7.2", "10.0.0.254"
NODES = {"vpn-1": "10.0.0.1", "vpn-2": "10.0.0.2", "witness": "10.0.0.9"}
OLD_ADDRESS = "10.0.0.10"
OFFICE_NAT = f"""
table ip nat {{
  chain in {{ type nat hook prerouting priority -100; ip daddr {PUBLIC} udp dport 51820 dnat to {OLD_ADDRESS}; }}
  chain out {{ type nat hook postrouting priority 100; oifname eth0 ip saddr 10.0.0.0/24 masquerade; }}
}}
"""
HOME_NAT = "table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }"
FORWARD = "echo 1 >/proc/sys/net/ipv4/ip_forward"


class Office(Network):
    """All machines are powered on, except the laptop."""

    def __init__(self, stack, directory):
        super().__init__(stack, directory, "internet", "office", "home", "branch")
        router = self.add_host("router", internet=f"{PUBLIC}/24", office=f"{ROUTER}/24")
        home = self.add_host("home", internet="203.0.113.20/24", home="192.168.1.1/24")
        for host, rules in ((router, OFFICE_NAT), (home, HOME_NAT)):
            host.run("sh", "-ec", f"{FORWARD}; nft -f -", text=rules)
        self.add_host("printer", branch=f"{PRINTER}/24", via="192.168.7.1")
        self.add_host("web", internet=f"{WEB}/24")

        site = self.add_machine("site", internet="203.0.113.30/24", branch="192.168.7.1/24")
        self.add_machine("phone", home="192.168.1.2/24", via="192.168.1.1")
        for name, address in (NODES | {"vpn-1": OLD_ADDRESS}).items():
            self.add_machine(name, office=f"{address}/24", via=ROUTER)
        self.power_on()
        site.type(FORWARD)
        self.add_machine("laptop", home="192.168.1.3/24", via="192.168.1.1")

    def network_of(self, name):
        """Return the network namespace of a host or a machine."""
        return self.hosts.get(name) or self[name].host


class Guide:
    """The command blocks of a guide, in order. The first line of each says where to type it."""

    def __init__(self, office, page=GUIDE):
        self._office = office
        self._page = page
        self.blocks = re.findall(r"```sh\n# on (.*?)\n(.*?)```", page.read_text(), re.DOTALL)
        assert len(self.blocks) == page.read_text().count("```") / 2

    def skip_to(self, heading):
        """Continue with the first block under this heading."""
        del self.blocks[: len(self.blocks) - blocks_below(heading, self._page)]

    def follow(self, up_to):
        """Type every block up to the one that contains these words, and return that block's output."""
        while True:
            where, commands = self.blocks.pop(0)
            printed = self._office[where].type(commands)
            if up_to in commands:
                return printed

    def repeat(self, words):
        """Type the next block, which contains these words, until it succeeds, as a waiting reader would."""
        where, commands = self.blocks.pop(0)
        assert words in commands

        def succeeds():
            done = self._office[where].attempt(commands)
            print(done.stdout)
            return done.returncode == 0

        until(succeeds, commands)


def blocks_below(heading, page=GUIDE):
    return page.read_text().split(f"\n{heading}\n")[1].count("```sh")
