"""Three machines have the same private address, and public ones that their routers translate.

No router lets its machine reach its own public address. The operator's desk reaches only the public ones.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstore.config.file import ConfigFile
from raftstore.system.programs import which
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.namespace import Namespace
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

PRIVATE = "10.0.0.5"
PUBLIC = {f"vpn-{number}": f"198.51.100.{number}" for number in (1, 2, 3)}
RAFTSTORE = (sys.executable, "-m", "raftstore")
WAIT_S = 60
RULES = """
table ip nat {{
  chain inward {{ type nat hook prerouting priority -100; iifname wan dnat to {private}; }}
  chain outward {{ type nat hook postrouting priority 100; oifname wan masquerade; }}
  chain own {{ type filter hook input priority 0; ip daddr {public} drop; }}
}}
"""


class Site:
    """The machines and their files. The desk is also the network between the routers."""

    def __init__(self, desk: Namespace, directory: Path) -> None:
        self.desk = desk
        self.directory = directory
        self.file = directory / "gw" / "cluster.conf"
        self.machines: dict[str, Namespace] = {}
        self.routers: list[Namespace] = []

    def connect(self) -> None:
        self.desk.ip("link add internet up type bridge", "address add 198.51.100.99/24 dev internet")
        for node_id, public in PUBLIC.items():
            self.routers.append(router := Namespace())
            machine = self.machines[node_id] = Namespace()
            self.desk.ip(f"link add {node_id} up master internet type veth peer name wan netns {router.pid}")
            router.ip(f"link add lan up type veth peer name eth0 netns {machine.pid}", "link set wan up")
            router.ip(f"address add {public}/24 dev wan", "address add 10.0.0.1/24 dev lan")
            router.set_sysctls({"ipv4/ip_forward": 1})
            router.run("nft", "-f", "-", text=RULES.format(private=PRIVATE, public=public))
            machine.ip("link set lo up", "link set eth0 up", f"address add {PRIVATE}/24 dev eth0")
            machine.ip("route add default via 10.0.0.1")

    def type(self, host: Namespace, *words: str, file: Path | None = None) -> subprocess.CompletedProcess[str]:
        environment = python_environment() | {"RAFTSTORE_CONFIG": str(file or self.file)}
        command = [*host.enter, *RAFTSTORE, *words]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False)

    def init(self) -> None:
        hosts = [word for public in PUBLIC.values() for word in ("--host", public)]
        done = self.type(self.desk, "init", str(self.file.parent), *hosts, "--timing", "distant")
        assert done.returncode == 0, done.stderr

    def set_keys(self, node_id: str, keys: dict[str, str]) -> None:
        self.file.write_bytes(ConfigFile.read(self.file).with_node_keys(node_id, keys))

    def own_file(self, node_id: str) -> Path:
        return self.directory / node_id / "cluster.conf"

    def start(self, node_id: str) -> None:
        """Copy the node's files to its machine, and run it there."""
        file = self.own_file(node_id)
        file.parent.mkdir()
        for name in (file.name, "ca.pem", f"{node_id}.pem", f"{node_id}.key"):
            shutil.copy(self.file.with_name(name), file.parent)
        machine = self.machines[node_id]
        command = [*machine.enter, *RAFTSTORE, "run", "--config", str(file), "--node", node_id]
        machine.processes.append(ChildProcess(command, log=file.with_name("log"), env=python_environment()))

    def log(self, node_id: str) -> str:
        return self.own_file(node_id).with_name("log").read_text()

    def answering(self, host: Namespace, file: Path | None = None) -> list[str]:
        """Return the nodes that answer `raftstore status` on that host."""
        table = self.type(host, "status", "--timeout", "10", file=file).stdout
        return re.findall(r"(?m)^(vpn-\d) +(?:leader|follower|new)", table)


@pytest.fixture
def site(bare_host: Namespace, tmp_path: Path) -> Iterator[Site]:
    if which("nft") is None:
        pytest.skip("nft must be installed")
    made = Site(bare_host, tmp_path)
    try:
        made.connect()
        made.init()
        yield made
    finally:
        for host in (*made.machines.values(), *made.routers):
            host.kill()


