"""Other machines that claim the virtual IP, and interfaces whose MAC address changes."""

import asyncio
import contextlib
import json
from dataclasses import replace
from ipaddress import ip_address

import pytest

from raftstore.testing.network import SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel.address_conflicts import CONFLICTS_MAX, check_address_conflicts
from raftstore.wireguard.kernel.neighbours import AddressSocket
from raftstore.wireguard.kernel.virtual_ip import FloatingIp, SharedIp
from tests.wireguard.conftest import made_site
from tests.wireguard.remote import ADDRESSES, some_key
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

NEW_MAC = "02:00:00:00:77:01"


@pytest.fixture(autouse=True)
def hurry(monkeypatch):
    monkeypatch.setattr("raftstore.wireguard.kernel.virtual_ip.ASK_EVERY_S", 0)
    monkeypatch.setattr("raftstore.wireguard.kernel.virtual_ip.SETTLE_S", 0)


class Lan:
    """Two gateways that run only their virtual IP. In `floating` mode the first one holds it."""

    def __init__(self, stack, site, address, mode):
        self.site = site
        self.address = address
        self.holder = site.first
        self.ips = {gateway: gateway.run(self._open(gateway, mode)) for gateway in site.gateways}
        for gateway, made in self.ips.items():
            stack.callback(lambda gateway=gateway, made=made: gateway.run(self._close(made)))

    async def _open(self, gateway, mode):
        if mode == "shared":
            made = SharedIp("outer", self.address)
        else:
            made = FloatingIp("outer", self.address, lambda: gateway is self.holder)
        made.restore()
        asyncio.get_running_loop().add_reader(made.socket, made.answer)
        return made

    async def _close(self, made):
        asyncio.get_running_loop().remove_reader(made.socket)
        made.socket.close()

    def warnings(self):
        """Run both gateways' checks, and return the holder's warnings."""
        for gateway, made in self.ips.items():
            gateway.host.inside(made.watch)
        return [str(finding) for finding in self.ips[self.holder].findings()]

    def doctor(self, gateway):
        return gateway.host.inside(lambda: check_address_conflicts(replace(gateway.settings, address=self.address)))


@pytest.fixture
def make_lan(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda address, mode: Lan(stack, stack.enter_context(made_site(tmp_path, 2)), address, mode)


def mac_of(host, device="outer"):
    return json.loads(sh(host, f"ip -json link show {device}"))[0]["address"]


def remember(host, device, address, mac):
    """Hardware routers keep an entry for hours, and do not ask again."""
    sh(host, f"ip neighbour replace {address} lladdr {mac} dev {device} nud stale")


def known_mac(host, address):
    return json.loads(sh(host, f"ip -json neighbour show {address}"))[0].get("lladdr")


@pytest.mark.parametrize("mode", ["floating", "shared"])
@pytest.mark.parametrize("address", SHARED)
def test_a_silent_conflicting_host_is_named_until_it_has_gone(make_lan, monkeypatch, address, mode):
    lan = make_lan(address, mode)
    router = lan.site.net.near
    rival = lan.site.net.add_host(outer=202)
    sh(rival, f"ip address add {address} dev outer {'nodad' if ':' in address else ''}")
    [warning] = wait_until(lan.warnings)
    assert address in warning and mac_of(rival) in warning
    assert [str(finding) for finding in wait_until(lambda: lan.doctor(lan.site.second))] == [warning]

    remember(router, "outer", address, mac_of(rival))
    sh(rival, f"ip address del {address} dev outer")
    monkeypatch.setattr("raftstore.wireguard.kernel.address_conflicts.FORGET_AFTER_S", 0)
    wait_until(lambda: not lan.warnings() and known_mac(router, address) != mac_of(rival))
    assert lan.doctor(lan.site.second) == []


@pytest.mark.parametrize("address", SHARED)
def test_announcements_count_as_claims_but_not_those_of_other_gateways(make_lan, monkeypatch, address):
    lan = make_lan(address, "floating")
    near = lan.site.net.near
    with contextlib.closing(near.inside(lambda: AddressSocket("outer", ip_address(address)))) as other:

        def has_answered():
            """The holder reads in order, so by then it has read everything sent earlier."""
            with contextlib.suppress(OSError):
                near.inside(other.ask)
                while not other.receive().is_answer_to_us:
                    pass
                return True

        lan.warnings()
        monkeypatch.setattr("raftstore.wireguard.kernel.virtual_ip.SETTLE_S", 600)
        lan.holder = lan.site.second
        lan.warnings()
        other.announce(bytes.fromhex(mac_of(lan.site.first.host).replace(":", "")))  # late, from the previous holder
        lan.site.second.host.inside(lan.ips[lan.holder].broadcast)
        wait_until(has_answered)
        assert [made.findings() for made in lan.ips.values()] == [[], []]

        monkeypatch.setattr("raftstore.wireguard.kernel.virtual_ip.SETTLE_S", 0)
        for number in range(2 * CONFLICTS_MAX):
            other.announce(bytes([2, 0, 0, 0, 0, number]))
        wait_until(lambda: len(lan.warnings()) == CONFLICTS_MAX)
        assert lan.ips[lan.site.first].findings() == []


@pytest.mark.parametrize("address", SHARED)
def test_the_holder_announces_a_new_mac_address(make_lan, address):
    lan = make_lan(address, "floating")
    router = lan.site.net.near
    remember(router, "outer", address, mac_of(lan.holder.host))
    lan.warnings()
    lan.holder.sh(f"ip link set outer address {NEW_MAC}")
    wait_until(lambda: not lan.warnings() and known_mac(router, address) == NEW_MAC)


def test_a_gateway_announces_its_clients_with_a_new_mac_address(lone):
    gateway = lone.first
    gateway.start()
    gateway.run(gateway.carry(some_key(), ADDRESSES))
    gateway.path._path.announce = lambda peers: None  # The repeat would announce the clients too.
    for address in ADDRESSES:
        remember(lone.net.inside, "inner", address, mac_of(gateway.host, "inner"))
    gateway.sh(f"ip link set inner address {NEW_MAC}")

    def is_known():
        gateway.run(gateway.path.endpoints())
        return {known_mac(lone.net.inside, address) for address in ADDRESSES} == {NEW_MAC}

    wait_until(is_known)


def test_a_gateway_warns_about_an_address_conflict(lone):
    lone.first.start()
    sh(lone.net.near, f"ip address add {SHARED[0]} dev outer")

    def warnings():
        lone.first.run(lone.first.path.endpoints())
        return lone.first.path.warnings()

    [warning] = wait_until(warnings)
    assert "another machine on outer claims the virtual IP" in warning


def test_a_virtual_ip_in_the_network_of_another_interface_is_named(lone):
    def problems(**keys):
        found = lone.first.host.inside(lambda: inspection.check_links(replace(lone.first.settings, **keys)))
        return [finding.problem for finding in found]

    assert problems(outer="inner") == [
        "the virtual IP 203.0.113.100 is in 203.0.0.0/16 on outer, but wireguard.outer is inner"
    ]
    assert problems() == problems(address="192.0.2.1") == problems(outer="inner", mode="balanced") == []
    lone.first.start(outer="inner")
    assert any("but wireguard.outer is inner" in warning for warning in lone.first.path.warnings())
