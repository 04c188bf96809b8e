"""Types the commands of "Recover from one survivor" in docs/operate/recovery.md, on a cluster of real nodes."""

import asyncio
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.places.podman_site import blocks

pytestmark = pytest.mark.slow

ON_SURVIVOR, ON_GATEWAY, ON_WITNESS = blocks("recovery.md", "Recover from one survivor")
OTHERS = {"vpn-2": ON_GATEWAY, "vpn-3": ON_WITNESS.replace("witness", "vpn-3")}
STAND_INS = f"""
raftstore() {{ {shlex.quote(sys.executable)} -m raftstore "$@"; }}
systemctl() {{ echo "systemctl $*"; }}
"""


def link_the_data(machine):
    """Put the data behind a symlink, as `install` does."""
    (machine / "data").rename(machine / "var")
    (machine / "data").symlink_to(machine / "var")


async def follow(site, node_id, block):
    """Run a block on a stopped node's machine, and start the node as the block's last command asks."""
    machine = site.root / node_id
    for path, here in {"/etc/raftstore": ".", "/var/lib/raftstore": "var", "/root": "."}.items():
        block = block.replace(path, here)
    command = ["bash", "-ec", STAND_INS + block]
    done = await asyncio.to_thread(subprocess.run, command, cwd=machine, input="", text=True, capture_output=True)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, f"systemctl start raftstore@{node_id}"), done.stderr
    await site.start(node_id)


@pytest.mark.parametrize("gone", [None, "var/{node_id}", "var"], ids=["nothing", "data directory", "its parent"])
async def test_the_other_nodes_join_whatever_is_left_of_their_data(running, gone):
    async with running() as site:
        await site.nodes["vpn-1"].create("alice")
        await site.stop(*site.nodes)
        for node_id in site.config.node_ids:
            link_the_data(site.root / node_id)
        for node_id in OTHERS if gone else ():
            shutil.rmtree(site.root / node_id / gone.format(node_id=node_id))

        await follow(site, "vpn-1", ON_SURVIVOR)
        for node_id, block in OTHERS.items():
            await follow(site, node_id, block)
        await site.seated()

        for node_id in OTHERS:
            assert (await site.nodes[node_id].get("alice")).owner == "vpn-1"
            assert (site.root / node_id / f"{node_id}.former").is_dir() == (gone is None)
