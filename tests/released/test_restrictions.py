"""The last release lifts none of the restrictions that it does not know, and its exports keep their access lists."""

import json
import shutil

import pytest

from raftstore.members import LEVEL_MAX
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.released.cluster import Cluster
from tests.released.trees import PRESENT

GUEST = ["0.0.0.0/0", "!10.0.0.0/25"]
WEB = "10.0.0.20:443/tcp"


@pytest.fixture
def cluster():
    with Cluster(PRESENT, "--nodes", 1) as made:
        made.write_gateways_conf()
        made.begin(PRESENT)
        made.wait_level(LEVEL_MAX)
        yield made


def wireguard(cluster, tree, *words):
    return cluster.run(tree, "wireguard", *words, "--config", "gateways.conf")


def attempt(cluster, tree, *words):
    return tree.raftstore("wireguard", *words, "--config", "gateways.conf", cwd=cluster.directory)


def lists(cluster):
    listed = json.loads(wireguard(cluster, PRESENT, "list", "-o", "json"))["clients"]
    return {client["client"]: client["allow"] for client in listed}


def test_its_gateway_refuses_a_client_with_an_exclusion(last_release, tmp_path):
    private_key = new_key()

    def served(tree, allow):
        entry = ClientEntry(public_key(new_key()), ("10.8.0.2",), public_key(private_key), allow=tuple(allow))
        return tree.ask("served_entry.py", [private_key, entry.pack().decode()], cwd=tmp_path)

    assert served(PRESENT, GUEST) == GUEST
    assert served(last_release, [WEB]) == [WEB]
    assert served(last_release, GUEST) is None


def test_its_commands_keep_an_exclusion(cluster, last_release):
    wireguard(cluster, PRESENT, "add", "guest", "--allow", ",".join(GUEST))
    wireguard(cluster, last_release, "add", "other")
    assert attempt(cluster, last_release, "set", "guest", "--keepalive", 25).returncode == 2
    assert "raftstore client guest" not in wireguard(cluster, last_release, "export")
    wireguard(cluster, last_release, "disable", "guest")
    assert attempt(cluster, last_release, "enable", "guest").returncode == 1
    assert lists(cluster) == {"guest": GUEST, "other": []}


def test_it_does_not_restore_a_backup_with_an_exclusion(cluster, last_release):
    wireguard(cluster, PRESENT, "add", "guest", "--allow", ",".join(GUEST))
    cluster.run(PRESENT, "snapshot", "save", "saved.snap")
    cluster.stop("vpn-1")
    shutil.rmtree(cluster.directory / "data")
    restore = ("snapshot", "restore", "--keep-sessions", "saved.snap", "--node", "vpn-1")
    refused = last_release.raftstore(*restore, cwd=cluster.directory)
    assert refused.returncode != 0 and f"level {LEVEL_MAX}" in refused.stderr
    cluster.run(PRESENT, *restore)
    cluster.start(PRESENT, "vpn-1")
    cluster.wait_ready("vpn-1")
    assert lists(cluster) == {"guest": GUEST}


def test_its_commands_keep_narrowed_networks(cluster, last_release):
    wireguard(cluster, PRESENT, "client-settings", "--network", "10.0.0.16/28")
    for options in (("--mtu", 1380), ("--reset",)):
        wireguard(cluster, last_release, "client-settings", *options)
        settings = json.loads(wireguard(cluster, PRESENT, "client-settings", "-o", "json"))
        assert settings["enforced_networks"] == ["10.0.0.16/28"]


def test_no_export_of_either_release_imports_without_its_lists(cluster, last_release):
    wireguard(cluster, PRESENT, "add", "guest", "--allow", WEB)
    wireguard(cluster, PRESENT, "add", "other")

    def imported(writer, reader):
        (cluster.directory / "wg0.conf").write_text(wireguard(cluster, writer, "export"))
        peers = json.loads(wireguard(cluster, reader, "import", "wg0.conf", "--dry-run", "-o", "json"))["peers"]
        return {peer["name"]: peer.get("allow") for peer in peers}

    assert imported(last_release, PRESENT) == {"guest": [WEB], "other": []}
    assert imported(PRESENT, last_release) == {"other": None}
