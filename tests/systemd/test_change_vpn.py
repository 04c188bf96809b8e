"""Follows docs/operate/maintain.md in an office that has migrated to raftstore.

Both gateways must serve after each change.
"""

import re

from raftstore.wireguard.clients.keys import public_key
from tests.systemd.machines import until
from tests.systemd.office import GUIDE, NODES, OFFICE_NAT, OLD_ADDRESS, PUBLIC, ROUTER, Guide
from tests.systemd.old_vpn import (
    KEYS,
    PRESHARED,
    clients_dial_again,
    make_the_new_address_last,
    questions_get_answers,
    start_old_vpn,
    wait_for_gateways,
)

PAGE = GUIDE.parents[1] / "operate/maintain.md"
RECOVERY = GUIDE.parents[1] / "operate/recovery.md"
CLIENTS_FILE = "/etc/wireguard/wg0.conf"
GATEWAYS = ("vpn-1", "vpn-2")
NEW_ADDRESS, NEW_PORT = "10.0.0.11", 51821


class Administrator:
    """Types the page's commands, and performs the steps that it describes in prose."""

    def __init__(self, office):
        self._office = office
        self.guide = Guide(office, PAGE)

    def copy_to_second_machine(self):
        """The page starts with this step, and asks for it again later."""
        Guide(self._office, PAGE).follow("--exclude ca.key")

    def type(self, command, at="vpn-1"):
        return self._office[at].type(f"cd /root/gw; raftstore {command}")

    def edit_client(self, name, shown, *keys):
        """Copy the lines with these keys from a command's output into a client's file."""
        file = self._office[name].path(CLIENTS_FILE)
        for key in keys:
            line = re.compile(f"(?m)^ *({key} = .*)")
            file.write_text(line.sub(line.search(shown)[1], file.read_text()))

    def wait_healthy(self):
        """Return the gateway that holds the virtual IP, once `status` finds nothing wrong."""

        def holder():
            done = self._office["vpn-1"].attempt("raftstore status")
            print(done.stdout)
            return done.returncode == 0 and re.search(r"(\S+) holds the virtual IP", done.stdout)

        wait_for_gateways(self._office)  # This is cheaper than a command.
        return until(holder, "the cluster is healthy")[1]

    def fail_over(self, meanwhile=lambda survivor: None):
        """Make the clients dial, and pull the plug on their gateway. They must move to the other one automatically."""
        office = self._office
        holder = self.wait_healthy()
        [other] = set(GATEWAYS) - {holder}
        clients_dial_again(office)
        questions_get_answers(office, holder)
        until(lambda: self._are_endpoints_stored(holder), "the cluster knows where to call the clients")
        office[holder].power_off()
        questions_get_answers(office, other)
        meanwhile(other)
        office[holder].power_on()
        self.wait_healthy()

    def _are_endpoints_stored(self, holder):
        endpoints = re.findall(r"[\d.]+:\d+", self._office[holder].type("wg show wg0 endpoints"))
        sessions = self.type("session list", at=holder)
        return all(endpoint in sessions for endpoint in endpoints if endpoint.startswith("203.0.113."))


def change_a_client(office, admin):
    admin.guide.follow("--new-key")
    text = office["vpn-1"].path("/root/phone.conf").read_text()
    assert "PresharedKey = " in text and PRESHARED["phone"] not in text and KEYS["phone"] not in text
    office["phone"].write(CLIENTS_FILE, text)

    def the_second_copy_works(survivor):
        assert survivor == "vpn-2"
        admin.type("wireguard set lost --label found", at=survivor)
        assert re.search(r"(?m)^phone .* Front desk", admin.type("wireguard list", at=survivor))

    if admin.wait_healthy() != "vpn-1":
        admin.type("wireguard move --address --to vpn-1")
    admin.fail_over(the_second_copy_works)


def let_a_client_expire(office, admin):
    holder = admin.wait_healthy()
    [other] = set(GATEWAYS) - {holder}

    def has_phone(gateway):
        return "10.8.0.2/32" in office[gateway].type("wg show wg0 allowed-ips")

    assert has_phone(holder)
    admin.type("wireguard set phone --expires 5s")
    until(lambda: not any(map(has_phone, GATEWAYS)), "no gateway has the phone")
    until(lambda: "CLIENT_EXPIRED" in admin.type("audit tail --session phone"), "the audit trail tells why")
    office[holder].power_off()
    until(lambda: f"{other} holds the virtual IP" in office[other].attempt("raftstore status").stdout, "a failover")
    assert not has_phone(other) and re.search(r"(?m)^phone .* expired ", admin.type("wireguard list", at=other))
    admin.type("wireguard set phone --expires never", at=other)
    questions_get_answers(office, other)
    office[holder].power_on()


