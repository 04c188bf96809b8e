"""The steps of the manual against real nodes, run without naming a node."""

import asyncio
import json

import pytest

from raftstore import Binding, Node
from raftstore.config import ClusterConfig
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.slow


async def test_commands_find_the_owner_and_say_when_it_is_gone(tmp_path):
    directory = tmp_path / ("deep" * 30)
    assert cli("init", str(directory)).exit_code == 0
    file = directory / "cluster.conf"
    text = file.read_text()
    for usual, free in zip((7400, 7401, 7402), free_ports(3), strict=True):
        text = text.replace(f':{usual}"', f':{free}"')
    file.write_text(text)
    config = ClusterConfig.load(file)

    async def typed(command):
        return await asyncio.to_thread(cli, *command.split(), "--config", str(file))

    nodes = [Node(config, node_id) for node_id in config.node_ids]
    first, second, third = nodes
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        await second.create("alice", binding=Binding("t1", "udp", "198.51.100.7:51820"))
        await first.get("alice")
        elsewhere = await typed("session renew alice -e 1 --node vpn-1")
        assert elsewhere.exit_code == 4, f"a named node is obeyed: {elsewhere.output}"
        assert (await typed("session renew alice -e 1")).exit_code == 0
        moved = await typed("session migrate alice -e 2 --to vpn-3 -o json")
        session = json.loads(moved.stdout)["session"]
        assert session["owner"] == "vpn-3"
        await first.get("alice")
        assert (await typed("session migrate alice -e 2 --to vpn-3")).exit_code == 4
        assert (await typed(f"session resume alice -e {session['state_version']}")).exit_code == 0
        assert "has no lease" not in first.explain("alice")["detail"]

        await third.stop()
        await until(lambda: "its owner vpn-3 has no lease" in first.explain("alice")["detail"])
        refused = await typed(f"session renew alice -e {(await first.get('alice')).state_version}")
        assert (refused.exit_code, "The owner vpn-3 does not answer" in refused.stderr) == (4, True)

        assert (await typed("member remove vpn-3 --lost")).exit_code == 0
        assert (await typed("failover --from vpn-3")).stdout.startswith("1 taken over")
        await until(lambda: "vpn-3" not in [lease["node"] for lease in first.status()["nodes"]])
        for command in ("failover --from vpn-3", "member remove vpn-3 --lost"):
            again = await typed(command)
            assert (again.exit_code, "already" in again.stderr) == (0, True), again.output
        assert (await typed("failover --from vpn3")).exit_code == 2
    finally:
        for node in nodes:
            await node.stop()
