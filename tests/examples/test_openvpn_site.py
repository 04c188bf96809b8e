"""The manual's additions for an existing site: a full tunnel, revocation, passwords, AppArmor and keepalived."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.waiting import until
from raftstore.config.timings import DISTANT
from raftstore.system.programs import run, which
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import SIDES
from tests.examples.openvpn_pki import EXPIRED, VALID, day
from tests.examples.openvpn_rig import GUIDE, ONCE, UDP, Instance, OpenVpnGateways, is_served, printed, replaced
from tests.examples.openvpn_traffic import Traffic

pytestmark = pytest.mark.real_clock

OUTER = SIDES["outer"][0]
BEYOND = "192.0.2.1"  # Each gateway has this address, and only a full tunnel leads there.
# Like a directory, it ignores the case of a name. It accepts each password once.
VERIFY = '#!/bin/sh\ncd "${0%/*}"\necho >>attempts\nmkdir "used-$(tr "A-Z\\n" a-z. <"$1")"\n'


class Site(OpenVpnGateways):
    """Each gateway has its own pool and its own revocation list. Clients are behind a router."""

    def __init__(self, size: int = 3) -> None:
        super().__init__(UDP, size=size, takeover="auto", timing=DISTANT.keys)
        run("openvpn", "--genkey", "auth-token", f"{self._keys}/token.key")
        page = GUIDE.read_text()
        [one_spelling] = re.findall(r"`(case \$common_name .*?)`", page)
        [chain] = re.findall(r"```sh\n(#!.*?)```", page, re.DOTALL)
        chain = replaced(chain, {"/etc/openvpn": self._keys, "/etc/raftstore": self.scripts})
        for name, text in {"verify": VERIFY, "my-connect": f"#!/bin/sh\n{one_spelling}", "connect": chain}.items():
            (self._keys / name).write_text(text)
            (self._keys / name).chmod(0o755)
        self.server += printed('push "redirect-gateway def1"').replace("crl.pem", "vpn-1.crl")
        self.server += "auth-user-pass-verify /etc/openvpn/verify via-file\nclient-connect /etc/openvpn/connect\n"
        self.router = self.net.add_host(outer=250)
        self.router.set_sysctls({"ipv4/ip_forward": 1})
        for node_id, host in self.hosts.items():
            self.write_revocation_list(node_id, VALID)
            host.ip(f"address add {BEYOND} dev lo", f"route add 198.51.0.0/16 via {OUTER}.250")

    def start_server(self, node_id: str, instance: Instance) -> None:
        super().start_server(node_id, instance._replace(settings=f"server 10.8.{node_id[-1]}.0 255.255.255.0"))

    def write_revocation_list(self, node_id: str, days: int) -> None:
        name = x509.load_pem_x509_certificate((self._keys / "ca.crt").read_bytes()).subject
        key = load_pem_private_key((self._keys / "ca.key").read_bytes(), None)
        made = x509.CertificateRevocationListBuilder(name, day(-9), day(days)).sign(key, None)
        (self._keys / f"{node_id}.crl").write_bytes(made.public_bytes(Encoding.PEM))

    def start_user(self, name: str, password: str, more: str = "", at: tuple[int, ...] = (1, 2, 3)) -> Namespace:
        """Return a new device, whose `hosts` file stands for a name server."""
        device, number = self.net.add_host(), next(self._device_numbers)
        cable = f"link add to-{number} up type veth peer name lan netns {device.pid}"
        self.router.ip(cable, f"address add 198.51.{number}.1/24 dev to-{number}")
        device.ip(
            "link set lan up", f"address add 198.51.{number}.2/24 dev lan", f"route add default via 198.51.{number}.1"
        )
        files = {
            "hosts": "".join(f"{OUTER}.{n} vpn-{n}.example.org\n" for n in at),
            "nsswitch.conf": "hosts: files\n",
            "password": f"{name}\n{password}\n",
        }
        for file, text in files.items():
            (self.directory / f"{number}.{file}").write_text(text)
        for file in ("hosts", "nsswitch.conf"):
            device.run("mount", "--bind", f"{self.directory}/{number}.{file}", f"/etc/{file}")
        lines = re.sub(rf"remote vpn-[^{''.join(map(str, at))}].*\n", "", printed("client"))
        lines = replaced(lines, {"ca.crt": self._keys / "ca.crt", "alice": self.certify("laptop")})
        more = f"persist-key\npersist-tun\npreresolve\nauth-user-pass {self.directory}/{number}.password\n{more}"
        self._start_openvpn(device, f"{lines}verb 3\n{more}")
        return device

    def power_off(self, node_id: str) -> None:
        self.hosts[node_id].ip("link set outer down", "link set inner down")
        self.kill(node_id)
        self.hosts[node_id].processes[-1].kill()

    def password_checks(self) -> int:
        return len((self._keys / "attempts").read_text())


async def test_a_client_survives_a_drain_and_a_power_loss_on_one_password() -> None:
    async with Site() as site:
        device = site.start_user("alice", "123456")
        async with Traffic(site, {"alice": device}, BEYOND) as traffic:
            await traffic.wait_served("vpn-1")
            device.run("mount", "--bind", "/dev/null", "/etc/hosts")  # The name server is now behind the tunnel.
            await site.clients["vpn-1"].drain()
            await traffic.wait_served("vpn-2", "vpn-3")
            await site.clients["vpn-1"].undrain()
            owner = (await site.clients["vpn-1"].get("alice")).owner
            site.power_off(owner)
            await traffic.wait_served(*site.hosts.keys() - {owner})
        assert await is_served(device, BEYOND)
        assert site.password_checks() == 1


async def test_only_one_spelling_of_a_user_name_is_admitted() -> None:
    async with Site(size=1) as site:
        first = site.start_user("alice", "111111", ONCE, at=(1,))
        await until(lambda: is_served(first, BEYOND), "alice is served")
        second = site.start_user("Alice", "222222", f"{ONCE}auth-retry none", at=(1,))
        await until(lambda: not second.processes[-1].is_running, "Alice is refused")
        assert site.password_checks() == 2
        assert (await site.status("vpn-1"))["sessions_total"] == 1


async def test_expired_lists_on_all_gateways_are_reported_without_moving_a_client() -> None:
    async def doubts(count: int) -> bool:
        return sum(["vpn_problem" in await site.status(node_id) for node_id in site.hosts]) == count

    async with Site() as site:
        device = site.start_user("alice", "123456", ONCE)
        await until(lambda: is_served(device, BEYOND), "alice is served")
        before = await site.clients["vpn-1"].get("alice")
        for node_id in site.hosts:
            site.write_revocation_list(node_id, EXPIRED)
        await until(lambda: doubts(3), "all gateways report their lists")
        status = await site.show_status()
        assert status.returncode == 6
        assert "vpn-2.crl expired at" in " ".join(status.stdout.split())
        assert "doubtful" in status.stdout
        assert await is_served(device, BEYOND)
        after = await site.clients["vpn-1"].get("alice")
        assert (after.owner, after.epoch, after.binding) == (before.owner, before.epoch, before.binding)
        for node_id in site.hosts:
            site.write_revocation_list(node_id, VALID)
        await until(lambda: doubts(0), "the new lists are noticed")


@pytest.mark.skipif(which("apparmor_parser") is None, reason="apparmor must be installed")
@pytest.mark.parametrize("first_path", ["/run/openvpn.sock", "/etc/raftstore/run"])
def test_the_rules_for_apparmor_compile(first_path: str, tmp_path: Path) -> None:
    """No profile is loaded, so this does not show that they are enough."""
    rules = printed(f"{first_path}[^\n]*")
    (tmp_path / "profile").write_text(f"profile example {{\n{rules}}}\n")
    command = [str(which("apparmor_parser")), "--skip-kernel-load", "--skip-cache", tmp_path / "profile"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(which("keepalived") is None, reason="keepalived must be installed")
def test_keepalived_understands_every_line_of_its_configuration(tmp_path: Path) -> None:
    """A running keepalived skips unknown lines. tests/systemd shows that this configuration moves the address."""
    if why := why_no_namespaces():
        pytest.skip(why)
    # The check of keepalived 2.2.7 sends itself SIGTERM after it has changed its user. The daemon does not.
    (tmp_path / "keepalived.conf").write_text(printed("global_defs {").replace("user nobody", "user root"))
    host = Namespace()
    try:
        host.ip("link add eth0 type veth peer name eth1")  # The check wants the interface, and refuses loopback.
        command = [*host.enter, str(which("keepalived")), "--config-test", "--use-file", tmp_path / "keepalived.conf"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        host.kill()
    assert (done.returncode, done.stderr) == (0, "")
