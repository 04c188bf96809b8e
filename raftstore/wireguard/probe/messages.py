"""Describes a failed probe to the operator: the step, what was observed, and what to do."""

from collections.abc import Sequence
from typing import NamedTuple

from raftstore.config import Address as Place
from raftstore.config import WireguardTable
from raftstore.wireguard.probe.blame import Probe
from raftstore.wireguard.probe.notice import FORWARDING, Address, ProbeCheck, of_version


class ProbeMessages(NamedTuple):
    """Describes the failed probes of one target."""

    settings: WireguardTable
    outer: Address
    pinged: Sequence[Address]  # the first of each IP version is pinged through the tunnel
    probe_addresses: Sequence[Address]
    is_holder: bool
    explanation: str = ""  # an inspection finding that may be the cause

    def fault(self, probe: Probe) -> str:
        """Describe a failure that is the target's own fault."""
        observed, remedy = self._observed_and_remedy(probe)
        failure = f"the probe from {probe.prober} fails at the step {_step(probe.check)}: {observed}"
        return f"{failure}; {remedy}{self._quick_remedy(probe)}"

    def dispute(self, probe: Probe) -> str:
        """Describe a failure for which neither side is blamed."""
        observed, remedy = self._observed_and_remedy(probe)
        failure = f"the probe from {probe.prober} to {probe.target} fails at the step {_step(probe.check)}: {observed}"
        doubt = "either gateway or the network between them may be at fault"
        return f"{failure}; {doubt}; at {probe.target}, {remedy}{self._quick_remedy(probe)}"

    def _quick_remedy(self, probe: Probe) -> str:
        if not self.is_holder or probe.check not in FORWARDING:
            return ""
        return f"; if clients are cut off, run `raftstore wireguard move --to {probe.prober}`"

    def _observed_and_remedy(self, probe: Probe) -> tuple[str, str]:
        settings = self.settings
        version = probe.check.version
        source = of_version(self.probe_addresses, version) or "the clients' range"
        match probe.check.step:
            case "handshake":
                remedy = "open that UDP port in the network and the firewall, and compare the gateways' ports and keys"
                return f"no handshake response from {Place(str(self.outer), settings.port)}", remedy
            case "tunnel":
                remedy = f"allow pings on {settings.device} in the firewall"
                return f"{of_version(self.pinged, version)} does not answer pings from {source}", remedy
            case "forwarding":
                remedy = "check the firewall and the routes, and whether the network filters source addresses"
                observed = f"a datagram from {source} through the tunnel does not reach {probe.prober}"
                return observed, self.explanation or remedy
            case "virtual_ip":
                remedy = "check that the network delivers that address to its holder, and that no filter drops its port"
                return f"no handshake response from {Place(settings.address, settings.port)}", remedy
            case "return_path":
                remedy = "allow clients to ping it, and give it a route back to them or set wireguard.masquerade"
                return f"{settings.health_address} does not answer pings through the tunnel", self.explanation or remedy


def _step(check: ProbeCheck) -> str:
    name = check.step.replace("_", " ").replace("ip", "IP")
    return f"{name} (IPv{check.version})" if check.version else name
