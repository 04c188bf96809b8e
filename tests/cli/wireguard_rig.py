"""A fake cluster of WireGuard gateways, and helpers that read and change its clients."""

import re
from typing import TYPE_CHECKING

import pytest

from raftstore.members import LEVEL_MAX
from raftstore.wireguard.clients.entry import ClientEntry, all_clients_in, clients_in
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.clients.retired import RETIRED
from tests.support.fake_node import first_map

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


SERVER_KEY = new_key()
SERVER = public_key(SERVER_KEY)
OTHER_KEY = public_key(new_key())


@pytest.fixture
def gateways(cluster: FakeCluster) -> FakeCluster:
    """A cluster with room for six clients."""
    table = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.8/29"]\nnetworks = ["10.0.0.0/24"]\n'
    cluster.path.write_text(cluster.path.read_text() + table)
    (cluster.path.parent / "server.key").write_text(SERVER_KEY + "\n")
    cluster.maps.append(first_map()._replace(level=LEVEL_MAX))
    return cluster


def entries(cluster: FakeCluster) -> dict[str, ClientEntry]:
    return clients_in(cluster.nodes["vpn-1"].shared_table.entries)


def edit_table(cluster, more):
    cluster.path.write_text(cluster.path.read_text() + more + "\n")


def table(gateways):
    return dict(gateways.nodes["vpn-1"].shared_table.entries)


def without_retired(stored):
    return {place: value for place, value in stored.items() if not place.startswith(RETIRED)}


def alice(gateways):
    return all_clients_in(table(gateways))["alice"]


def change(gateways, *options):
    result = gateways.run("wireguard", "set", "alice", *options)
    assert result.exit_code == 0, result.output
    return result.stdout


def value(text, name):
    return re.findall(f"(?m)^{name} = (.*)", text)
