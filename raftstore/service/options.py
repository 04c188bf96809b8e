"""The options of `raftstore run` that select a node's kind of gateway, and how it stops."""

from dataclasses import dataclass

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.tables import FLOATING
from raftstore.hook.places import GatedPlace
from raftstore.members import WITNESS


@dataclass(frozen=True)
class RunOptions:
    """Each field is the option of the same name. Programs have absolute paths."""

    hook: str | None = None
    gates: tuple[GatedPlace, ...] = ()
    announce: str | None = None
    no_gate: bool = False
    drain: bool = False

    def words(self) -> list[str]:
        """Return the options as command-line arguments."""
        words = [] if self.hook is None else ["--hook", self.hook]
        for device, port, protocol in self.gates:
            words += ["--gate", device if port is None else f"{device}:{port}/{protocol}"]
        words += [] if self.announce is None else ["--announce", self.announce]
        return words + ["--no-gate"] * self.no_gate + ["--drain"] * self.drain

    def mistake(self, config: ClusterConfig, node: NodeConfig) -> str | None:
        """Return why the options conflict with each other or with the node's configuration, or None."""
        if self.announce is not None and (config.wireguard is None or config.wireguard.mode != FLOATING):
            return '--announce needs mode = "floating" in the [wireguard] table of cluster.conf.'
        if self.hook is None:
            return "--gate needs --hook. A WireGuard gateway finds its devices in cluster.conf." if self.gates else None
        if node.role == WITNESS:
            return "This node is a witness, which serves no clients. Remove --hook."
        if config.wireguard is not None:
            return "--hook conflicts with the [wireguard] table in cluster.conf. Remove one of them."
        if config.is_sticky:
            return '--hook needs strategy = "shared", because sticky sessions never move.'
        if not self.gates and not self.no_gate:
            return (
                "--hook needs the VPN's device and port, such as --gate tun0 --gate eth0:1194/udp. To run without a "
                "gate, add --no-gate. Then all clients wait for an operator when a gateway is lost."
            )
        if self.gates and all(place.port is None for place in self.gates):
            return (
                "Name the port of the VPN too, such as --gate eth0:1194/udp. Otherwise a dead gateway would still "
                "answer its clients, and they would never fail over."
            )
        return None
