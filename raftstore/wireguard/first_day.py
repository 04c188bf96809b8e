"""Warns about a new VPN whose LAN does not deliver the virtual IP, or drops the clients' packets.

A probe step that has passed at no gateway is *closed*, because a strict firewall may block it on purpose. But a filter
in a switch or a hypervisor looks the same, and then no client can ever connect. So a closed step is a warning until
the first client has connected. The sessions remember their endpoints, so that also holds after a restart.
"""

from collections.abc import Mapping

from raftstore.status import ProbeResult, ProbeStep

FIRST_DAY_AFTER_MS = 10_000  # A new holder needs a moment to take over the sessions that show earlier connections.

_FILTERS = (
    "check for address filters in the switch or the hypervisor, such as ARP inspection, port security or an IP "
    "filter, which must allow {}"
)


def first_day_warnings(steps: Mapping[ProbeStep, ProbeResult], address: str) -> list[str]:
    """Return the warnings of a holder that announces by ARP or NDP, and none of whose clients has ever connected."""
    if steps.get("virtual_ip") == "closed":
        advice = _FILTERS.format(f"the gateways to use {address}")
        return [f"no probe has ever reached the virtual IP, and no client has connected yet; {advice}"]
    if steps.get("forwarding") == "closed":
        advice = _FILTERS.format("the virtual IP and the clients' range")
        return [
            "no gateway has ever forwarded a probe, and no client has connected yet; check the gateways' firewalls, "
            f"and {advice}"
        ]
    return []
