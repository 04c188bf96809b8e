"""The last release's gateways and commands never serve or rewrite a restricted client without its list."""

import asyncio

from raftstore.manage.cluster import Cluster
from raftstore.manage.wireguard.clients import change_table
from raftstore.testing.network import INSIDE
from raftstore.wireguard.clients.entry import CLIENTS, all_clients_in
from tests.released.api import until
from tests.released.gateway_cluster import gateways
from tests.released.trees import PRESENT
from tests.wireguard.rig import sh

ALLOW = (f"{INSIDE[0]}:443/tcp",)
COMMANDS = [
    ["set", "guest", "--keepalive", "25"],
    ["set", "guest", "--new-key"],
    ["add", "guest"],
    ["rotate-key", "--yes"],
    ["disable", "guest"],
    ["enable", "guest"],
]


async def edit_clients(cluster, edit=lambda _: {}):
    """Change the table directly, and return its clients."""
    async with Cluster(cluster.config).connect() as client:
        await change_table(client, edit)
        return all_clients_in((await client.read_table()).entries)


def restrict_guest(entries):
    return {CLIENTS + "guest": all_clients_in(entries)["guest"]._replace(allow=ALLOW).pack()}


def test_a_restricted_client_is_cut_off_rather_than_freed(last_release, network):
    def is_served(entry):
        return any(entry.key in sh(host, "wg show wg0 peers") for host in network.gateways)

    def is_refused(name):
        return any("problem" in api.status()["clients"].get(name, {}) for api in cluster.api.values())

    with gateways(last_release, network) as cluster:
        cluster.begin(last_release)
        for name in ("guest", "staff"):
            cluster.run(last_release, "wireguard", "add", name)
        refusal = PRESENT.raftstore("wireguard", "set", "guest", "--allow", *ALLOW, cwd=cluster.directory)
        assert refusal.returncode != 0 and "level" in refusal.stderr
        before = asyncio.run(edit_clients(cluster))
        until(lambda: all(map(is_served, before.values())), "both clients are served")

        guest = asyncio.run(edit_clients(cluster, restrict_guest))["guest"]
        until(lambda: is_refused("guest"), "a gateway refuses the guest")
        assert not is_served(guest) and is_served(before["staff"])

        exported = cluster.run(last_release, "wireguard", "export")
        assert before["staff"].key in exported and guest.key not in exported
        for words in COMMANDS:
            ended = last_release.raftstore("wireguard", *words, cwd=cluster.directory)
            assert words[0] == "disable" or "unreadable" in ended.stderr, ended.stderr
            assert asyncio.run(edit_clients(cluster))["guest"] == guest
        assert not is_served(guest)
