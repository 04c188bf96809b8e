"""Flows that began while a gateway's NAT was missing get it once it is back, and no other flow is touched."""

import pytest

from jepsen_like.tunnel.user import received, udp
from raftstore.testing.network import INSIDE
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

OWN = ("10.20.0.1", "fd02::1")
# The operator's rules keep conntrack on, and their NAT chain decides that a new flow needs no NAT.
RELOAD = """nft 'flush ruleset; table inet theirs {
    chain forward { type filter hook forward priority 0; ct state established accept; }
    chain out { type nat hook postrouting priority 100; oifname lo masquerade; }; }'"""


def source_of(near, far):
    """Send until a datagram arrives, and return its sender."""
    received(far)
    return wait_until(lambda: near.sendto(b"?", far.getsockname()) and received(far))[-1][1]


@pytest.mark.parametrize("version", [0, 1])
def test_only_an_unanswered_flow_starts_anew(lone, version):
    gateway = lone.first
    gateway.start(masquerade=True)
    address = lone.user(lone.net.near).addresses[version]
    gateway.sh(RELOAD)
    with (
        udp(lone.net.near, address) as stranded,
        udp(lone.net.near, address) as answered,
        udp(lone.net.inside, INSIDE[version]) as far,
        udp(lone.net.inside, INSIDE[version]) as answering,
    ):
        assert source_of(stranded, far)[0] == address
        sender = source_of(answered, answering)
        wait_until(lambda: answering.sendto(b"!", sender) and received(answered))

        gateway.restore()
        wait_until(lambda: source_of(stranded, far)[0] == OWN[version])
        assert source_of(answered, answering) == sender