def test_the_advice_of_doctor_leads_to_one_file_that_works_everywhere(site: Site) -> None:
    for node_id, machine in site.machines.items():
        advice = site.type(machine, "doctor", "--node", node_id, "--timeout", "1").stdout
        site.set_keys(node_id, dict(re.findall(r'Behind NAT, set (\w+) = "(.*?)"', " ".join(advice.split()))))
    for node_id in PUBLIC:
        site.start(node_id)
    wait_until(lambda: site.answering(site.desk) == list(PUBLIC), within_s=WAIT_S)
    assert site.type(site.desk, "bootstrap").returncode == 0
    wait_until(lambda: site.type(site.desk, "status").returncode == 0, within_s=WAIT_S)

    machine = site.machines["vpn-2"]
    report = json.loads(site.type(machine, "doctor", "-o", "json", file=site.own_file("vpn-2")).stdout)
    assert [check["verdict"] for check in report["checks"] if check["name"] in ("address", "port")] == ["ok"] * 8
    assert site.answering(machine, site.own_file("vpn-2")) == list(PUBLIC)

    logged = site.log("vpn-2")
    assert site.answering(machine) == list(PUBLIC)  # The operator's directory does not show whose machine this is.
    assert "WARNING" not in site.log("vpn-2").removeprefix(logged)


def test_all_machines_may_listen_at_the_same_private_address(site: Site) -> None:
    for node_id in PUBLIC:
        site.set_keys(node_id, {"bind": f"{PRIVATE}:7400", "api_bind": f"{PRIVATE}:7500"})
    for node_id in PUBLIC:
        site.start(node_id)
    wait_until(lambda: site.answering(site.desk) == list(PUBLIC), within_s=WAIT_S)
    assert site.answering(site.machines["vpn-3"]) == list(PUBLIC)


def test_a_silent_program_on_the_local_port_does_not_hide_a_node(site: Site) -> None:
    site.set_keys("vpn-1", {"bind": "0.0.0.0:7400", "api_bind": "0.0.0.0:7500"})
    site.start("vpn-1")
    wait_until(lambda: site.answering(site.desk), within_s=WAIT_S)
    with site.desk.inside(lambda: socket.create_server(("127.0.0.1", 7500))):
        assert site.answering(site.desk) == ["vpn-1"]


def test_a_node_with_only_bind_names_the_missing_key(site: Site) -> None:
    site.set_keys("vpn-1", {"bind": "0.0.0.0:7400"})
    site.start("vpn-1")
    wait_until(lambda: "the API cannot listen" in site.log("vpn-1"), within_s=WAIT_S)
    assert "behind NAT, set api_bind" in site.log("vpn-1")
    for command in ("status",), ("member", "list"):
        done = site.type(site.desk, *command)
        assert "set api to the public address, and api_bind to a local one" in done.stdout + done.stderr


def test_status_names_a_connected_node_whose_api_lacks_the_key(site: Site) -> None:
    for node_id in PUBLIC:
        site.set_keys(node_id, {"bind": "0.0.0.0:7400"} | ({} if node_id == "vpn-3" else {"api_bind": "0.0.0.0:7500"}))
    for node_id in PUBLIC:
        site.start(node_id)
    bootstrap = "bootstrap", "--timeout", "10"  # It waits that long for the API of vpn-3.
    wait_until(lambda: site.type(site.desk, *bootstrap).returncode == 0, within_s=WAIT_S)
    assert "api_bind to a local one, for vpn-3." in site.type(site.desk, "status", "--timeout", "10").stdout


def test_a_private_address_in_api_still_works_with_a_second_file(site: Site) -> None:
    """Earlier releases advised this."""
    public = shutil.copy(site.file, site.file.with_name("public.conf"))
    site.set_keys("vpn-1", {"bind": f"{PRIVATE}:7400", "api": f"tcp:{PRIVATE}:7500"})
    site.start("vpn-1")
    wait_until(lambda: site.answering(site.desk, public) == ["vpn-1"], within_s=WAIT_S)
    assert site.answering(site.machines["vpn-1"], site.own_file("vpn-1")) == ["vpn-1"]
