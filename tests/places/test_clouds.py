"""Each recipe of docs/run/clouds.md survives a move and a power failure, with real gateways and a stock client."""

import pytest

from raftstore.wireguard.modes.sides import NEEDS_PROGRAM
from tests.places.apis import PUBLIC, Ec2, Hetzner, Interface
from tests.places.cloud import API, Cloud, install_program, recipe_settings
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock


def on_aws(stack, tmp_path, heading, gateways=("vpn-1", "vpn-2")):
    """Start a cluster in which these gateways have the program."""
    cloud = Cloud(stack, tmp_path, heading)
    machines = {"eni-1": "vpn-1", "eni-2": "vpn-2"}
    interfaces = {
        interface: Interface(sh(cloud.hosts[name], "ip -brief link show eth0").split()[2], cloud.own[name])
        for interface, name in machines.items()
    }

    def apply(action, moved, interface):
        if action == "AssociateAddress":
            cloud.translate(cloud.own[machines[interface]])
        else:
            cloud.route(moved, machines[interface])

    api = Ec2(stack, cloud.router, API, apply, interfaces)
    if "address" in cloud.table:
        cloud.translate(cloud.table["address"])
    if not cloud.table.get("masquerade"):
        cloud.disable_source_check()
    settings = recipe_settings(heading)
    environments = {name: settings | api.environment(name) | {"ENI": f"eni-{name[-1]}"} for name in gateways}
    cloud.run(install_program("announce-aws", tmp_path), environments)
    return cloud, api


def move_and_power_off(cloud, go_on):
    holder, standby = cloud.holder_and_standby()
    cloud.wait_until_proven()
    cloud.move_to(standby)
    cloud.wait_until_served_by(standby)
    go_on()
    cloud.wait_until_proven()
    assert cloud.alarms() == []
    cloud.power_off(standby)
    cloud.wait_until_served_by(holder)
    go_on()
    cloud.wait(lambda: cloud.status_of(holder).get("address", {}).get("state") == "announced")


def test_a_secondary_address_moves_although_the_image_puts_it_on_the_interface(stack, tmp_path):
    cloud, _ = on_aws(stack, tmp_path, "AWS")
    for host in cloud.machines.values():
        sh(host, f"ip address add {cloud.table['address']}/32 dev eth0")
        sh(host, "sysctl -q net.netfilter.nf_conntrack_tcp_be_liberal=1")
    download = cloud.connect_client()

    def go_on():
        download.reader.sendall(b"?")  # NAT picks a connection up from the client's next packet.
        download.go_on()

    move_and_power_off(cloud, go_on)


def test_an_elastic_ip_and_a_route_keep_a_download_across_zones(stack, tmp_path):
    cloud, _ = on_aws(stack, tmp_path, "Across zones")
    move_and_power_off(cloud, cloud.connect_client().go_on)


def test_a_floating_ip_moves(stack, tmp_path):
    cloud = Cloud(stack, tmp_path, "Hetzner Cloud")
    api = Hetzner(stack, cloud.router, API, lambda server: cloud.route(PUBLIC, f"vpn-{server}"))
    (tmp_path / "token").write_text("dummy\n")
    settings = recipe_settings("Hetzner Cloud")
    environments = {name: settings | api.environment(name[-1], tmp_path / "token") for name in cloud.machines}
    cloud.run(install_program("announce-hetzner", tmp_path), environments)
    cloud.connect_client()
    move_and_power_off(cloud, lambda: None)


def test_a_standby_with_expired_credentials_says_so_and_still_takes_over(stack, tmp_path):
    cloud, api = on_aws(stack, tmp_path, "Across zones")
    cloud.connect_client()
    previous, holder = cloud.holder_and_standby()
    api.expired.add(previous)
    cloud.move_to(holder)  # A gateway runs the check when it becomes a standby.
    cloud.wait(lambda: "unable to announce" in str(cloud.status_of(previous)["warnings"]))
    status = cloud.command("status")
    assert status.exit_code == 6 and f"{previous} warns: it may be unable to announce" in status.stdout
    assert "doubtful: the check of its announce program fails" in status.stdout
    assert (cloud.status_of(previous)["fitness"], "address" in cloud.status_of(holder)) == ("healthy", True)
    api.expired.clear()
    cloud.power_off(holder)
    cloud.wait(cloud.is_served)
    cloud.wait(lambda: "announce_problem" not in cloud.status_of(previous))


def test_a_gateway_without_a_program_is_reported_and_cannot_serve_a_translated_address(stack, tmp_path):
    cloud, _ = on_aws(stack, tmp_path, "Across zones", gateways=["vpn-1"])
    cloud.connect_client()
    assert (cloud.status_of("vpn-2")["fitness"], cloud.status_of("vpn-2")["trouble"]) == ("unable", NEEDS_PROGRAM)
    status = cloud.command("status")
    assert status.exit_code == 6 and "the same --announce, but vpn-1 has a program, vpn-2 has none" in status.stdout
