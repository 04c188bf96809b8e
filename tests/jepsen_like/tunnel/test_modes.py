"""Real gateways in each mode survive a fault, and the laboratory notices when two of them carry one client."""

import asyncio

import pytest

from jepsen_like.tunnel.faults import CLIENT
from jepsen_like.tunnel.networks import INTERFACE
from jepsen_like.tunnel.site import ROUTED, Setup
from jepsen_like.tunnel.trials import Laboratory
from jepsen_like.tunnel.user import why_no_laboratory
from jepsen_like.tunnel.waiting import until
from raftstore.gate import FOR_GOOD, Gate
from raftstore.testing.devices import uses_kernel
from raftstore.testing.waiting import wait_until
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock


@pytest.fixture(autouse=True)
def laboratory_is_possible():
    if why := why_no_laboratory():
        pytest.skip(why)


def assert_survived(trial):
    assert trial.successor != trial.gateway
    assert trial.silent_ms > 0
    assert trial.last_ms > 0
    assert trial.broken == 0
    assert trial.problems == ()


async def assert_second_carrier_is_found(laboratory):
    """Give the client's peer and her address to a gateway that does not own her."""
    site, user, carriers = laboratory.site, laboratory.user, laboratory.watch.carriers
    assert carriers.overlaps == []
    owner = (await site.clients["vpn-1"].get(CLIENT)).owner
    other = min(site.hosts.keys() - {owner})

    async def is_found():
        site.hosts[other].run("wg", "set", "wg0", "peer", user.key, "allowed-ips", f"{user.addresses[0]}/32")
        return bool(carriers.overlaps)

    await until(is_found, "the second carrier is found")
    client, *both = carriers.overlaps[0]
    assert (client, other in both) == (CLIENT, True)


async def assert_open_standby_is_found(laboratory):
    """A warm standby already has the client's peer, so it is a second carrier as soon as its gate opens."""
    site, carriers = laboratory.site, laboratory.watch.carriers
    assert carriers.overlaps == []
    owner = (await site.clients["vpn-1"].get(CLIENT)).owner
    other = min(site.hosts.keys() - {owner})
    gate = Gate.open(other, bpffs=f"/proc/{site.hosts[other].pid}/root/sys/fs/bpf", watch=True)

    async def is_found():
        gate.open_until(FOR_GOOD)
        return any(client == CLIENT and other in both for client, *both in carriers.overlaps)

    await until(is_found, "the second carrier is found")


def hold_packets_until_the_fault(laboratory):
    """Make the user's last packets leave wireguard-go after the cables are pulled, and wait for ARP forever."""
    site, inject = laboratory.site, laboratory._faults.inject

    async def inject_behind_packets(fault, owner):
        site.hosts[owner].run("sh", "-c", f"echo 1000 > /proc/sys/net/ipv4/neigh/{INTERFACE}/mcast_solicit")
        process = site.tunnels[owner].process
        process.pause()
        sent = laboratory.traffic.sent
        await asyncio.to_thread(wait_until, lambda: laboratory.traffic.sent > sent + 1)
        await inject(fault, owner)
        process.resume()

    laboratory._faults.inject = inject_behind_packets


async def test_shared_replaces_a_killed_gateway(tmp_path):
    async with Laboratory.open(tmp_path, BUSY_TIMING, others=2) as laboratory:
        trial = await laboratory.run("kill", as_leader=True)
        assert f"{trial.gateway} is the leader" in laboratory.site.log(trial.gateway)
        assert_survived(trial)
        await assert_second_carrier_is_found(laboratory)


async def test_floating_moves_the_route_after_a_power_failure(tmp_path):
    async with Laboratory.open(
        tmp_path, BUSY_TIMING, setup=Setup("floating", ROUTED, ip_version=6), others=1
    ) as laboratory:
        laboratory.user.mute()  # The next holder must send the handshake initiation, through her NAT.
        if not uses_kernel():
            hold_packets_until_the_fault(laboratory)
        assert_survived(await laboratory.run("off", as_leader=True))
        await assert_open_standby_is_found(laboratory)


async def test_balanced_follows_a_rehash(tmp_path):
    """All gateways always have her as a peer. That is not an overlap until a second one gives her an address."""
    setup = Setup("balanced", ROUTED, check_every_ms=2_000)  # A faster check could fail on a busy machine.
    async with Laboratory.open(tmp_path, BUSY_TIMING, setup=setup, others=1) as laboratory:
        assert_survived(await laboratory.run("rehash"))
        await assert_second_carrier_is_found(laboratory)
