"""Rebuilds the operator's directory from a node's files while other nodes are dead, as in docs/operate/recovery.md."""

import asyncio
import shutil

import pytest

from raftstore import manage
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.testing.waiting import until
from raftstore.transport import certs

pytestmark = pytest.mark.slow


def lose_directory(site, survivor):
    shutil.rmtree(site.here)
    site.here.mkdir()
    for file in ("cluster.conf", "ca.pem", f"{survivor}.pem", f"{survivor}.key"):
        shutil.copy(site.root / survivor / file, site.here)


async def lose_machines(site, *node_ids):
    await site.stop(*node_ids)
    for node_id in node_ids:
        shutil.rmtree(site.root / node_id)


def hand_out(site, *node_ids):
    for node_id in node_ids:
        files = ("cluster.conf", "ca.pem", f"{node_id}.pem", f"{node_id}.key")
        site.copy(node_id, *(file for file in files if (site.here / file).exists()))


async def succeeds(site, *words):
    """Repeat a command until the nodes have read their new files and have a leader, and return its output."""

    async def attempt():
        done = await site.type(*words)
        print(done.output)
        return done.exit_code == 0 and done.output

    return await until(attempt, " ".join(words), poll_s=0.2)


async def take_step(site, step, *lost):
    said = await succeeds(site, "cert", "rotate-ca", *(f"--lost={node_id}" for node_id in lost))
    assert said.startswith(f"Step {step} of 3")
    hand_out(site, *site.nodes)


async def join(site, *node_ids):
    hand_out(site, *node_ids)
    for node_id in node_ids:
        await site.start(node_id)
    await site.seated()


@pytest.mark.parametrize(("size", "lost"), [(3, ["vpn-1"]), (5, ["vpn-1", "vpn-4"])])
async def test_the_directory_is_lost_together_with_a_minority(running, size, lost):
    async with running(size) as site:
        await lose_machines(site, *lost)
        lose_directory(site, "vpn-2")
        for step in (1, 2, 3):
            await take_step(site, step, *lost)
        await join(site, *lost)
        await succeeds(site, "drain", "--node", "vpn-3")


async def test_the_directory_is_lost_together_with_the_majority(running):
    """The survivor might be the one that is cut off, so the operator must first make it a cluster of its own."""
    async with running() as site:
        await lose_machines(site, "vpn-1", "vpn-3")
        lose_directory(site, "vpn-2")
        await until(lambda: not site.nodes["vpn-2"].status()["quorum"], "vpn-2 has no majority")
        await take_step(site, 1, "vpn-1", "vpn-3")
        refused = await site.type("cert", "rotate-ca", "--lost", "vpn-1", "--lost", "vpn-3")
        assert (refused.exit_code, '"Recover from one survivor"' in refused.stderr) == (1, True), refused.output

        await site.stop("vpn-2")
        await asyncio.to_thread(
            manage.recover_cluster, site.config_of("vpn-2"), "vpn-2", confirm=CONFIRMATION, end_sessions=False
        )
        await site.start("vpn-2")
        for step in (2, 3):
            await take_step(site, step, "vpn-1", "vpn-3")
        await join(site, "vpn-1", "vpn-3")
        await succeeds(site, "drain", "--node", "vpn-3")


async def test_a_lost_node_that_returns_stays_out_until_it_has_its_new_files(running, caplog):
    async with running() as site:
        await site.stop("vpn-1")
        lose_directory(site, "vpn-2")
        for step in (1, 2, 3):
            await take_step(site, step, "vpn-1")
        await site.serving("vpn-2", "vpn-3")
        await site.nodes["vpn-2"].create("meanwhile")

        caplog.clear()
        await site.start("vpn-1")
        await until(lambda: "certificate" in caplog.text, "a connection is refused")
        assert not any(peer["connected"] for peer in site.nodes["vpn-1"].status()["peers"])
        hand_out(site, "vpn-1")
        await site.serving("vpn-1")
        assert await site.nodes["vpn-1"].get("meanwhile") is not None


async def test_the_step_that_issues_certificates_can_be_interrupted_anywhere(running, monkeypatch):
    """Between a key and its certificate, the command has no usable identity. Each attempt gets one file further."""
    async with running() as site:
        await lose_machines(site, "vpn-1")
        lose_directory(site, "vpn-2")
        await take_step(site, 1, "vpn-1")
        await until(lambda: all(len(node.status()["authorities"]) == 2 for node in site.nodes.values()))
        await site.serving(*site.nodes)
        write = certs._write
        written = set()

        def write_one_more(*files, **options):
            for file in files:  # One at a time, because a crash can come between the files of a set.
                write(file, **options)
                if file.path not in written:
                    written.add(file.path)
                    raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr(certs, "_write", write_one_more)
            await take_step(site, 2, "vpn-1")
        assert {"ca.key", "operator.key", "vpn-1.key", "vpn-2.key"} < {path.name for path in written}
        await take_step(site, 3, "vpn-1")
        await join(site, "vpn-1")
