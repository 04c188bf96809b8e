"""logrotate runs over the audit files of a running cluster, and the operator follows the manual."""

import asyncio
import shutil
import subprocess
from dataclasses import replace

import pytest

from raftstore.audit.read import list_files, read_events
from raftstore.config import ClusterConfig
from raftstore.local import LocalNode
from raftstore.testing.waiting import until
from tests.cli.audit_rig import write
from tests.node.one_node import PATIENCE_S, config_in
from tests.support.fake_cluster import cli

WAYS = ["copytruncate", "create", "nocreate\ncompress"]


def logrotate(directory, config, way):
    if not shutil.which("logrotate"):
        pytest.skip("install logrotate")
    rules = directory / "logrotate.conf"
    patterns = " ".join(f"{node.audit_dir}/*.jsonl" for node in config.nodes)
    rules.write_text(f"{patterns} {{\nrotate 5\n{way}\n}}\n")
    rules.chmod(0o644)
    subprocess.run(["logrotate", "--force", "--state", directory / "logrotate.state", rules], check=True)


async def create(node, session_id):
    await node.create(session_id)
    end = node.audit_end()
    await until(lambda: node.status()["counters"]["audit_durable_number"] >= end, "the write", within_s=PATIENCE_S)


def audited(directory):
    return list(dict.fromkeys(filter(None, (event.get("session_id") for event in read_events(directory, 0, 1_000)))))


@pytest.mark.real_clock
@pytest.mark.parametrize("way", WAYS)
async def test_status_fails_until_the_copies_are_back(tmp_path, monkeypatch, caplog, way):
    async def run(*words):
        return await asyncio.to_thread(cli, *words)

    monkeypatch.chdir(tmp_path)
    await run("init", ".", "--nodes", "1", "--timing", "distant")
    async with LocalNode(ClusterConfig.load("cluster.conf"), "vpn-1") as node:
        directory = node.config.node("vpn-1").audit_dir
        await create(node, "before")
        [path] = list_files(directory)
        logrotate(tmp_path, node.config, way)
        await until(lambda: "AUDIT_FILE_LOST" in caplog.text, "the report of an idle node", within_s=PATIENCE_S)
        head = await run("audit", "head")
        assert head.exit_code == 1 and "no chain head to sign" in head.output
        assert "1970-" not in (await run("audit", "owner", "before")).output
        await create(node, "after")
        status = await run("status")
        assert (status.exit_code, node.status()["ready"]) == (6, True)
        assert path.name in status.output
        verify = await run("audit", "verify")
        assert verify.exit_code == 1 and f"{path.name}: events 1 to" in verify.output
        assert "are missing here" in (await run("audit", "owner", "before")).output
        assert "vpn-1 owned after" in (await run("audit", "owner", "after")).output
        assert (await run("audit", "head")).exit_code == 0

        subprocess.run(f"zcat -f {path.name}.1* > {path.name}", shell=True, cwd=directory, check=True)  # noqa: ASYNC221
        await until(lambda: node.status()["audit_problem"] is None, "the end of the report", within_s=PATIENCE_S)
        assert [(await run(*words)).exit_code for words in (["status"], ["audit", "verify"])] == [0, 0]


@pytest.mark.parametrize("way", WAYS)
async def test_snapshots_continue_after_each_rotation(tmp_path, way):
    config = config_in(tmp_path)
    config = replace(config, storage=replace(config.storage, snapshot_every_entries=10))
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        await create(node, "first")
        for rotation in range(2):
            logrotate(tmp_path, config, way)
            written = node.status()["counters"]["snapshots_written"]
            for number in range(10):
                await create(node, f"s{rotation}-{number}")
            await until(lambda n=written: node.status()["counters"]["snapshots_written"] > n, within_s=PATIENCE_S)
        status = node.status()
    assert status["ready"] and status["audit_problem"]
    assert status["last_event_ms"].keys().isdisjoint({"SNAPSHOT_FAILED", "AUDIT_DISK"})


async def test_a_start_without_the_later_files_rewrites_a_deleted_one(tmp_path):
    config = config_in(tmp_path)
    directory = config.node("vpn-1").audit_dir
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        await create(node, "before")
        list_files(directory)[-1].unlink()
        await until(lambda: node.status()["audit_problem"], "the report", within_s=PATIENCE_S)
        await create(node, "after")
    directory.rename(tmp_path / "kept")
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        await create(node, "later")
        assert node.status()["audit_problem"] is None
    assert audited(directory) == ["before", "after", "later"]


@pytest.mark.parametrize("content", [b"", b"\0" * 100 + b"[1]\n"], ids=["empty", "hole"])
def test_head_signs_the_other_trails_if_one_has_no_header(tmp_path, monkeypatch, content):
    monkeypatch.chdir(tmp_path)
    cli("init", ".", "--cluster", "test")
    for name in ("vpn-1", "vpn-2"):
        write(tmp_path / "data" / name / "audit", node=name, file_bytes_max=1 << 20)
    [path] = list_files(tmp_path / "data/vpn-1/audit")
    path.write_bytes(content)
    result = cli("audit", "head")
    assert result.exit_code == 1
    assert '"node": "vpn-2"' in result.stdout
    assert f"{path.parent}: the newest audit files have no chain head to sign" in result.stderr
