"""Three nodes, a client and an inside host, each in a network namespace that vanishes with this program.

    client ---- outer ---- nodes ---- inner ---- inside host

The nodes also reach each other over the inner network.
"""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from raftstore.local import CONFIG_NAME, LocalProcesses, default_ids, python_environment
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import INNER_NETWORKS, PEER_PORT, SIDES, GatewayNetwork

from ..keys import NODES_FILE, write_keys
from ..tun import GATEWAY

OUTER, INNER = SIDES["outer"][0], SIDES["inner"][0]  # the networks, without the host part
NUMBERS = {node_id: number for number, node_id in enumerate(default_ids(3), 1)}  # the host parts of the nodes
PORT = 4500
USER = "alice"
TIMING = {  # generous, because all hosts share this machine's CPUs
    "lease_ttl_ms": 2_400,
    "election_timeout_min_ms": 600,
    "election_timeout_max_ms": 900,
    "heartbeat_interval_ms": 75,
}
CHECKOUT = Path(__file__).parents[3]


class TunVpn(LocalProcesses):
    """Runs the commands `node` and `client` on the hosts of `net`."""

    def __init__(self, net: GatewayNetwork, timing: Mapping[str, int] = TIMING) -> None:
        self.net = net
        self.hosts = dict(zip(NUMBERS, net.gateways, strict=True))
        self.public = {node_id: f"{OUTER}.{number}:{PORT}" for node_id, number in NUMBERS.items()}
        for host in net.gateways:
            host.inside(lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
        net.inside.ip(f"route add {GATEWAY.network} dev inner")  # It names no node, so the host asks with ARP.
        tables = {
            node_id: {"peer": f"{INNER}.{number}:{PEER_PORT}", "public_address": self.public[node_id]}
            for node_id, number in NUMBERS.items()
        }
        super().__init__(tables, takeover="auto", timing=timing)
        write_keys(self.directory, [USER])

    def program(self) -> list[str]:
        return [sys.executable, "-m", "examples.session_vpn"]

    def start(self, *node_ids: str, config: Path | None = None, env: Mapping[str, str] | None = None) -> None:
        for node_id in node_ids:
            files = [str(config or self.directory / CONFIG_NAME), node_id, str(self.directory / NODES_FILE)]
            self._run(node_id, self.hosts[node_id], ["node", *files, "--inner", "inner"], env or {})

    def start_client(self) -> None:
        self._run(USER, self.net.near, ["client", str(self.directory / f"{USER}.user"), *self.public.values()], {})

    def _run(self, name: str, host: Namespace, words: list[str], env: Mapping[str, str]) -> None:
        path = os.pathsep.join([python_environment()["PYTHONPATH"], str(CHECKOUT)])  # A host starts in the root.
        self.start_process(name, [*host.enter, *self.program(), *words, "--tun", "vpn0"], {"PYTHONPATH": path, **env})

    def route_through_the_tunnel(self) -> None:
        self.net.near.ip(f"route add {INNER_NETWORKS[0]} dev vpn0")

    def roam(self) -> None:
        """Give the client another outer address, without telling its process."""
        self.net.near.ip("address flush dev outer", f"address add {OUTER}.202/16 dev outer")

    def cut_off(self, node_id: str) -> None:
        """Cut the node off from the other nodes. It still reaches the client and the inside host."""
        self._change_blackholes("add", node_id)

    def heal(self, node_id: str) -> None:
        self._change_blackholes("delete", node_id)

    def _change_blackholes(self, verb: str, node_id: str) -> None:
        for other in NUMBERS.keys() - {node_id}:
            self.hosts[node_id].ip(f"route {verb} blackhole {INNER}.{NUMBERS[other]}")
            self.hosts[other].ip(f"route {verb} blackhole {INNER}.{NUMBERS[node_id]}")