def change_the_dns_server(office, admin):
    admin.guide.follow("--dns")
    shown = admin.type("wireguard show phone")
    assert shown == admin.type("wireguard show phone", at="vpn-2")
    assert shown == office["vpn-2"].type("cd /; raftstore wireguard show phone")
    admin.edit_client("phone", shown, "DNS", "AllowedIPs")

    def the_setting_has_survived(survivor):
        assert admin.type("wireguard show phone", at=survivor) == shown

    admin.fail_over(the_setting_has_survived)
    assert office["phone"].type("grep ^nameserver /etc/resolv.conf") == f"nameserver {ROUTER}"


def rotate_the_key(office, admin):
    output = admin.guide.follow("rotate-key")
    assert "PublicKey = " in output and public_key(KEYS["server"]) not in output

    def nobody_is_served():
        has_clients = any("10.8.0.2/32" in office[name].type("wg show wg0 allowed-ips") for name in GATEWAYS)
        status = office["vpn-1"].attempt("raftstore status")
        print(status.stdout)
        return not has_clients and status.returncode == 6

    until(nobody_is_served, "the gateways with the former key have dropped the clients")
    assert "restart raftstore@vpn-2" in admin.type("wireguard rotate-key")

    installed = admin.guide.follow("systemctl restart")
    assert installed.count("is still running with its old server.key. Restart it now") == 2
    for name in ("phone", "site"):
        admin.edit_client(name, output, "PublicKey")
    admin.copy_to_second_machine()
    admin.fail_over()
    assert PRESHARED["lost"] in admin.type("wireguard show lost", at="vpn-2")


def serve_clients_again(office, admin):
    """Return the holder. Until it has served a client, the virtual IP may still return to the previous one."""
    clients_dial_again(office)
    questions_get_answers(office, None)
    holder = admin.wait_healthy()
    questions_get_answers(office, holder)
    return holder


def change_port_and_virtual_ip(office, admin):
    config = office["vpn-1"].path("/root/gw/cluster.conf")
    config.write_text(config.read_text().replace(f'"{OLD_ADDRESS}"', f'"{NEW_ADDRESS}"\nport = {NEW_PORT}'))
    admin.guide.follow("systemctl restart")
    rules = OFFICE_NAT.replace(OLD_ADDRESS, NEW_ADDRESS).replace("51820", str(NEW_PORT))
    office.hosts["router"].run("nft", "-f", "-", text=f"flush ruleset\n{rules}")
    admin.wait_healthy()
    admin.guide.follow("--endpoint")
    shown = admin.type("wireguard show phone")
    assert f"Endpoint = {PUBLIC}:{NEW_PORT}" in shown
    for name in ("phone", "site"):
        admin.edit_client(name, shown, "Endpoint")
    assert not any(OLD_ADDRESS in office[name].type("ip address") for name in GATEWAYS)
    holder = serve_clients_again(office, admin)
    [other] = set(GATEWAYS) - {holder}
    admin.type(f"wireguard move --address --to {other}")
    questions_get_answers(office, other)


def lose_all_disks(office, admin):
    admin.guide.follow("snapshot save")
    office["vpn-1"].type("mv -T /root/backups/* /root/backup")
    before = admin.type("wireguard show phone")
    for name in NODES:
        office[name].type("cd /; raftstore uninstall; rm -rf /etc/raftstore /var/lib/raftstore /root/gw")
    recovery = Guide(office, RECOVERY)
    recovery.skip_to("## Restore")
    recovery.follow("snapshot restore")
    admin.wait_healthy()
    serve_clients_again(office, admin)
    assert admin.type("wireguard show phone") == before


def test_a_running_vpn_is_changed_and_restored(office):
    start_old_vpn(office)
    Guide(office).follow("bootstrap")
    make_the_new_address_last(office["vpn-1"])
    admin = Administrator(office)
    admin.guide.follow("--exclude ca.key")
    changes = (change_a_client, let_a_client_expire, change_the_dns_server, rotate_the_key, change_port_and_virtual_ip)
    for step in (*changes, lose_all_disks):
        step(office, admin)
    assert admin.guide.blocks == []
