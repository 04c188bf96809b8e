"""What can go wrong. Each function is called for the cluster and for the plain server.

The plain server takes the holder's role. Faults of the standby or the witness do not affect it.
"""

from collections.abc import Callable

from jepsen_like.tunnel.losses.network import INNER, OUTER, SERVER_NUMBER, port_of
from jepsen_like.tunnel.losses.sites import Deployment

SLOW_ANNOUNCEMENT_S = 60
HICCUP_S = 1.0
FAR_RTT_MS = 120
FAR_LOSS = 0.01

Disturbance = Callable[[Deployment], None]
GatewayFault = Callable[[Deployment, int], None]  # gets the number of the gateway that it hits

_FORWARD_DROP = "table ip filter {\nchain FORWARD { type filter hook forward priority 0; policy drop; }\n}"


def holder(fault: GatewayFault) -> Disturbance:
    """Aim a fault at the gateway that holds the virtual IP when the row starts."""
    return lambda site: fault(site, site.holder)


def standby(fault: GatewayFault) -> Disturbance:
    """Aim a fault at the other gateway."""

    def disturb(site: Deployment) -> None:
        if site.standby is not None:
            fault(site, site.standby)

    return disturb


def witness(fault: GatewayFault) -> Disturbance:
    """Aim a fault at the witness."""

    def disturb(site: Deployment) -> None:
        if site.witness is not None:
            fault(site, site.witness)

    return disturb


# --- what happens every week ------------------------------------------------------------------------------------------
def hiccups(site: Deployment, number: int) -> None:
    """Pause the node as a hypervisor would, for the same duration under every timing profile."""
    site.pause_node(number, HICCUP_S)


def nightly_job(site: Deployment) -> None:
    """Run many `tar | gzip` on all small machines."""
    for machine in site.machines:
        machine.start_backup()


def memory_pressure(site: Deployment) -> None:
    """Run a memory hog on all small machines."""
    for machine in site.machines:
        machine.start_memory_hog()


def witness_is_far(site: Deployment) -> None:
    """Put the witness at another site."""
    site.move_witness_away(FAR_RTT_MS, FAR_LOSS)


# --- faults of one gateway --------------------------------------------------------------------------------------------
def loses_power(site: Deployment, number: int) -> None:
    """Take both links down, and kill the node."""
    site.net.switch.ip(*(f"link set {port_of(number, side)} down" for side in (OUTER, INNER)))
    site.kill_node(number, restart=False)


def pauses(site: Deployment, number: int) -> None:
    """Pause the node for longer than its lease, as on a starved machine."""
    site.pause_node(number)


def crashes(site: Deployment, number: int) -> None:
    """Kill the node, which is restarted."""
    site.kill_node(number, restart=True)


def forwards_nothing(site: Deployment, number: int) -> None:
    """Set the policy of the chain FORWARD to drop, as Docker does."""
    site.net.gateways[number - 1].run("nft", "-f", "-", text=_FORWARD_DROP)


def loses_inner(site: Deployment, number: int) -> None:
    """Blackhole the inner link, as a wrong VLAN would. The link stays up."""
    site.net.switch.ip(f"link set {port_of(number, INNER)} nomaster")


def loses_outer(site: Deployment, number: int) -> None:
    """Blackhole the outer link. The link stays up."""
    site.net.switch.ip(f"link set {port_of(number, OUTER)} nomaster")


def gets_no_udp(site: Deployment, number: int) -> None:
    """Drop all UDP on its way to the gateway's outer interface, as a wrong security group does."""
    site.net.drop_frames(f"oifname {port_of(number, OUTER)} ip protocol udp")


def announces_slowly(site: Deployment, number: int) -> None:
    """Make the announce program slow whenever it has to move the route."""
    site.precede_announcements(number, f'[ -n "$is_here" ] || sleep {SLOW_ANNOUNCEMENT_S}')


def cannot_announce(site: Deployment, number: int) -> None:
    """Make the announce program fail, as it does when a cloud's API is down. The route stays as it is."""
    site.precede_announcements(number, "echo the API is down; exit 1")


# --- faults between the gateways, which are aimed at the standby ------------------------------------------------------
def loses_udp_with_holder(site: Deployment, number: int) -> None:
    """Drop UDP between the gateways. Their probes fail, but Raft keeps working."""
    matches = [match for side in (OUTER, INNER) for match in _between(number, site.holder, side)]
    site.net.drop_frames(*(f"{match} ip protocol udp" for match in matches))


def loses_holder_and_server(site: Deployment, number: int) -> None:
    """Cut the link between two racks. The standby still reaches the witness and the router."""
    site.net.drop_frames(
        *_between(number, site.holder, OUTER),
        *_between(number, site.holder, INNER),
        *_between(number, SERVER_NUMBER, INNER),
    )


def _between(one: int, other: int, side: str) -> list[str]:
    """Return matches for the frames between two hosts, in both directions."""
    return [f"iifname {port_of(a, side)} oifname {port_of(b, side)}" for a, b in ((one, other), (other, one))]


# --- faults that no move can cure -------------------------------------------------------------------------------------
def server_leaves(site: Deployment) -> None:
    """Cut the server off."""
    site.net.switch.ip(f"link set {port_of(SERVER_NUMBER, INNER)} nomaster")


def server_returns(site: Deployment) -> None:
    """Undo `server_leaves`."""
    site.net.switch.ip(f"link set {port_of(SERVER_NUMBER, INNER)} master {INNER}")
