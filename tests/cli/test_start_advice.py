"""The advice to start a node suits the cluster: a service on its own machine."""

import shutil
import subprocess

import pytest

from raftstore.config import ClusterConfig
from raftstore.manage.status.verdict import verdict
from raftstore.manage.views import Unanswered
from tests.support.fake_cluster import CONFIG, cli
from tests.support.fake_node import FakeNode
from tests.support.statuses import peer_status

VPN = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.8.0.0/16"]\nnetworks = ["10.0.0.0/24"]\n'
# Each node has its own machine. Commands use only the Unix sockets, so nothing is sent to these addresses.
SPREAD = CONFIG.replace("127.0.0.1:740", "192.0.2.").replace('"\napi', ':7400"\napi')


@pytest.fixture
def path(tmp_path):
    return tmp_path / "cluster.conf"


def test_nodes_with_their_own_machines_are_started_as_services(path):
    path.write_text(SPREAD + VPN)
    said = cli("session", "list", "--config", str(path)).stderr
    assert "`systemctl start raftstore@ID`" in said and "raftstore run" not in said
    assert "`systemctl start raftstore@ID`" in cli("session", "list", "-n", "vpn-1", "--config", str(path)).stderr


@pytest.mark.parametrize(
    ("more", "command"),
    [
        ({"strategy": "sticky"}, "systemctl start raftstore@vpn-3"),
        ({"peers": [peer_status("vpn-3", connected=False, voter=False)]}, "raftstore install vpn-3.bundle"),
    ],
)
def test_the_verdict_does_not_start_an_installed_node_by_hand(path, more, command):
    path.write_text(SPREAD)
    status = FakeNode().status() | {"nodes": []} | more
    views = {"vpn-1": status, "vpn-3": Unanswered("Connection refused")}
    assert verdict(views, ClusterConfig.load(path)).command == command


@pytest.mark.parametrize(("text", "command"), [(SPREAD, "`raftstore install`"), (CONFIG, "`raftstore run`")])
def test_a_bootstrap_names_the_missing_step_before_it_waits(path, text, command):
    path.write_text(text)
    first = cli("bootstrap", "--timeout", "1", "--config", str(path)).stderr.splitlines()[0]
    assert first.startswith("Waiting for vpn-1, vpn-2, vpn-3 to start.") and command in first


@pytest.mark.parametrize("has_sudo", [True, False])
def test_the_printed_installation_uses_sudo_only_where_it_exists(tmp_path, has_sudo):
    printed = cli("init", str(tmp_path / "gw"), "--nodes", "1", "--host", "192.0.2.1").stdout
    [command] = [line for line in printed.splitlines() if line.startswith("  ssh ")]
    programs = {"ssh": 'shift; exec /bin/sh -c "$*"', "raftstore": 'read -r line && echo raftstore "$@"'}
    if has_sudo:
        programs["sudo"] = 'printf "sudo "; exec "$@"'
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "env").symlink_to(shutil.which("env"))
    ran = subprocess.check_output(["/bin/sh", "-c", command], env={"PATH": str(tmp_path)}, text=True)
    assert ran == ("sudo raftstore install -\n" if has_sudo else "raftstore install -\n")
