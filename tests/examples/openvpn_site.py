"""OpenVPN gateways with the manual's lines for passwords, a connect script and a full tunnel."""

import re

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from raftstore.config.timings import DISTANT
from raftstore.system.programs import run
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import SIDES
from tests.examples.openvpn_pki import VALID, day
from tests.examples.openvpn_rig import GUIDE, UDP, Instance, OpenVpnGateways, printed, replaced

OUTER = SIDES["outer"][0]
BEYOND = "192.0.2.1"  # Each gateway has this address, and only a full tunnel leads there.
# Like a directory, it ignores the case of a name. It accepts each password once.
VERIFY = 'cd "${0%/*}"\necho >>attempts\nmkdir "used-$(tr "A-Z\\n" a-z. <"$1")"\n'


class Site(OpenVpnGateways):
    """Each gateway has its own pool and its own revocation list. Clients are behind a router."""

    def __init__(self, size: int = 3) -> None:
        super().__init__(UDP, size=size, takeover="auto", timing=DISTANT.keys)
        run("openvpn", "--genkey", "auth-token", f"{self._keys}/token.key")
        page = GUIDE.read_text()
        [one_spelling] = re.findall(r"`(case \$common_name .*?)`", page)
        (self._keys / "clients").mkdir()
        self.write_script("my-check", VERIFY)
        self.write_script("my-connect", one_spelling)
        self.server += printed('push "redirect-gateway def1"') + "crl-verify /etc/openvpn/vpn-1.crl\n"
        self.server += printed("auth-user-pass-verify [^\n]*").replace("/etc/raftstore", str(self.scripts))
        self.server = re.sub("(?m)^client-connect .*\n", printed("client-connect [^\n]*"), self.server)
        self.router = self.net.add_host(outer=250)
        self.router.set_sysctls({"ipv4/ip_forward": 1})
        for node_id, host in self.hosts.items():
            self.write_revocation_list(node_id, VALID)
            host.ip(f"address add {BEYOND} dev lo", f"route add 198.51.0.0/16 via {OUTER}.250")

    def start_server(self, node_id: str, instance: Instance) -> None:
        super().start_server(node_id, instance._replace(settings=f"server 10.8.{node_id[-1]}.0 255.255.255.0"))

    def write_script(self, name: str, code: str) -> None:
        (self._keys / name).write_text(f"#!/bin/sh\n{code}\n")
        (self._keys / name).chmod(0o755)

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
        lines += printed("auth-user-pass").replace("\n", f" {self.directory}/{number}.password\n", 1)
        more = f"persist-key\npersist-tun\npreresolve\n{more}"
        self._start_openvpn(device, f"{lines}verb 3\n{more}")
        return device

    def power_off(self, node_id: str) -> None:
        self.hosts[node_id].ip("link set outer down", "link set inner down")
        self.kill(node_id)
        self.hosts[node_id].processes[-1].kill()

    def password_checks(self) -> int:
        return len((self._keys / "attempts").read_text())
