"""However far a reader of events got in the lost cluster, it meets the restore, and every event after it."""

import asyncio
import shutil

import pytest

from raftstore import manage
from raftstore.audit.read import list_files
from raftstore.audit.search import events_since
from raftstore.audit.verify import verify_files
from raftstore.manage.backup.recovery import CONFIRMATION

pytestmark = pytest.mark.slow

LOGINS = [f"after-{number}" for number in range(12)]
BEYOND_THE_CLOCK = 2**52  # in microseconds
RESTORES_AND_LOGINS = ("Restored", "SessionCreated")


async def recover(site, above=0):
    config = site.config_of("vpn-1")
    await asyncio.to_thread(
        manage.recover_cluster, config, "vpn-1", confirm=CONFIRMATION, end_sessions=False, above=above
    )
    await site.start("vpn-1")
    await site.seated()
    return site.nodes["vpn-1"]


async def start_over(site, way, backup):
    config = site.config_of("vpn-1")
    await site.stop("vpn-1")
    if way == "recover":
        return await recover(site)
    shutil.rmtree(config.node("vpn-1").data_dir)
    await asyncio.to_thread(manage.restore_cluster, config, "vpn-1", backup, confirm=CONFIRMATION, end_sessions=False)
    await site.start("vpn-1")
    await site.seated()
    return site.nodes["vpn-1"]


async def read_through_logins(node, cursor):
    for session_id in LOGINS:
        await node.create(session_id)
    events = []
    async for event in node.events(cursor):
        events.append(event)
        if event.get("session_id") == LOGINS[-1]:
            break
    return events


async def test_a_cursor_beyond_the_backup_skips_nothing(running, tmp_path):
    async with running(1) as site:
        await manage.save_backup(site.cluster, tmp_path / "backup")
        node = site.nodes["vpn-1"]
        for _ in range(2):  # The second restore takes the same backup, and must overtake the first one's events.
            for number in range(8):
                await node.create(f"before-{number}")
            cursor = node.audit_end()
            node = await start_over(site, "restore", tmp_path / "backup")
            events = await read_through_logins(node, cursor)
            assert "Restored" in [event["event"] for event in events]
            assert [event["session_id"] for event in events if event["event"] == "SessionCreated"] == LOGINS


async def test_the_jump_leaves_no_gap_in_a_complete_trail(running):
    async with running(1) as site:
        await site.nodes["vpn-1"].create("alice")
        node = await start_over(site, "recover", None)
        kinds = [event["event"] for event in await read_through_logins(node, 0)]
        assert kinds.count("SessionCreated") == 1 + len(LOGINS) and "Restored" in kinds and "AuditGap" not in kinds
    paths = list_files(site.config_of("vpn-1").node("vpn-1").audit_dir)
    report = verify_files(paths)
    assert (report.first, report.gaps, report.problems) == (1, [], [])
    assert [gap["to"] for gap in events_since(paths, "nobody")] == [None]  # only the end of the files


async def test_a_recovery_continues_after_the_events_that_only_the_trail_has(running, tmp_path):
    """A node applies what a majority has on disk, so a crash can leave its trail ahead of its own log."""
    async with running(1) as site:
        data_dir = site.config_of("vpn-1").node("vpn-1").data_dir
        await site.stop("vpn-1")
        await recover(site, above=BEYOND_THE_CLOCK)  # Otherwise the clock alone would put the next numbers ahead.
        await site.stop("vpn-1")
        await asyncio.sleep(1)  # The directory that a recovery moves aside is named after the second.
        shutil.copytree(data_dir, tmp_path / "short log", ignore=shutil.ignore_patterns("audit"))
        await site.start("vpn-1")
        await site.seated()
        for session_id in LOGINS[:2]:
            await site.nodes["vpn-1"].create(session_id)
        await site.stop("vpn-1")
        (data_dir / "audit").rename(tmp_path / "short log" / "audit")
        shutil.rmtree(data_dir)
        (tmp_path / "short log").rename(data_dir)

        node = await recover(site, above=BEYOND_THE_CLOCK + 2)
        events = await read_through_logins(node, BEYOND_THE_CLOCK)
    told = [event.get("session_id") or event["event"] for event in events if event["event"] in RESTORES_AND_LOGINS]
    assert told == ["Restored", *LOGINS[:2], "Restored", *LOGINS]
    indexes = [event["index"] for event in events]
    assert indexes == sorted(indexes)
    assert verify_files(list_files(data_dir / "audit")).problems == []
