"""Sends packets from stock WireGuard clients through gateways, in network namespaces that disappear with this process.

Once connected, clients may no longer initiate handshakes (`User.mute`). Their packets therefore pass again only if the
new gateway initiates one, and no test needs to measure how long that takes.
"""

import asyncio
import json
import os
import socket
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.tunnel.user import behind_nat, plug, received, udp
from raftstore.system.programs import CommandError, run, which
from raftstore.testing.network import INSIDE, PORT, SERVER_KEY, SHARED, Namespace
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel.device import AT_ONCE, Device, Peer
from raftstore.wireguard.kernel.state import has_link, links
from tests.wireguard.rig import GatewayRig

pytestmark = pytest.mark.real_clock

# --- clients that move -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["ipv4", "ipv6", "nat", "slow"])
def test_a_client_follows_its_peer_from_gateway_to_gateway(site: GatewayRig, place: str) -> None:
    """Both gateways have the address that the client dials. The client is never told that it is served elsewhere.

    The slow client's response takes 700 ms, so the first initiations are abandoned before it arrives.
    """
    if place == "ipv6":
        user = site.user(site.net.near, f"[{SHARED[1]}]:{PORT}")
    elif place == "slow":
        user = site.user(site.net.near, site.slow_path())
    else:
        user = site.user(behind_nat(site.net) if place == "nat" else site.net.near)
    for old, new in ((site.first, site.second), (site.second, site.first)):
        new.take(user, old.give_up(user))
        user.talk()
        assert user.key not in old.peers()
        assert old.claimed() == set()


def test_a_gateway_with_the_wrong_key_refuses_the_client(site: GatewayRig, tmp_path: Path) -> None:
    """WireGuard would silently ignore the client. After a refusal, another gateway gets the client."""
    user = site.user(site.net.near)
    (tmp_path / "server.key").write_text(new_key())
    site.second.start()
    with pytest.raises(CommandError, match=r"server\.key is not the key that this client expects"):
        site.second.take(user, site.first.give_up(user))
    assert not site.second.peers()


