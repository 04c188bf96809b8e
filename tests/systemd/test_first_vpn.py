"""Follows docs/run/first-vpn.md up to a client whose TCP connection survives a move and a power failure.

laptop -- "Internet" -- router --+-- vpn-1, vpn-2, witness
                                 +-- server
"""

import contextlib
import socket
import stat

import pytest

from tests.systemd.machines import PATIENCE_S, Network, until
from tests.systemd.office import FORWARD, GUIDE, NODES, OFFICE_NAT, PUBLIC, ROUTER, Guide

PAGE = GUIDE.with_name("first-vpn.md")
SERVER, LAPTOP = "10.0.0.50", "10.0.0.130"


@pytest.fixture
def lan(tmp_path):
    """The LAN interface of vpn-2 is eth1, so no default name fits both gateways."""
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path, "internet", "office", "storage")
        router = network.add_host("router", internet=f"{PUBLIC}/24", office=f"{ROUTER}/24")
        router.run("sh", "-ec", f"{FORWARD}; nft -f -", text=OFFICE_NAT)
        network.add_host("server", office=f"{SERVER}/24", via=ROUTER)
        network.add_machine("laptop", internet="203.0.113.20/24")
        for name in ("vpn-1", "witness"):
            network.add_machine(name, office=f"{NODES[name]}/24", via=ROUTER)
        network.add_machine("vpn-2", storage="192.168.9.2/24", office=f"{NODES['vpn-2']}/24")
        network.power_on()
        network["vpn-2"].type(f"ip route add default via {ROUTER}")
        yield network


def test_a_first_vpn_keeps_a_connection_through_failovers(lan):
    guide = Guide(lan, PAGE)
    first = lan["vpn-1"]
    installed = guide.follow("bootstrap")
    assert "Using the interface eth0" in installed and "Using the interface eth1" in installed
    guide.repeat("raftstore status")
    guide.follow("wireguard add")
    file = first.path("/root/gw/laptop.conf")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    lan["laptop"].write("/root/laptop.conf", file.read_text(), 0o600)
    guide.follow("wg-quick up")
    lan["laptop"].type("ping -c 1 -w 30 10.0.0.129")

    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(lan.hosts["server"].inside(lambda: socket.create_server((SERVER, 80))))
        client = stack.enter_context(lan["laptop"].host.inside(lambda: socket.create_connection((SERVER, 80), 30)))
        client.settimeout(PATIENCE_S)
        server, (source, _) = listener.accept()
        stack.enter_context(server)
        assert source == LAPTOP

        def download():
            """Only the server sends, which is the case that NAT would break."""
            server.sendall(b"!")
            assert client.recv(1) == b"!"

        download()
        guide.repeat("wireguard move")
        download()
        until(lambda: "203.0.113.20:" in first.type("raftstore session list"), "the client's endpoint is stored")
        lan["vpn-2"].power_off()
        download()
    assert guide.blocks == []
