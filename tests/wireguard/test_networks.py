"""Each recipe in docs/run/networks.md works, and a download survives a power-off as the table on that page says."""

import contextlib
import re
import shlex
import sys
from pathlib import Path

import pytest

from jepsen_like.tunnel.user import received, udp, why_no_laboratory
from raftstore.system.programs import which
from raftstore.testing.child import ChildProcess
from raftstore.testing.waiting import wait_until
from tests.wireguard.documented import NETWORKS_PAGE, ROOT, blocks, move, start
from tests.wireguard.example_network import CLIENT, SERVERS, SITE_HOST, VIRTUAL_IP, ExampleNetwork
from tests.wireguard.rig import sh
from tests.wireguard.running_network import RunningNetwork

pytestmark = pytest.mark.real_clock

CONNTRACKD_UNIT = Path("/lib/systemd/system/conntrackd.service")


def promises():
    """Return what survives, for each return path and each mode that it applies to."""
    [modes] = re.findall(r"^\| the return path \| needs \| (.*) \|$", NETWORKS_PAGE.read_text(), re.M)
    rows = re.findall(r"^\| \[(.*?)\]\(#.*?\) \|.*?\|(.*)\|$", NETWORKS_PAGE.read_text(), re.M)
    cells = ((way, zip(re.findall(r"\w+", modes), row.split("|"), strict=True)) for way, row in rows)
    return {(way, mode): cell.strip() for way, row in cells for mode, cell in row if cell.strip()}


@pytest.fixture
def network(tmp_path):
    """A function that builds the network with a given number of gateways."""
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield lambda gateways, kind=ExampleNetwork: kind(stack, tmp_path, gateways)


# --- the recipes. Each returns the function that brings the client to a gateway. --------------------------------------
def proxy_arp(net, mode):
    sh(net.router, *blocks("Proxy ARP", "sh"))
    start(net, mode)
    return move


def nat(net, mode):
    start(net, mode, "NAT")
    return move


def nat_with_conntrackd(net, mode, is_in_cloud=False):
    if which("conntrackd") is None:
        pytest.skip("not installed: conntrackd")
    start(net, mode, "NAT")
    [recipe] = blocks("NAT with conntrackd", "sh")
    if is_in_cloud:
        [variables] = re.findall(r"`(device=vx0 .*?)`", NETWORKS_PAGE.read_text())
        recipe = re.sub("device=.*", variables, recipe)
        make_vxlan(net)
    for gateway in net.gateways:
        own_files = "mount -t tmpfs tmpfs /etc/conntrackd; mount -t tmpfs tmpfs /etc/systemd"
        own_recipe = re.sub(r"(own=\S+)\.1", rf"\1.{net.number(gateway)}", recipe)
        raftstore = f'raftstore() {{ {shlex.quote(sys.executable)} -m raftstore "$@"; }}'
        gateway.sh(f"{own_files}; {raftstore}; apt() {{ :; }}; systemctl() {{ :; }}\n{own_recipe}")
        protect(gateway)
        start_conntrackd(gateway)
    return move


def start_conntrackd(gateway):
    """Do what systemd does with Debian's unit and the file that the recipe has added to it."""
    unit = gateway.sh(f"cat {CONNTRACKD_UNIT} /etc/systemd/system/conntrackd.service.d/*.conf")
    for may_fail, command in re.findall(r"^ExecStartPre=(-?)(.*)", unit, re.M):
        gateway.sh(f"{command} || true" if may_fail else command)
    [command] = re.findall(r"^ExecStart=(.*)", unit, re.M)
    gateway.conntrackd = ChildProcess([*gateway.host.enter, *command.split()])
    gateway.host.processes.append(gateway.conntrackd)
    wait_until(lambda: "multicast traffic" in gateway.sh("conntrackd -s || true"))


def route_via_virtual_ip(net, mode):
    sh(net.router, *blocks("A route via the virtual IP", "sh"))
    start(net, mode)
    return move


def route_that_moves(net, mode):
    """No gateway answers ARP for the virtual IP here, as in a routed network."""
    start(net, mode)

    def announce_and_serve(net, gateway):
        number = net.number(gateway)
        gateway.sh(f"{announce_script(net, gateway)} {VIRTUAL_IP} vpn-{number} {number}")
        net.serve_at(gateway)

    return announce_and_serve


def announce_script(net, gateway):
    """Return a script that sets the page's environment and ends with the name of the example program."""
    [variables] = blocks("A route that the program moves", "sh")
    own_variables = re.sub(r"(?<=10\.0\.0\.)1\b|(?<=fd00::)1\b", str(net.number(gateway)), variables)
    without_ssh = f"ON_ROUTER='{' '.join(net.router.enter)}'"
    return f"set -a\n{own_variables}{without_ssh}\n{shlex.quote(str(ROOT / 'examples' / 'announce-route'))}"


def vxlan(net, mode):
    _, passing_on, routes = blocks("VXLAN", "sh")
    make_vxlan(net)
    for gateway in net.gateways:
        gateway.sh(passing_on)
        protect(gateway)
    sh(net.router, routes)
    start(net, mode, "VXLAN")
    return move