def test_a_silent_client_gets_five_initiations(site: GatewayRig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each initiation is new. WireGuard's own retry, five seconds later, would add to the bytes sent to the peer.

    The initiations come from the virtual IP, because a NAT router lets no other source in.
    """
    monkeypatch.setattr("raftstore.wireguard.kernel.handshake_queue.AGAIN_AFTER_S", (0.1, 0.2, 0.3, 0.4))
    gateway, key = site.first, public_key(new_key())
    for place, shared in (("203.0.113.201", SHARED[0]), ("fd01::201", SHARED[1])):
        with udp(site.net.near, place) as silent:
            port = silent.getsockname()[1]
            gateway.run(gateway.carry(key, endpoint=f"[{place}]:{port}" if ":" in place else f"{place}:{port}"))
            calls: list[tuple[bytes, Any]] = []

            def has_all(calls: list[tuple[bytes, Any]] = calls, silent: socket.socket = silent) -> bool:
                calls += received(silent)
                return len(calls) >= 5

            wait_until(has_all)
            shown = gateway.host.inside(lambda: run("wg", "show", "wg0", "transfer"))
            [(_, _, sent)] = (line.split() for line in shown.splitlines())
            assert int(sent) == len(calls[-1][0])
            assert {sender[:2] for _, sender in calls} == {(shared, PORT)}


def test_a_client_that_was_removed_or_reconfigured_gets_no_more_initiations(
    site: GatewayRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise two gateways would have it, or it would get its old addresses back."""
    monkeypatch.setattr("raftstore.wireguard.kernel.handshake_queue.AGAIN_AFTER_S", (0.1, 0.2))
    gateway = site.first
    key, first, second = public_key(new_key()), "203.0.113.201:9", "203.0.113.201:10"

    def peers_after_all_calls() -> dict[str, Peer]:
        wait_until(lambda: not gateway.path._path.handshakes._queue.keys)
        return gateway.peers()

    for address, endpoint in (("10.20.128.1", second), ("10.20.128.2", first)):
        gateway.run(gateway.carry(key, ("10.20.128.1",), first))
        gateway.run(gateway.carry(key, (address,), endpoint))
        assert peers_after_all_calls() == {key: Peer(key, frozenset({address}), endpoint)}
    gateway.run(gateway.carry(key, ("10.20.128.1",), first))
    gateway.run(gateway.path.release(key))
    assert peers_after_all_calls() == {}


def test_an_unusable_endpoint_delays_no_client(site: GatewayRig) -> None:
    """Anyone who may change a session can write anything there. `wg` would refuse it, or retry for a long time."""
    gateway, wrong = site.first, ("203.0.113.201:5_0", "]203.0.113.201[:5", "[fe80::1%gone]:5", "a.example:5")
    keys = {public_key(new_key()): place for place in (*wrong, "[fd01::201]:5")}
    for key, place in keys.items():
        gateway.run(gateway.carry(key, endpoint=place))
    assert {peer.key: peer.endpoint for peer in gateway.peers().values()} == {
        key: None if place in wrong else place for key, place in keys.items()
    }


def test_many_clients_come_and_go_at_once(site: GatewayRig) -> None:
    """They would not all fit into one device update."""
    gateway, keys = site.first, {public_key(new_key()) for _ in range(AT_ONCE + 1)}

    async def at_once(work: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        await asyncio.gather(*map(work, keys))

    gateway.run(at_once(gateway.carry))
    assert gateway.peers().keys() == keys
    gateway.run(at_once(gateway.path.release))
    assert gateway.peers() == {}


def test_a_new_process_adopts_the_state_of_the_device(site: GatewayRig) -> None:
    """The client notices nothing. It could not come back if its session were lost."""
    user, gateway = site.user(site.net.near), site.first
    gateway.end_process()
    user.talk()
    known = gateway.path.clients
    gateway.run(gateway.open())
    gateway.path.clients = known
    endpoint = gateway.run(gateway.path.endpoints())[user.key]
    assert endpoint is not None and endpoint.startswith("203.0.113.201:")
    assert gateway.claimed() == set(user.addresses)
    user.talk()


def test_a_device_is_created_if_there_is_none(site: GatewayRig) -> None:
    """It is a `wireguard-go` device wherever the kernel lacks WireGuard. It is created only once."""
    gateway = site.first
    for _ in range(2):
        device = gateway.host.inside(lambda: Device("wg1", key=SERVER_KEY, port=PORT + 1))
        assert gateway.host.inside(device.peers) == {}
    gateway.host.inside(lambda: device.restore_service(links()["wg1"]))
    assert gateway.host.inside(lambda: has_link("wg1"))
    gateway.host.run("ip", "link", "del", "wg1")  # This stops wireguard-go, which may take a moment.

    def is_missed() -> bool:
        try:
            return bool(gateway.host.inside(device.peers))
        except CommandError as problem:
            return "`wg show wg1 dump` failed: Unable to access interface" in str(problem)

    wait_until(is_missed)


# --- addresses -------------------------------------------------------------------------------------------------------


def neighbours(host: Namespace, device: str) -> dict[str, str]:
    """Return the MAC address that the host has cached for each neighbor."""
    said = host.inside(lambda: run("ip", "-json", "neigh", "show", "dev", device))
    return {entry["dst"]: entry["lladdr"] for entry in json.loads(said) if "lladdr" in entry}


def test_inside_hosts_learn_immediately_where_a_client_is(site: GatewayRig) -> None:
    """They send nothing here, so they learn it only if the new gateway announces it."""
    user = site.user(site.net.near)
    for old, new in ((site.first, site.second), (site.second, site.first)):
        new.take(user, old.give_up(user))
        own = json.loads(new.host.inside(lambda: run("ip", "-json", "link", "show", "dev", "inner")))[0]["address"]
        wait_until(lambda own=own: {neighbours(site.net.inside, "inner")[a] for a in user.addresses} == {own})


@pytest.mark.parametrize("device", ["inner", "wg0"])
def test_a_client_keeps_its_addresses_when_a_device_goes_down_and_up(site: GatewayRig, device: str) -> None:
    """The kernel forgets them then, as it does when a network service reconfigures the device."""
    user, gateway = site.user(site.net.near), site.first
    lines = [f"link set {device} down", f"link set {device} up", "address replace fd02::1/64 dev inner nodad"]
    gateway.host.run("ip", "-batch", "-", text="\n".join(lines))
    gateway.run(gateway.path.endpoints())
    assert gateway.claimed() == set(user.addresses)
    user.talk()


def test_a_released_client_does_not_take_the_address_from_its_successor(site: GatewayRig) -> None:
    """The data path hung, so the removed client leaves only after its address already belongs to another one."""
    gateway, address = site.first, "10.20.128.1"
    former, present = (public_key(new_key()) for _ in range(2))
    for key in (former, present):
        gateway.run(gateway.carry(key, (address,)))
    gateway.run(gateway.path.release(former))
    gateway.run(gateway.path.endpoints())
    assert gateway.claimed() == {address}


def test_initiations_follow_the_routes_of_the_outer_device(site: GatewayRig) -> None:
    """They use their own routing table. Unless that is updated, they never reach a client behind a new router."""
    gateway, far = site.first, "198.51.100.7"

    def way() -> tuple[str, str]:
        """Return the router and the source address of what WireGuard sends to a client."""
        asked = ("ip", "-json", "route", "get", far, "ipproto", "17", "sport", str(PORT))
        (found,) = json.loads(gateway.host.inside(lambda: run(*asked)))
        return found["gateway"], found["prefsrc"]

    for router in ("203.0.113.201", "203.0.113.202"):
        gateway.host.run("ip", "route", "replace", "default", "via", router)
        gateway.restore()
        assert way() == (router, SHARED[0])


def test_the_ipv6_virtual_ip_can_be_used_immediately(site: GatewayRig) -> None:
    """Otherwise the kernel checks for duplicates first, and refuses routes with this source if it is busy meanwhile."""
    (loopback,) = json.loads(site.first.host.inside(lambda: run("ip", "-json", "address", "show", "dev", "lo")))
    assert [found.get("nodad") for found in loopback["addr_info"] if found["local"] == SHARED[1]] == [True]


def test_all_gateways_answer_for_the_virtual_ip_in_the_same_way(site: GatewayRig) -> None:
    """The answer is a multicast address, so that all gateways receive the clients' packets."""
    for address, mac in zip(SHARED, ("03:bf:cb:00:71:64", "03:bf:00:00:01:00"), strict=True):
        with udp(site.net.near, "203.0.113.201" if "." in address else "fd01::201") as sender:
            sender.sendto(b"", (address, 9))
            wait_until(lambda address=address: address in neighbours(site.net.near, "outer"))
            assert neighbours(site.net.near, "outer")[address] == mac


@pytest.mark.parametrize(("address", "answers"), [*dict.fromkeys(INSIDE, True).items(), ("10.20.0.99", False)])
def test_a_gateway_notices_whether_the_inner_network_can_be_reached(
    site: GatewayRig, address: str, answers: bool
) -> None:
    if which("ping") is None:
        pytest.skip("not installed: ping (Debian: iputils-ping)")
    gateway = site.first
    gateway.start(health_address=address)
    assert gateway.problem() is None
    gateway.run(gateway.path._health_address.ping())
    assert gateway.problem() == (None if answers else "10.20.0.99 does not answer")


def put_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, script: str) -> None:
    """Replace a program with this script."""
    (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def test_busybox_ping_is_enough(site: GatewayRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_first(tmp_path, monkeypatch, "ping", 'test "$1" != -V')
    path = site.first.path._path
    monkeypatch.setattr(path, "_settings", replace(path._settings, health_address=INSIDE[0]))
    monkeypatch.setattr(path, "is_lenient", False)
    assert site.first.host.inside(lambda: path.check(None)) == SERVER_KEY


def test_devices_are_read_without_the_details_that_can_crash_ip(
    site: GatewayRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.first.sh("ip link add br7 type bridge; ip link add port7 master br7 type veth peer name peer7")
    with monkeypatch.context() as patch:
        put_first(tmp_path, patch, "ip", f'case "$*" in *-details*address*) exit 139;; esac; exec {which("ip")} "$@"')
        found = site.first.host.inside(links)
    site.first.sh("ip link del br7; ip link del port7")
    reported = [(found[name].kind, found[name].is_port) for name in ("lo", "br7", "port7", "peer7")]
    assert reported == [("", False), ("bridge", False), ("veth", True), ("veth", False)]


def test_a_cut_cable_is_noticed(site: GatewayRig) -> None:
    """A device without a cable is still up."""

    def link() -> bool:
        return site.first.host.inside(lambda: has_link("outer"))

    assert link()
    plug(site.net, site.first.host, "outer", "down")
    wait_until(lambda: not link())
    assert not has_link("no-such-device")
