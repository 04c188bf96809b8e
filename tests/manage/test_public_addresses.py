"""Public addresses on real nodes: from cluster.conf into the map, through commands, and through a restore."""

import json
import shutil

import pytest

from raftstore import ClusterConfig, Unavailable, local_cluster, manage
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until

pytestmark = pytest.mark.slow

FIRST, SECOND = "vpn-1.example.com:443", "[2001:db8::2]:443"


def in_file(site):
    nodes = ClusterConfig.load(site.here / "cluster.conf").nodes
    return {node.id: str(node.public_address) for node in nodes if node.public_address}


async def all_know(site, addresses):
    def known():
        return [node.cluster_map() and node.cluster_map().public_addresses for node in site.nodes.values()]

    await until(lambda: known() == [addresses] * len(site.nodes), f"all nodes know {addresses}")


async def test_commands_set_show_and_remove_public_addresses(running):
    async with running(public_addresses={"vpn-1": FIRST}) as site:
        await all_know(site, {"vpn-1": FIRST})
        output = await site.type("member", "update", "vpn-2", "--public-address", "[2001:DB8::2]:443")
        assert output.stdout.startswith(f"vpn-2 has the public address {SECOND} now. "), output.output
        [port] = free_ports(1)
        output = await site.type(
            "member", "add", "vpn-4", f"127.0.0.1:{port}", "--role=learner", "--public-address=x:4"
        )
        assert output.exit_code == 0, output.output
        addresses = {"vpn-1": FIRST, "vpn-2": SECOND, "vpn-4": "x:4"}
        await all_know(site, addresses)
        assert in_file(site) == addresses
        assert json.loads((await site.type("member", "list", "-o", "json")).stdout)["public_addresses"] == addresses
        assert SECOND in (await site.type("member", "list")).stdout

        assert (await site.type("member", "remove", "vpn-4", "--lost")).exit_code == 0
        for node_id in ("vpn-1", "vpn-2"):
            output = await site.type("member", "update", node_id, "--no-public-address")
            assert output.stdout.startswith(f"{node_id} has no public address now. "), output.output
        await all_know(site, {})
        assert in_file(site) == {}


async def test_the_leader_refuses_addresses_that_no_client_can_use(monkeypatch):
    monkeypatch.setattr("raftstore.node.cluster_changes.REFUSED_TIMES", 1)
    async with local_cluster({"a": {"public_address": FIRST}, "b": {"role": "learner"}}) as nodes:
        now = nodes["a"].cluster_map()
        assert (now.public_address("a"), now.public_address("b")) == (FIRST, None)
        for wrong, why in (
            ({"c": "x:1"}, "c would have a public address without being a member"),
            ({"a": "0.0.0.0:1"}, "no host can have this address"),
            ({"a": "x:1", "b": "X:1"}, "a and b would have the same public address x:1"),
        ):
            with pytest.raises(Unavailable, match=why):
                await nodes["a"].change_map(now.with_public_addresses(wrong))


async def test_a_sticky_node_knows_the_addresses_of_all_nodes_and_follows_its_file(running):
    async with running(2, {"vpn-1": FIRST, "vpn-2": SECOND}, strategy="sticky") as site:
        await all_know(site, {"vpn-1": FIRST, "vpn-2": SECOND})
        node = site.nodes["vpn-1"]
        with pytest.raises(Unavailable, match=r"takes the public addresses from its cluster\.conf"):
            await node.change_map(node.cluster_map().with_public_addresses({}))

        await site.stop("vpn-1", "vpn-2")
        file = site.root / "vpn-1" / "cluster.conf"
        file.write_text(file.read_text().replace(f'public_address = "{FIRST}"', "").replace(SECOND, "x:2"))
        await site.start("vpn-1")
        await site.serving("vpn-1")
        await all_know(site, {"vpn-2": "x:2"})


async def test_a_restore_keeps_addresses_that_the_file_does_not_override(running):
    async with running(public_addresses={"vpn-1": FIRST}) as site:
        # The file on vpn-1's machine is not updated with these changes.
        await manage.update_member(site.cluster, "vpn-1", public_address="x:1")
        await manage.update_member(site.cluster, "vpn-2", public_address=SECOND)
        await manage.update_member(site.cluster, "vpn-3", public_address=FIRST)
        await all_know(site, {"vpn-1": "x:1", "vpn-2": SECOND, "vpn-3": FIRST})
        await manage.save_backup(site.cluster, site.root / "backup")
        await site.stop(*site.nodes)
        for node_id in site.config.node_ids:
            shutil.rmtree(site.config_of(node_id).node(node_id).data_dir)
        restored = manage.restore_cluster(site.config_of("vpn-1"), "vpn-1", site.root / "backup", end_sessions=False)
        assert restored.changed_settings == [f"public_address of vpn-1 is x:1, and not {FIRST}"]
        for node_id in site.config.node_ids:
            await site.start(node_id)
        await site.serving(*site.nodes)
        await all_know(site, {"vpn-1": FIRST, "vpn-2": SECOND})