def make_vxlan(net):
    for gateway in net.gateways:
        gateway.sh(blocks("VXLAN", "sh")[0].replace("n=1", f"n={net.number(gateway)}"))


def protect(gateway):
    [rules] = blocks("Between the gateways", "text", ROOT / "docs/run/firewalls.md")
    gateway.host.run("nft", "-f", "-", text=rules)


def wait_for_copies(net, download):
    ports = f"--sport {download.reader.getsockname()[1]} --dport {download.reader.getpeername()[1]}"
    for gateway in net.gateways:
        wait_until(lambda gateway=gateway: gateway.sh(f"conntrack -L --src-nat -p tcp {ports} --state ESTABLISHED"))


# The recipe, how many gateways it needs, and for which downloaders its promise holds. The virtual IP is IPv4.
WAYS = {
    "Proxy ARP": (proxy_arp, 2, (*CLIENT, SITE_HOST)),
    "NAT": (nat, 2, (CLIENT[0], SITE_HOST)),
    "NAT with conntrackd": (nat_with_conntrackd, 2, (CLIENT[0],)),
    "A route via the virtual IP": (route_via_virtual_ip, 2, (CLIENT[0], SITE_HOST)),
    "A route that the program moves": (route_that_moves, 2, (*CLIENT, SITE_HOST)),
    "VXLAN": (vxlan, 3, (*CLIENT, SITE_HOST)),
}


def test_the_table_lists_the_return_paths_that_are_tested_here():
    assert {way for way, _ in promises()} == WAYS.keys()


@pytest.mark.parametrize(("way", "mode"), promises())
def test_a_power_off_leaves_what_the_table_says(network, way, mode):
    recipe, gateways, addresses = WAYS[way]
    net = network(gateways)
    first, second, *_ = net.gateways
    bring = recipe(net, mode)
    bring(net, first)
    downloads = [net.download(address) for address in addresses]
    assert all((download.source in addresses) != way.startswith("NAT") for download in downloads)
    if recipe is nat_with_conntrackd:
        wait_for_copies(net, *downloads)

    net.power(first, is_on=False)
    for download in downloads:
        download.send_a_little()
    bring(net, second)
    promise = promises()[way, mode]
    if promise != "connections":
        downloads[-1].wait_for_retransmission()
        net.download(CLIENT[0])  # The tunnel works, and the retransmission has had time to arrive.
        for download in downloads:
            assert not download.has_something_arrived()
            download.reader.sendall(b"?")
    assert promise in ("tunnel", "tunnel, and each connection once its client sends", "connections")
    for download in downloads:
        with pytest.raises(ConnectionResetError) if promise == "tunnel" else contextlib.nullcontext():
            download.go_on()


@pytest.mark.parametrize(("way", "mode"), promises())
def test_probes_prove_the_recipe_without_a_false_alarm(network, tmp_path, way, mode):
    recipe, gateways, _ = WAYS[way]
    net = network(gateways, RunningNetwork)
    net.more_keys = {"health_address": SERVERS[4]}
    for name, gateway in net.machines.items() if recipe is route_that_moves else ():
        program = tmp_path / f"announce-{name}"
        program.write_text(f'#!/bin/sh\n{announce_script(net, gateway)} "$@"\n')
        program.chmod(0o755)
        net.options[name] = ["--announce", str(program)]
    recipe(net, mode)
    net.wait_until_proven()
    if mode == "floating":
        holder, standby = net.holder_and_standby()
        net.wait_for_steps(holder, virtual_ip="passes", return_path="passes")
        net.move_to(standby)
        net.wait_for_steps(standby, virtual_ip="passes", return_path="passes")
        net.wait_until_proven()
    assert net.alarms() == []


def test_conntrackd_keeps_a_download_through_moves_and_a_reboot_in_a_cloud(network):
    net = network(3)
    first, second, third = net.gateways
    nat_with_conntrackd(net, "floating", is_in_cloud=True)
    move(net, first)
    download = net.download(CLIENT[0])
    wait_for_copies(net, download)
    for gateway in (second, first, third):  # The first one remembers a TCP window that the download has passed.
        move(net, gateway)
        download.go_on()

    first.conntrackd.kill()
    first.sh("conntrack -F")
    start_conntrackd(first)
    wait_for_copies(net, download)
    net.power(third, is_on=False)
    move(net, first)
    download.go_on()


def test_only_gateways_reach_the_ports_between_them(network):
    net = network(2)
    first, second = net.gateways
    protect(first)
    for port, place, is_reached_by_gateway in ((4789, "10.0.0.1", True), (3780, "10.0.0.1", False)):
        with udp(first.host, place, port) as receiver, udp(first.host, place) as open_port:
            for host, address in ((net.router, "10.0.0.254"), (second.host, "10.0.0.2")):
                with udp(host, address) as sender:
                    sender.sendto(b"?", receiver.getsockname())
                    sender.sendto(b"?", open_port.getsockname())
                    wait_until(lambda open_port=open_port: received(open_port))
            assert [source for _, (source, _) in received(receiver)] == ["10.0.0.2"] * is_reached_by_gateway
